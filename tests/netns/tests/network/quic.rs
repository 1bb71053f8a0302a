//! The method `quic`, for networks that pass nothing but QUIC.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::capture::Capture;
use weave_netns::host::{Host, UPLINK};
use weave_netns::pair::{BLOCK_TUNNEL_PORTS, PASSWORD};
use weave_netns::probe::{self, Flow, Probe};
use weave_netns::wait::{throughout, until};
use weave_netns::{eventually, run_in_lab};

/// Time between two packets of a flow.
const INTERVAL: Duration = Duration::from_millis(20);

/// Returns the status of the path to the only peer. It names the method, and why better ones are not used.
fn path_status(host: &Host) -> Result<Value> {
    Ok(host.status(&["connections"])?[0]["method"].clone())
}

/// Waits until the path to the only peer uses this method. Returns its status.
fn wait_for(host: &Host, method: &str) -> Result<String> {
    eventually(&format!("{method} is used"), || {
        let path = path_status(host)?;
        ensure!(path["name"] == method, "{path}");
        Ok(path.to_string())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn flow_changes_to_quic_and_back_while_tunnels_are_blocked() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        wait_for(&hosts[0], "fastdp")?;
        let no_connection = || {
            let path = path_status(&hosts[0])?.to_string();
            ensure!(path.contains("no connection is opened while a better path is alive"), "{path}");
            Ok(())
        };
        // Fastdp is used before the first probe reply. Until then, the agent may open a QUIC connection.
        eventually("a better path is alive", no_connection)?;
        throughout(Duration::from_secs(5), "no connection is opened", no_connection)?;
        let flow = Flow::tcp(one.ns(), other.service(), INTERVAL)?;
        throughout(Duration::from_secs(1), "the flow runs", || probe::ping(one.ns(), other.address()))?;
        lab.add_rules("block", BLOCK_TUNNEL_PORTS)?;
        eventually("the pods connect despite the block", || {
            probe::ping(one.ns(), other.address())?;
            let path = path_status(&hosts[0])?;
            ensure!(path["name"] == "quic", "{path}");
            Ok(())
        })?;
        eventually("the other node reports why it uses quic", || {
            let path = wait_for(&hosts[1], "quic")?;
            for better in ["fastdp", "sleeve"] {
                ensure!(path.contains(&format!("\"name\":\"{better}\",\"reason\":\"no reply")), "{path}");
            }
            Ok(())
        })?;
        probe::transfer(one.ns(), other.service(), 4 << 20)?;
        probe::transfer(other.ns(), one.service(), 4 << 20)?;
        probe::reach(&*hosts[0].ns()?, other.service(), "other")?;
        lab.remove_rules("block")?;
        wait_for(&hosts[0], "fastdp")?;
        wait_for(&hosts[1], "fastdp")?;
        probe::reach(one.ns(), other.service(), "other")?;
        flow.finish_without_loss(21)?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn quic_encrypts_packets_and_flows_survive_agent_crashes() {
    run_in_lab(|lab| {
        // The server sends its name, which must not be readable on the uplink.
        const NAME: &str = "xylophonequarry";
        let contains_name = |lines: &[String]| lines.iter().any(|line| line.contains(NAME));
        lab.add_rules("block", BLOCK_TUNNEL_PORTS)?;
        let hosts = lab.mesh_with(&["a", "b"], |options| options.flag(PASSWORD))?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod(NAME)?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), NAME))?;
        wait_for(&hosts[0], "quic")?;
        let node = hosts[0].ns()?;
        let tunnels = Capture::start(&node, UPLINK, "udp port 6784 or net 10.32.0.0/12")?;
        let outside = Capture::contents(&node, UPLINK, "ip or ip6")?;
        let inside = Capture::contents(one.ns(), "eth0", "ip")?;
        probe::reach(one.ns(), other.service(), NAME)?;
        outside.wait()?;
        // An interrupted tcpdump does not print the packets that it has not read yet.
        until("the name is in the pod's own packets", || Ok(inside.lines()), |lines| contains_name(lines))?;
        drop(inside);
        ensure!(!contains_name(&outside.finish()?), "packets on the uplink are readable");
        let flow = Flow::tcp(one.ns(), other.service(), INTERVAL)?;
        throughout(Duration::from_secs(1), "the flow runs", || probe::ping(one.ns(), other.address()))?;
        for host in &hosts {
            host.kill_agent()?;
            Probe::ping(one.ns(), other.address()).ensure_blocked().context("without an agent")?;
            host.relaunch()?;
            host.wait_ready()?;
            eventually("the pods connect again", || probe::ping(one.ns(), other.address()))?;
            wait_for(host, "quic").context("after a restart")?;
        }
        eventually("a new flow works", || probe::reach(one.ns(), other.service(), NAME))?;
        flow.finish_without_loss(21)?;
        let unencrypted = tunnels.finish()?;
        ensure!(unencrypted.is_empty(), "unencrypted packets: {unencrypted:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_secret_change_loses_no_packet_with_only_quic() {
    run_in_lab(|lab| {
        const OLD: &str = "Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u";
        const NEW: &str = "Hq5wTz2vNc8xKe1rBy7pMd4sGf9jLa3o";
        let quic =
            |options: weave_netns::AgentOptions| options.secret(OLD).flag("--encrypt").flag("--methods=quic");
        let hosts = lab.mesh_with(&["a", "b"], quic)?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        let others = Capture::start(&*hosts[0].ns()?, UPLINK, "udp port 6784 or udp port 6785")?;
        let flow = Flow::tcp(one.ns(), other.service(), INTERVAL)?;
        for round in [format!("{OLD}\n{NEW}\n"), format!("{NEW}\n{OLD}\n"), format!("{NEW}\n")] {
            for host in &hosts {
                std::fs::write(host.data_dir().with_extension("secret"), &round)?;
            }
            // Agents read the file every 2 s.
            throughout(Duration::from_secs(6), "the pods connect", || {
                probe::ping(one.ns(), other.address())
            })?;
        }
        // Connections with the old secret are closed after 10 s.
        throughout(Duration::from_secs(12), "the pods connect", || probe::ping(one.ns(), other.address()))?;
        wait_for(&hosts[0], "quic")?;
        flow.finish_without_loss(501)?;
        let others = others.finish()?;
        ensure!(others.is_empty(), "packets to other ports: {others:?}");
        Ok(())
    });
}
