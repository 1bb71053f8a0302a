//! The admin node shows what is wrong on the other nodes, and takes no normal state for a fault.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::browser::Browser;
use weave_netns::lab::OUTSIDE;
use weave_netns::probe::Probe;
use weave_netns::wait::pause;
use weave_netns::{Host, eventually, run_in_lab};

use super::{ensure_cannot_join, wait_members, wait_no_problems, wait_output, wait_owners};

/// Writes a policy that forbids all connections from a namespace. Returns its path.
fn confinement(admin: &Host, namespace: &str) -> Result<String> {
    let file = admin.folder().join("policy.yaml");
    let head = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy";
    let spec = "spec: {podSelector: {}, policyTypes: [Egress]}";
    fs::write(&file, format!("{head}\nmetadata: {{name: none, namespace: {namespace}}}\n{spec}\n"))?;
    Ok(file.display().to_string())
}

#[test]
#[ignore = "needs root: make test"]
fn marked_and_revoked_nodes_may_be_absent() {
    run_in_lab(|lab| {
        let [hub, shop, stolen] = lab.locked_mesh(["hub", "shop", "stolen"], &[])?;
        let laptop = lab.host("laptop")?;
        let invited: Value = serde_json::from_str(&hub.weave(&["invite", "--often-off", "--json"])?)?;
        laptop.join(invited["token"].as_str().context("no token")?, &[])?;
        let policy = confinement(&hub, "lab")?;
        hub.weave(&["policy", "apply", "--yes", &policy])?;
        laptop.stop_agent()?;
        wait_output(&shop, &["nodes"], "offline (often off)")?;
        wait_no_problems(&shop)?;
        wait_output(&hub, &["status"], "only peers that may be absent are offline")?;
        let flows = hub.try_weave(&["flows"])?;
        ensure!(flows.success() && flows.stderr.contains("no answer from laptop"), "{flows:?}");
        hub.ensure_fails(&["flows", "--node=laptop"], "no answer from laptop")?;
        let metrics = shop.ns()?.run("curl -s http://127.0.0.1:6784/metrics")?;
        ensure!(metrics.contains("stolen") && !metrics.contains("laptop"), "{metrics}");

        shop.stop_agent()?;
        stolen.stop_agent()?;
        wait_output(&hub, &["status"], "2 of 3 peers unreachable")?;
        hub.weave(&["revoke", "--yes", "--no-wait", "stolen"])?;
        let replaced = hub.try_weave(&["set", "often-off=shop"])?;
        ensure!(replaced.stderr.contains("laptop no longer counts as often off"), "{replaced:?}");
        hub.weave(&["set", &format!("often-off=shop,{}", invited["id"].as_str().context("no ID")?)])?;
        wait_output(&hub, &["status"], "(stolen) are not freed yet")?;
        let status = hub.weave(&["status"])?;
        ensure!(!status.contains("peers unreachable"), "{status}");
        let checked = hub.try_weave(&["check"])?;
        ensure!(checked.success() && checked.stderr.contains("stolen (revoked)"), "{checked:?}");
        hub.ensure_fails(&["check", "stolen"], "is revoked")?;
        hub.weave(&["policy", "apply", "--dry-run", &policy]).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_temporary_node_is_revoked_only_by_a_connected_admin_node() {
    run_in_lab(|lab| {
        let [hub, shop] = lab.locked_mesh(["hub", "shop"], &[])?;
        let token = hub.invite(&["--temporary=1m", "--uses=2"])?;
        let runner = lab.host("runner")?;
        runner.join(&token, &[])?;
        shop.stop_agent()?;
        runner.stop_agent()?;
        pause(Duration::from_secs(75));
        wait_members(&hub, &["hub", "shop", "runner"])?;
        let start = Instant::now();
        shop.resume()?;
        wait_members(&hub, &["hub", "shop"])?;
        // A busy machine can only make this longer.
        let took = start.elapsed();
        ensure!(
            took >= Duration::from_secs(45),
            "the node is revoked {took:?} after the admin node has a peer again"
        );
        wait_owners(&shop, &["hub", "shop"])?;
        lab.host("next")?.join(&token, &[])
    });
}

#[test]
#[ignore = "needs Chromium: make test-system STAGE=long"]
fn long_container_with_lost_labels_stays_confined_and_is_named() {
    run_in_lab(|lab| {
        let [hub, shop, other] = lab.locked_mesh(["hub", "shop", "other"], &[])?;
        let pod = shop.pod("job")?;
        let way_out = Probe::ping(pod.ns(), OUTSIDE.parse::<std::net::Ipv4Addr>()?);
        shop.stop_agent()?;
        fs::remove_dir_all(shop.data_dir())?;
        shop.join(&hub.invite(&[])?, &[])?;
        let policy = confinement(&hub, "lab")?;
        wait_output(&hub, &["policy", "apply", "--dry-run", &policy], "the first policy would isolate")?;
        eventually("the container has its network", || way_out.reply())?;
        let applied = hub.try_weave(&["policy", "apply", "--yes", &policy])?;
        ensure!(applied.success() && applied.stderr.contains(" on shop. For podman"), "{applied:?}");
        way_out.ensure_dropped()?;

        wait_output(&hub, &["nodes"], "warning on shop: network policies isolate")?;
        wait_output(&hub, &["check", "shop"], "its labels were lost")?;
        let shown = other.try_weave(&["nodes"])?.output();
        ensure!(shown.contains("hidden") && !shown.contains("labels"), "{shown}");
        let mut page = Browser::open(&hub, "http://127.0.0.1:6784/ui")?;
        page.wait_text("#trouble", &["on shop: warning"])?;
        page.wait_true("!document.querySelector('#trouble').textContent.includes('labels')")?;
        let printed = hub.weave(&["ui"])?;
        let key = printed.lines().find_map(|line| line.split_once("#key=")).context("no key")?.1;
        page.evaluate(&format!("sessionStorage.accessKey = '{key}'"))?;
        page.wait_text("#trouble", &["its labels were lost"])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn prime_and_doctor_say_why_the_agent_has_failed() {
    run_in_lab(|lab| {
        let [hub] = lab.locked_mesh(["hub"], &[])?;
        let token = hub.invite(&[])?;
        lab.host("first")?.join(&token, &[])?;
        let late = lab.host("late")?;
        ensure_cannot_join(&late, &token, "already been used")?;
        late.ensure_fails(&["prime", "--timeout=0"], "already been used")?;
        late.ensure_fails(&["doctor"], "already been used")?;
        late.ensure_fails(&["launch", "--mtu=huge"], "huge")?;
        late.ensure_fails(&["status"], "huge")?;

        late.join(&hub.invite(&[])?, &[])?;
        late.ensure_fails(&["launch", "--mtu=huge"], "huge")?;
        late.kill_agent()?;
        late.ensure_fails(&["prime", "--timeout=0"], "is it running?")
    });
}
