//! If two nodes cannot reach each other, a third node relays their pods' packets, and cannot read them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::pair::{BLOCK_TUNNEL_PORTS, MAX_SWITCH_GAP, PASSWORD};
use weave_netns::probe::{self, FLOW_MARKER, Flow};
use weave_netns::recording::{self, Recording};
use weave_netns::wait::{ensure_at_most, throughout, within};
use weave_netns::{
    AgentOptions, Family, Host, Lab, Pair, PathKind, eventually, in_both_families, run_in_lab,
};

/// Agents replace a failed path within 3 s, as simulations of the overlay test. This leaves time for a slow machine.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two packets of a flow.
const INTERVAL: Duration = Duration::from_millis(20);
/// Unencrypted packets of pods, without a tunnel or in VXLAN. Probes do not match: they are no IP, or come from 192.0.2.1.
const UNENCRYPTED: &str = "net 10.32.0.0/12 or net fd00:6::/64 or \
    (udp dst port 6784 and ((udp[28:2] == 0x0800 and udp[42:4] != 0xc0000201) or udp[28:2] == 0x86dd))";

fn peer_name(host: &Host) -> Result<Value> {
    Ok(host.status(&["peers"])?[0]["name"].clone())
}

fn ensure_relayed(host: &Host, other: &Host, relay: &Host) -> Result<()> {
    ensure_relayed_by("sleeve", host, other, relay)
}

/// Checks that `relay` relays packets from `host` to `other`, and that they get to the relay by `method`.
fn ensure_relayed_by(method: &str, host: &Host, other: &Host, relay: &Host) -> Result<()> {
    let (path, relay) = (host.path_to(other)?, peer_name(relay)?);
    ensure!(path["name"] == "relay" && path["via"] == relay, "{path}");
    ensure!(path["encrypted"] == true && path["by"] == method, "{path}");
    Ok(())
}

fn ensure_method(host: &Host, other: &Host, name: &str) -> Result<()> {
    let path = host.path_to(other)?;
    ensure!(path["name"] == name, "{path}");
    Ok(())
}

/// Returns the status of the paths in both directions, for error messages.
fn paths(one: &Host, other: &Host) -> String {
    format!("there {:?}, back {:?}", one.path_to(other), other.path_to(one))
}

/// Waits until an unused path through a relay is alive in both directions.
fn wait_for_standby_relay(one: &Host, other: &Host) -> Result<()> {
    let is_alive = |from: &Host, to: &Host| {
        let path = from.path_to(to)?;
        let rejected = path["rejected"].as_array().context("no rejected paths")?;
        let is_live_relay = |path: &&Value| {
            path["name"].as_str().is_some_and(|name| name.starts_with("relay"))
                && path["reason"].as_str().is_some_and(|reason| reason.starts_with("alive"))
        };
        rejected.iter().find(is_live_relay).with_context(|| path.to_string()).map(drop)
    };
    eventually("a relay is alive", || is_alive(one, other).and_then(|()| is_alive(other, one)))
}

/// Returns two nodes that have never had a link, and between them a node that is linked with both.
fn unlinked_nodes(lab: &Lab, choose: impl Fn(AgentOptions) -> AgentOptions) -> Result<[Arc<Host>; 3]> {
    let (a, b, c) = (lab.host("a")?, lab.host("b")?, lab.host("c")?);
    lab.cut(&[&a], &[&c])?;
    a.launch(&choose(AgentOptions::founder(3, &[&b])))?;
    b.launch(&choose(AgentOptions::founder(3, &[])))?;
    c.launch(&choose(AgentOptions::founder(3, &[&b])))?;
    for host in [&a, &b, &c] {
        host.wait_ready()?;
    }
    Ok([a, b, c])
}

in_both_families!(timed_disconnected_nodes_use_a_relay_until_they_are_connected_again);
fn timed_disconnected_nodes_use_a_relay_until_they_are_connected_again(family: Family) {
    family.run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c"])?;
        let (a, b, c) = (&hosts[0], &hosts[1], &hosts[2]);
        let (one, other) = (a.pod("one")?, c.pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        wait_for_standby_relay(a, c)?;
        let flow = Flow::tcp(one.ns(), other.service(), INTERVAL)?;
        let unencrypted = Capture::start(&*b.ns()?, UPLINK, UNENCRYPTED)?;
        lab.cut(&[a], &[c])?;
        within(SWITCH_TIMEOUT, "the pods connect despite the block", || {
            probe::ping(one.ns(), other.ip()).with_context(|| paths(a, c))
        })?;
        within(SWITCH_TIMEOUT, "the third node is the relay", || {
            ensure_relayed(a, c, b)?;
            ensure_relayed(c, a, b)
        })?;
        // The old keys expire a minute after the link. By then, the nodes have agreed on new ones through the mesh.
        throughout(Duration::from_secs(3), "the pods connect", || probe::ping(one.ns(), other.ip()))?;
        probe::transfer(one.ns(), other.service(), 4 << 20)?;
        let peers = a.weave(&["status", "peers"])?;
        ensure!(peers.contains("encrypted relay through") && peers.contains("(b) (sleeve)"), "{peers}");
        let connections = a.weave(&["status", "connections"])?;
        ensure!(connections.contains("encrypted relay through"), "{connections}");
        lab.heal()?;
        eventually("the direct path is used again", || {
            ensure_method(a, c, "fastdp")?;
            ensure_method(c, a, "fastdp")
        })?;
        throughout(Duration::from_secs(2), "the pods connect", || probe::ping(one.ns(), other.ip()))?;
        let report = flow.finish()?;
        ensure!(report.lost == 0, "{report:?}");
        ensure_at_most(SWITCH_TIMEOUT, "the outage", report.longest_gap)?;
        let seen = unencrypted.finish()?;
        ensure!(seen.is_empty(), "the relay can read {seen:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn unlinked_nodes_agree_on_keys_and_survive_agent_crashes() {
    run_in_lab(|lab| {
        let hosts = unlinked_nodes(lab, |options| options.flag(PASSWORD))?;
        let [a, b, c] = &hosts;
        let (one, other) = (a.pod("one")?, c.pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        let unencrypted = Capture::start(&*b.ns()?, UPLINK, "udp port 6784 or net 10.32.0.0/12")?;
        let encrypted = Capture::start(&*b.ns()?, UPLINK, "udp port 6785")?;
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        probe::transfer(one.ns(), other.service(), 4 << 20)?;
        eventually("the third node is the relay", || ensure_relayed(a, c, b))?;
        encrypted.wait()?;
        let flow = Flow::tcp(one.ns(), other.service(), INTERVAL)?;
        throughout(Duration::from_secs(1), "the flow runs", || probe::ping(one.ns(), other.address()))?;
        for host in [b, a, c] {
            host.kill_agent()?;
            host.relaunch()?;
            host.wait_ready()?;
            eventually(&format!("the pods connect again after {} crashed", host.name()), || {
                probe::ping(one.ns(), other.address())
            })?;
            throughout(Duration::from_secs(2), "the pods connect", || {
                probe::ping(one.ns(), other.address())
            })?;
        }
        let report = flow.finish()?;
        ensure!(report.lost == 0, "{report:?}");
        let seen = unencrypted.finish()?;
        ensure!(seen.is_empty(), "unencrypted packets: {seen:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_another_relay_replaces_a_failed_one_within_seconds() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c", "d"])?;
        let (a, c) = (&hosts[0], &hosts[2]);
        lab.cut(&[a], &[c])?;
        let (one, other) = (a.pod("one")?, c.pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        let is_relayed = |host: &Host, other: &Host| {
            ensure_method(host, other, "relay")?;
            host.path_to(other).map(|path| path["via"].clone())
        };
        eventually("both use a relay", || is_relayed(a, c).and_then(|_| is_relayed(c, a)))?;
        wait_for_standby_relay(a, c)?;
        let flow = Flow::udp(one.ns(), other.service(), INTERVAL)?;
        throughout(Duration::from_secs(1), "the flow runs", || probe::ping(one.ns(), other.address()))?;
        let used = is_relayed(a, c)?;
        let (mut dead, mut spare) = (&hosts[1], &hosts[3]);
        if peer_name(dead)? != used {
            std::mem::swap(&mut dead, &mut spare);
        }
        dead.kill_agent()?;
        within(SWITCH_TIMEOUT, "the other relay is used", || {
            ensure_relayed(a, c, spare)?;
            ensure_relayed(c, a, spare)?;
            probe::ping(one.ns(), other.address())
        })?;
        ensure_at_most(SWITCH_TIMEOUT, "the outage", flow.finish()?.longest_gap)?;
        dead.relaunch()?;
        dead.wait_ready()?;
        throughout(Duration::from_secs(3), "the pods connect", || probe::ping(one.ns(), other.address()))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_one_way_block_makes_both_directions_use_a_relay() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b", "c"])?;
        let (a, b, c) = (&hosts[0], &hosts[1], &hosts[2]);
        let (one, other) = (a.pod("one")?, c.pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        wait_for_standby_relay(a, c)?;
        let flow = Flow::tcp(one.ns(), other.service(), INTERVAL)?;
        lab.add_rules("oneway", &format!("ip saddr {} ip daddr {} drop", a.address(), c.address()))?;
        within(SWITCH_TIMEOUT, "the pods connect despite the block", || {
            probe::ping(one.ns(), other.address()).with_context(|| paths(a, c))
        })?;
        within(SWITCH_TIMEOUT, "the third node is the relay", || {
            ensure_relayed(a, c, b)?;
            ensure_relayed(c, a, b)
        })?;
        throughout(Duration::from_secs(3), "the pods connect", || probe::ping(one.ns(), other.address()))?;
        lab.remove_rules("oneway")?;
        eventually("the direct path is used again", || {
            ensure_method(a, c, "fastdp")?;
            ensure_method(c, a, "fastdp")
        })?;
        let report = flow.finish()?;
        ensure!(report.lost == 0, "{report:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn unlinked_nodes_use_sleeve_if_only_links_are_blocked() {
    run_in_lab(|lab| {
        let (a, b, c) = (lab.host("a")?, lab.host("b")?, lab.host("c")?);
        let ends = format!("{}, {}", a.address(), c.address());
        lab.add_rules("links", &format!("ip saddr {{ {ends} }} ip daddr {{ {ends} }} udp dport 6783 drop"))?;
        let choose = |options: AgentOptions| options.flag(PASSWORD);
        b.launch(&choose(AgentOptions::founder(3, &[])))?;
        a.launch(&choose(AgentOptions::founder(3, &[&b])))?;
        c.launch(&choose(AgentOptions::founder(3, &[&b])))?;
        for host in [&a, &b, &c] {
            host.wait_ready()?;
        }
        let (one, other) = (a.pod("one")?, c.pod("other")?);
        eventually("the pods connect", || probe::ping(one.ns(), other.address()))?;
        eventually("the direct path is used", || {
            ensure_method(&a, &c, "sleeve")?;
            ensure_method(&c, &a, "sleeve")
        })?;
        probe::ping(one.ns(), other.address())
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_secret_change_loses_no_packet_through_a_relay() {
    run_in_lab(|lab| {
        const OLD: &str = "Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u";
        const NEW: &str = "Hq5wTz2vNc8xKe1rBy7pMd4sGf9jLa3o";
        let hosts = unlinked_nodes(lab, |options| options.secret(OLD).flag("--encrypt"))?;
        let [a, b, c] = &hosts;
        let (one, other) = (a.pod("one")?, c.pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        let flow = Flow::udp(one.ns(), other.service(), INTERVAL)?;
        for round in [format!("{OLD}\n{NEW}\n"), format!("{NEW}\n{OLD}\n"), format!("{NEW}\n")] {
            for host in [a, b, c] {
                std::fs::write(host.data_dir().with_extension("secret"), &round)?;
            }
            // Agents read the file every 2 s.
            throughout(Duration::from_secs(6), "pings arrive", || probe::ping(one.ns(), other.address()))?;
        }
        // Keys of the old secret are deleted after 10 s.
        throughout(Duration::from_secs(10), "the pods connect", || probe::ping(one.ns(), other.address()))?;
        eventually("the third node is the relay", || ensure_relayed(a, c, b))?;
        flow.finish_without_loss(1001)?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_relayed_flow_survives_a_hop_change_and_stays_encrypted() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Relay)?;
        let [a, c, b] = &pair.hosts[..] else { anyhow::bail!("the pair has no relay") };
        let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        let relayed = Recording::start(&*b.ns()?, "any", "", &lab.scratch().join("relay.pcap"))?;
        let inside = Recording::start(pair.one.ns(), INTERFACE, "", &lab.scratch().join("pod.pcap"))?;
        let wire = Capture::start(&*b.ns()?, UPLINK, "udp port 6785")?;
        throughout(Duration::from_secs(1), "the flow runs", || pair.ensure_reachable())?;
        ensure_relayed(a, c, b)?;
        wire.wait()?;
        let ends = format!("{}, {}", a.address(), b.address());
        let gap = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        lab.add_rules(
            "narrow",
            &format!("ip saddr {{ {ends} }} ip daddr {{ {ends} }} {BLOCK_TUNNEL_PORTS}"),
        )?;
        eventually("one hop uses quic, the other still sleeve", || {
            ensure_relayed_by("quic", a, c, b)?;
            ensure_relayed(c, a, b)?;
            ensure_method(b, a, "quic")?;
            ensure_method(b, c, "sleeve")
        })?;
        pair.wait_reachable("the pods connect over the changed hop")?;
        ensure_at_most(MAX_SWITCH_GAP, "the outage", gap.finish()?.longest_gap)?;
        pair.transfer(4 << 20)?;
        lab.remove_rules("narrow")?;
        eventually("the better hop is used again", || ensure_relayed(a, c, b))?;
        pair.transfer(1 << 20)?;
        flow.finish_without_loss(21)?;
        let seen = recording::count(&inside.finish()?, FLOW_MARKER);
        ensure!(seen > 100, "only {seen} packets of the pod contain the mark");
        let seen = recording::count(&relayed.finish()?, FLOW_MARKER);
        ensure!(seen == 0, "the relay can read {seen} packets");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn packets_between_the_ends_of_a_chain_pass_two_relays() {
    run_in_lab(|lab| {
        let hosts: Vec<_> = ["a", "b", "c", "d"].iter().map(|name| lab.host(name)).collect::<Result<_>>()?;
        let [a, b, c, d] = &hosts[..] else { anyhow::bail!("not four hosts") };
        lab.cut(&[a], &[c, d])?;
        lab.cut(&[b], &[d])?;
        let choose = |peers: &[&Host]| AgentOptions::founder(4, peers).flag(PASSWORD);
        a.launch(&choose(&[]))?;
        b.launch(&choose(&[a]))?;
        c.launch(&choose(&[b]))?;
        d.launch(&choose(&[c]))?;
        for host in &hosts {
            host.wait_ready()?;
        }
        let (one, other) = (a.pod("one")?, d.pod("other")?);
        let _servers = [one.serve()?, other.serve()?];
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        eventually("the next node is the relay", || {
            ensure_relayed(a, d, b)?;
            ensure_relayed(d, a, c)
        })?;
        probe::transfer(one.ns(), other.service(), 1 << 20)
    });
}
