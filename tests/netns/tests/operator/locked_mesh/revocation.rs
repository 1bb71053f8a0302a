//! A revoked node loses its paths, its names, its access to logs and its addresses.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use weave_netns::pair::BLOCK_TUNNEL_PORTS;
use weave_netns::wait::{ensure_at_most, until};
use weave_netns::{Host, eventually, run_in_lab};

use super::{
    Node, change_without, ensure_cannot_join, ensure_lasted, wait_members, wait_output, wait_owners,
    wait_refused_at,
};

/// The time that the manual promises.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(5);

fn resolves(host: &Host, node: &Node) -> Result<bool> {
    let name = format!("{}.lab", node.pod.name());
    Ok(host.try_weave(&["dns-lookup", &name])?.stdout.contains(&node.pod.address().to_string()))
}

/// Each node has the name of the method by which it reaches the node `lost`.
#[test]
#[ignore = "needs root: make test"]
fn timed_revocation_ends_all_methods_names_and_queries() {
    run_in_lab(|lab| {
        let hosts = [lab.host("fastdp")?, lab.host("sleeve")?, lab.host("quic")?, lab.host("relay")?];
        let ([admin, sleeve, quic, relay], lost) = (&hosts, lab.host("lost")?);
        for (host, rule) in [(sleeve, "udp dport 6784 drop"), (quic, BLOCK_TUNNEL_PORTS), (relay, "drop")] {
            let pair = format!("{{ {}, {} }}", host.address(), lost.address());
            lab.add_rules(host.name(), &format!("ip saddr {pair} ip daddr {pair} {rule}"))?;
        }
        admin.found_locked(&["--encrypt=false"])?;
        admin.weave(&["set", "flow-readers=all"])?;
        for host in [sleeve, quic, relay, &lost] {
            host.join(&admin.invite(&[])?, &[])?;
        }
        let (nodes, lost) = (hosts.iter().map(Node::new).collect::<Result<Vec<_>>>()?, Node::new(&lost)?);
        let connection = nodes[1].connect(&nodes[2])?;
        for node in &nodes {
            lost.host.wait_path_alive(&node.host, node.host.name())?;
            lost.wait_reaches(node)?;
            let expected = format!("{} has the pod's name", node.host.name());
            until(&expected, || resolves(&node.host, &lost), |has_name| *has_name)?;
        }
        // Only the logs of other nodes have the connection.
        wait_output(&lost.host, &["flows"], "TCP 7000")?;

        let start = Instant::now();
        let printed = admin.weave(&["revoke", "--yes", "--no-wait", "lost"])?;
        ensure!(printed.contains("All 4 nodes know"), "{printed}");
        let took = eventually("the node is cut off", || {
            for node in &nodes {
                ensure!(!resolves(&node.host, &lost)?, "{} still has the pod's name", node.host.name());
            }
            let took = start.elapsed();
            lost.ensure_cut_off_from(&Vec::from_iter(&nodes)).map(|()| took)
        })?;
        ensure_at_most(REVOCATION_TIMEOUT, "the revocation", took)?;
        let flows = lost.host.try_weave(&["flows"])?;
        ensure!(!flows.stdout.contains("TCP 7000"), "{flows:?}");
        lost.host.wait_not_ready("revoked")?;
        lost.host.ensure_fails(&["prime", "--timeout=1"], "revoked")?;
        lost.host.ensure_fails(&["check"], "revoked")?;
        let shown = lost.host.try_weave(&["status"])?.output();
        ensure!(!shown.contains("check that an agent runs"), "{shown}");
        let backup = lab.scratch().join("backup").display().to_string();
        admin.weave(&["admin", "backup", &backup])?;
        lost.host.ensure_fails(&["admin", "take-over", &backup], "weave invite")?;
        let reset = lost.host.reset()?;
        ensure!(reset.contains("it is revoked") && !reset.contains("weave revoke"), "{reset}");
        ensure_lasted(connection)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn absent_node_learns_a_revocation_from_an_ordinary_member() {
    run_in_lab(|lab| {
        let [admin, informed, absent] =
            lab.locked_mesh(["admin", "informed", "absent"], &["--encrypt=false"])?;
        let (lost, invitation) = (lab.host("lost")?, admin.invite(&["--uses=5"])?);
        lost.join(&invitation, &[])?;
        let (informed, absent, lost) = (Node::new(&informed)?, Node::new(&absent)?, Node::new(&lost)?);
        for node in [&informed, &absent] {
            lost.host.wait_path_alive(&node.host, "fastdp")?;
            lost.wait_reaches(node)?;
        }
        // Without its agent, the node never learns of its revocation, and its kernel goes on sending by VXLAN.
        lost.host.stop_agent()?;
        absent.host.stop_agent()?;
        change_without(&admin, &absent.host, &["revoke", "--yes", "--no-wait", "lost"])?;
        let remaining = ["admin", "informed", "absent"];
        wait_members(&informed.host, &remaining)?;
        admin.power_off()?;
        informed.host.kill_agent()?;
        informed.host.resume()?;
        lost.ensure_cut_off_from(&[&informed])?;
        lost.wait_reaches(&absent)?;

        absent.host.resume()?;
        wait_members(&absent.host, &remaining)?;
        eventually("the node is cut off", || lost.ensure_cut_off_from(&[&absent]))?;
        lost.host.relaunch()?;
        wait_refused_at(&lost.host, absent.host.address())?;

        admin.power_on()?;
        admin.resume()?;
        wait_owners(&absent.host, &remaining)?;
        lost.host.reset()?;
        lost.host.wait_ended()?;
        ensure_cannot_join(&lost.host, &invitation, "was cancelled")?;
        lost.host.join(&admin.invite(&[])?, &[])?;
        Node::new(&lost.host)?.wait_reaches(&absent)
    });
}
