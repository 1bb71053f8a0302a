//! `weave nodes`.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::{Host, Pair, PathKind, eventually, run_in_lab};

/// Waits until `host` describes `other` as expected, and returns that description.
fn wait_node(host: &Host, other: &Host, is_expected: impl Fn(&Value) -> bool) -> Result<Value> {
    eventually("the list has the node", || {
        let nodes: Vec<Value> = serde_json::from_str(&host.weave(&["nodes", "--json"])?)?;
        let node = nodes.into_iter().find(|node| node["name"] == other.name()).context("it is missing")?;
        ensure!(is_expected(&node), "{node}");
        Ok(node)
    })
}

#[test]
#[ignore = "needs root: make test"]
fn list_shows_a_relay_and_remembers_an_offline_node() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Relay)?;
        let [a, b] = [&pair.hosts[0], &pair.hosts[1]];
        let status = b.status(&[])?;
        let online = wait_node(a, b, |node| {
            node["path"]["via"] == "c"
                && node["path"]["round_trip_us"].is_u64()
                && node["version"] == status["version"]
        })?;
        ensure!(online["path"]["encrypted"] == true && online["underlay"].is_string(), "{online}");
        ensure!(online["addresses"][0] == status["node"]["address"], "{online}");

        b.stop_agent()?;
        let offline = wait_node(a, b, |node| node["online"] == false && node["last_seen"].is_u64())?;
        ensure!(offline["addresses"] == online["addresses"] && offline["path"].is_null(), "{offline}");
        a.stop_agent()?;
        a.relaunch()?;
        wait_node(a, b, |node| {
            node["last_seen"] == offline["last_seen"] && node["addresses"] == online["addresses"]
        })?;

        b.relaunch()?;
        wait_node(a, b, |node| node["online"] == true && node["last_seen"].is_null()).map(drop)
    });
}
