//! What the admin node reports and suggests is true for the whole mesh.

use anyhow::{Result, ensure};
use weave_netns::probe::{self, Probe};
use weave_netns::{Host, eventually, run_in_lab};

use super::{wait_members, wait_output};

/// Writes a manifest, and returns its path.
fn write_manifest(host: &Host, text: &str) -> Result<String> {
    let file = host.folder().join("policy.yaml");
    std::fs::write(&file, text)?;
    Ok(file.display().to_string())
}

/// Writes a policy that isolates the namespace `lab` in these directions, and returns its path.
fn isolation(host: &Host, directions: &str) -> Result<String> {
    let head =
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: closed, namespace: lab}";
    write_manifest(host, &format!("{head}\nspec: {{podSelector: {{}}, policyTypes: [{directions}]}}\n"))
}

#[test]
#[ignore = "needs root: make test"]
fn status_of_the_admin_node_names_a_member_with_a_warning() {
    run_in_lab(|lab| {
        let [hub, shop] = lab.locked_mesh(["hub", "shop"], &[])?;
        shop.ns()?.nft("flush ruleset")?;
        eventually("the admin node names the member", || {
            let status = hub.weave(&["status", "--strict"])?;
            let first = status.lines().next().unwrap_or_default();
            ensure!(first.contains("other nodes report warnings") && first.contains(": shop;"), "{status}");
            ensure!(!status.contains("No problems"), "{status}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn status_in_a_pipe_says_if_it_does_not_cover_other_nodes() {
    run_in_lab(|lab| {
        let [_hub, shop] = lab.locked_mesh(["hub", "shop"], &[])?;
        wait_output(&shop, &["status"], "OtherNodes: the status on the admin node includes their problems")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn namesake_is_reported_and_does_not_get_the_dns_name() {
    run_in_lab(|lab| {
        let [hub, app] = lab.locked_mesh(["hub", "app"], &[])?;
        let address = app.status(&[])?["node"]["address"].to_string().replace('"', "");
        let twin = lab.host("twin")?;
        twin.join(&hub.invite(&[])?, &["--nickname=app"])?;
        wait_output(&hub, &["status"], "several nodes have the same host name")?;

        // The agent reads all names at once. So it knows of the twin when it resolves a later node.
        lab.host("later")?.join(&hub.invite(&[])?, &[])?;
        eventually("the later node has a name", || hub.weave(&["dns-lookup", "later.node"]))?;
        let found = hub.weave(&["dns-lookup", "app.node"])?;
        ensure!(found.trim() == address, "app has {address}, but app.node is {found}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn suggested_policy_admits_only_the_node_that_has_connected() {
    run_in_lab(|lab| {
        let [hub, laptop, other] = lab.locked_mesh(["hub", "laptop", "other"], &[])?;
        let db = hub.pod("db")?;
        let _server = db.serve()?;
        let (laptop, other) = (laptop.ns()?, other.ns()?);
        eventually("the laptop connects", || probe::ask_tcp(&laptop, db.service()))?;
        let suggested = eventually("the suggestion names the laptop", || {
            let suggested = hub.try_weave(&["policy", "suggest", "lab"])?;
            ensure!(suggested.stdout.contains("kubernetes.io/hostname: laptop"), "{suggested:?}");
            ensure!(suggested.stderr.contains("would deny none"), "{suggested:?}");
            Ok(suggested.stdout)
        })?;
        ensure!(!suggested.contains("WIDENED"), "{suggested}");

        hub.weave(&["policy", "apply", "--yes", &write_manifest(&hub, &suggested)?])?;
        let admitted = Probe::tcp(&laptop, db.service());
        Probe::tcp(&other, db.service()).with_control(admitted).ensure_dropped()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn test_packets_of_a_revoked_node_are_in_no_preview() {
    run_in_lab(|lab| {
        let [hub, shop] = lab.locked_mesh(["hub", "shop"], &[])?;
        let db = hub.pod("db")?;
        let _server = db.serve()?;
        eventually("the check passes", || hub.weave(&["check"]))?;
        // The kernel's counters are the source of the log, and have the packets before any agent names them.
        let counted = hub.ns()?.run("nft list table inet weave")?;
        let addresses = [&shop, &hub]
            .map(|host| Ok::<_, anyhow::Error>(host.status(&[])?["node"]["address"].to_string()));
        let pair = Result::<Vec<_>>::from_iter(addresses)?.join(" . ").replace('"', "");
        ensure!(!counted.contains(&pair), "{pair} is counted: {counted}");

        hub.weave(&["revoke", "--yes", "--no-wait", "shop"])?;
        wait_members(&hub, &["hub"])?;
        probe::ask_tcp(&*hub.ns()?, db.service())?;
        wait_output(&hub, &["flows"], "lab/db")?;
        let preview =
            hub.try_weave(&["policy", "apply", "--dry-run", &isolation(&hub, "Ingress, Egress")?])?.output();
        ensure!(preview.contains("would deny none of 1 observed"), "{preview}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn trace_to_a_host_port_names_the_policy_of_its_container() {
    run_in_lab(|lab| {
        let [hub, shop] = lab.locked_mesh(["hub", "shop"], &[])?;
        let (_web, db) = (hub.pod("web")?, shop.pod("db")?);
        let _server = db.serve()?;
        let rule = format!("tcp dport 8080 dnat to {}", db.service());
        shop.ns()?.nft(&format!(
            "table ip ports {{ chain mapped {{ type nat hook prerouting priority dstnat; {rule}; }}; }}"
        ))?;
        eventually("the port is open", || hub.weave(&["trace", "lab/web", "shop:8080"]))?;

        hub.weave(&["policy", "apply", "--yes", &isolation(&hub, "Ingress")?])?;
        wait_output(
            &hub,
            &["trace", "lab/web", "shop:8080"],
            "ingress: denied, no rule allows it in NetworkPolicy lab/closed",
        )?;
        let underlay = format!("{}:8080", shop.address());
        wait_output(&hub, &["trace", "lab/web", &underlay], "ingress: unknown")?;
        wait_output(&hub, &["policy", "why", "lab/web", &underlay], "that container's policies decide too")
    });
}
