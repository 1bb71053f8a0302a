//! Where a node's settings come from, when a protection ends, and the check before an agent gives up settings that work.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::probe::Probe;
use weave_netns::{AgentOptions, Host, eventually, run_in_lab};

use crate::shared_settings::wait_warnings;

const OPEN: &str = "hosts in the node's network can reach all containers";

fn setting(asker: &Host, node: &str, name: &str) -> Result<Value> {
    Ok(serde_json::from_str::<Value>(&asker.weave(&["settings", node, "--json"])?)?[name].take())
}

fn ensure_says(host: &Host, arguments: &[&str], text: &str) -> Result<()> {
    let finished = host.try_weave(arguments)?;
    ensure!(finished.success() && finished.output().contains(text), "{arguments:?}: {}", finished.output());
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn one_node_is_the_gateway_and_opened_nodes_are_named() {
    run_in_lab(|lab| {
        let [admin, door] = lab.locked_mesh(["admin", "door"], &[])?;
        let outside = lab.host("neighbour")?.ns()?;
        let pod = admin.pod("pod")?;
        let _server = pod.serve()?;
        let through = |host: &Host| {
            outside.ip(&format!("route replace {} via {}", pod.address(), host.address()))?;
            anyhow::Ok(Probe::tcp(&outside, pod.service()))
        };
        ensure_says(&admin, &["set", "gateways=door"], &format!("on door: {OPEN}"))?;
        for (name, value) in [("gateways", "door"), ("flow-readers", "admin")] {
            let shown = setting(&admin, "admin", name)?;
            ensure!(shown["value"] == value, "{name}: {shown}");
        }
        ensure_says(&admin, &["settings"], "weave invite --temporary")?;
        ensure_says(&admin, &["settings", "--all"], "WEAVE_FORWARD_ACCEPT=VALUE")?;
        eventually("the gateway forwards", || through(&door)?.reply())?;
        through(&admin)?.ensure_dropped().context("through another node")?;
        admin.ensure_fails(&["set", "no-gateway=false"], "gateways")?;
        admin.weave(&["set", "gateways="])?;
        through(&door)?.ensure_dropped().context("through the former gateway")?;

        // Without the mesh's value, each node has the default.
        admin.weave(&["set", "no-gateway="])?;
        door.stop_agent()?;
        door.resume()?;
        through(&door)?.ensure_dropped().context("without a value")?;
        ensure_says(&admin, &["set", "no-gateway=false"], OPEN)?;
        eventually("every node forwards", || through(&admin)?.reply()).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn sources_are_shown_and_an_undo_reaches_a_node_invited_meanwhile() {
    run_in_lab(|lab| {
        let [admin] = lab.locked_mesh(["admin"], &[])?;
        admin.weave(&["set", "dns-domain=try.internal"])?;
        let shop = lab.host("shop")?;
        shop.join(&admin.invite(&[])?, &["--no-gateway=false"])?;
        wait_warnings(&shop, &["--no-gateway=false has no effect"])?;
        let shown = eventually("the shop answers", || setting(&admin, "shop", "no-gateway"))?;
        ensure!(shown["source"] == "mesh" && shown["overruled"][0]["source"] == "option", "{shown}");
        ensure_says(&shop, &["settings"], "weave set multicast=VALUE")?;
        ensure!(!shop.weave(&["settings", "--json"])?.contains("weave-invite-"), "the token is shown");
        ensure!(setting(&shop, "shop", "token")?["source"] == "option", "--token counts as a variable");
        shop.ensure_fails(&["settings", "admin"], "flow-readers")?;

        admin.weave(&["set", "dns-domain="])?;
        ensure!(shop.weave(&["dns-args"])?.contains("weave.local"), "the shop keeps the domain");
        ensure_says(&admin, &["unlock", "--yes"], &format!("on shop: {OPEN}"))?;
        wait_warnings(&admin, &["--locked=true has no effect"])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agent_that_could_not_start_again_keeps_its_settings() {
    run_in_lab(|lab| {
        let [admin, shop] = lab.locked_mesh(["admin", "shop"], &[])?;
        let secret = shop.data_dir().join("cluster-secret");
        fs::remove_file(&secret)?;
        admin.ensure_fails(&["set", "multicast=true"], "cluster-secret is missing")?;
        wait_warnings(&shop, &["keeps its settings", "keeps the secrets in use"])?;
        shop.pod("pod")?;

        fs::copy(admin.data_dir().join("cluster-secret"), secret)?;
        eventually("the shop follows", || shop.weave(&["status", "multicast"]))?;
        wait_warnings(&shop, &[])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn check_finds_faults_next_to_a_running_agent_and_changes_nothing() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        let data_dir = format!("--data-dir={}", host.data_dir().display());
        let check = ["launch", "--check", &data_dir];
        host.weave(&[&check[..], &["--locked"]].concat())?;
        ensure!(
            fs::read_dir(host.data_dir()).into_iter().flatten().count() == 0,
            "the check has written files"
        );

        host.launch(&AgentOptions::secured().flag("--encrypt"))?;
        host.wait_ready()?;
        let machine = setting(&host, "node", "machine-id")?;
        let check = [&check[..], &["--machine-id", machine["value"].as_str().unwrap_or_default()]].concat();
        let check_with = |option| [&check[..], &[option]].concat();
        host.weave(&check_with("--encrypt=false"))?;
        host.weave(&check)?;
        host.ensure_fails(&check_with("--methods=fastdp"), "an earlier start had --encrypt")?;
        host.ensure_fails(&check_with("--ipalloc-range=10.90.0.0/16"), "10.32.0.0/12")?;
        host.ensure_fails(&check_with("--secret-file=/missing"), "/missing")?;
        host.ensure_fails(&check_with("--host=192.0.2.77"), "cannot listen")?;
        host.ensure_fails(
            &[&check[..], &["--encrypt", "--host-dns", "hub.weave.local"]].concat(),
            "would hide hub.weave.local",
        )?;
        host.ensure_fails(&check_with("--password=another"), "will refuse this node")?;
        let _pod = host.pod("pod")?;
        host.ensure_fails(&check_with("--second-names"), "remove --second-names")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn empty_token_founds_no_mesh() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        let wrapper = vec!["env".to_owned(), "WEAVE_TOKEN=".to_owned()];
        let options = AgentOptions { wrapper, ..AgentOptions::secured() };
        host.launch(&options)?;
        let (status, log) = host.wait_ended()?;
        ensure!(status.code() == Some(1) && log.contains("WEAVE_TOKEN is empty"), "{status}: {log}");
        host.launch(&options.flag("--locked"))?;
        host.wait_ready()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn address_of_a_revoked_node_in_an_invitation_is_no_problem() {
    run_in_lab(|lab| {
        let [admin, old] = lab.locked_mesh(["admin", "old"], &[])?;
        let token = admin.invite(&[&admin.address().to_string(), &old.address().to_string()])?;
        admin.weave(&["revoke", "--yes", "old"])?;
        old.power_off()?;
        let shop = lab.host("shop")?;
        shop.join(&token, &[])?;
        eventually("the dial has failed without a problem", || {
            let status = shop.status(&[])?;
            let connections = status["router"]["connections"].to_string();
            ensure!(connections.contains(r#""unanswered":true"#), "no dial has failed: {connections}");
            ensure!(!status["problems"].to_string().contains("connections fail"), "{}", status["problems"]);
            Ok(())
        })
    });
}
