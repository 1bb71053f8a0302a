//! Who reads the flow logs and the agents' logs of a locked mesh.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::{Host, eventually, probe, run_in_lab};

const ADVICE: &str = "`weave set flow-readers=shop` on hub";

#[test]
#[ignore = "needs root: make test"]
fn only_readers_get_the_logs_of_other_nodes() {
    run_in_lab(|lab| {
        let [hub, shop] = lab.locked_mesh(["hub", "shop"], &[])?;
        let (ledger, till) = (hub.pod("ledger")?, shop.pod("till")?);
        let _servers = (ledger.serve()?, till.serve()?);
        for (from, to) in [(&ledger, &till), (&till, &ledger)] {
            eventually("the pods communicate", || probe::ask_tcp(from.ns(), to.service()))?;
        }
        check_reads_all(&hub, "shop")?;

        // The node of the destination counts a connection, and asks the other one for the source's name.
        wait_flows(&shop, &["ledger"], 1)?;
        shop.weave(&["flows", "--node", "shop"])?;
        shop.ensure_fails(&["flows"], "no access to the flows of hub")?;
        shop.ensure_fails(&["policy", "suggest", "lab"], ADVICE)?;
        shop.ensure_fails(&["trace", "till", &format!("{}:9", ledger.service().ip())], ADVICE)?;
        let (of_hub, notes) = bundle_entry(&shop, "hub")?;
        ensure!(notes.contains(ADVICE) && notes.contains("1 of 2 nodes"), "{notes}");
        ensure!(of_hub["log"].is_null() && of_hub["status"]["node"]["flow_log"].is_null(), "{of_hub}");

        for readers in ["flow-readers=shop", "flow-readers=all"] {
            hub.weave(&["set", readers])?;
            check_reads_all(&shop, "hub")?;
            hub.weave(&["set", "flow-readers=admin"])?;
            shop.ensure_fails(&["flows"], ADVICE)?;
        }
        Ok(())
    });
}

fn check_reads_all(reader: &Host, other: &str) -> Result<()> {
    wait_flows(reader, &["ledger", "till"], 0)?;
    let (entry, _) = bundle_entry(reader, other)?;
    ensure!(entry["log"].is_array() && entry["status"]["node"]["flow_log"].is_object(), "{entry}");
    Ok(())
}

/// Waits until `weave flows` shows exactly one flow from each of these pods, and has this exit status.
fn wait_flows(host: &Host, sources: &[&str], status: i32) -> Result<()> {
    eventually("the node shows the flows that it may read", || {
        let shown = host.try_weave(&["flows", "--json", "--port", &probe::PORT.to_string()])?;
        let flows: Vec<Value> = shown.stdout.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let names = flows
            .iter()
            .map(|flow| flow["source"]["name"].as_str().unwrap_or_default().trim_start_matches("lab/"));
        ensure!(names.eq(sources.iter().copied()) && shown.code == Some(status), "{shown:?}");
        Ok(())
    })
}

/// Returns what a bundle has about a node, and the command's notes.
fn bundle_entry(host: &Host, node: &str) -> Result<(Value, String)> {
    let finished = host.try_weave(&["report", "--bundle", "-"])?;
    let bundle: Value = serde_json::from_str(&finished.stdout)?;
    let entry = bundle["nodes"].as_array().into_iter().flatten().find(|entry| entry["nickname"] == node);
    Ok((entry.context("the node is missing")?.clone(), finished.stderr))
}
