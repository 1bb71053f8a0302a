//! With encryption, nobody between the nodes can read packets of pods or inject them.

use std::net::{SocketAddrV4, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::lab::others;
use weave_netns::packet;
use weave_netns::pair::PASSWORD;
use weave_netns::probe::{self, Flow, Probe};
use weave_netns::wait::throughout;
use weave_netns::{AgentOptions, Family, Host, Lab, Pair, eventually, in_both_families, run_in_lab};

/// The interval of flows.
const INTERVAL: Duration = Duration::from_millis(20);
/// Unencrypted packets on an uplink: those of fastdp, and those of pods without a tunnel.
const UNENCRYPTED: &str = "udp port 6784 or net 10.32.0.0/12 or net fd00:6::/64";
const SECRET: &str = "Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u";

/// Creates two nodes with one pod each.
fn pair(lab: &Lab, choose: impl Fn(AgentOptions) -> AgentOptions) -> Result<Pair> {
    Pair::from_hosts(lab.mesh_with(&["a", "b"], choose)?)
}

fn ensure_none(capture: Capture) -> Result<()> {
    let seen = capture.finish()?;
    ensure!(seen.is_empty(), "unencrypted packets: {seen:?}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn agent_without_tunnels_is_ready_only_without_encryption() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let _taken_port = host.ns()?.enter(|| UdpSocket::bind("0.0.0.0:6785"))??;
        let options = AgentOptions::founder(1, &[]).secret(SECRET);
        host.launch(&options)?;
        host.wait_ready()?;
        host.stop_agent()?;
        host.launch(&options.flag("--encrypt"))?;
        host.wait_not_ready("this node cannot encrypt")
    });
}

in_both_families!(packets_are_encrypted_with_a_password);
fn packets_are_encrypted_with_a_password(family: Family) {
    family.run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| options.flag(PASSWORD))?;
        let node = hosts[0].ns()?;
        let unencrypted = Capture::start(&node, UPLINK, UNENCRYPTED)?;
        let encrypted = Capture::start(&node, UPLINK, "udp port 6785")?;
        let pair = Pair::from_hosts(hosts)?;
        pair.transfer(4 << 20)?;
        probe::reach(&node, pair.other.service(), "other")?;
        encrypted.wait()?;
        ensure_none(unencrypted)?;
        pair.wait_methods(["sleeve"; 2])?;
        let connection = pair.hosts[0].connection_to(&pair.hosts[1])?;
        ensure!(connection["method"]["encrypted"] == true, "{connection}");
        Ok(())
    });
}

in_both_families!(largest_encrypted_packet_passes_and_a_larger_one_is_refused);
fn largest_encrypted_packet_passes_and_a_larger_one_is_refused(family: Family) {
    family.run_in_lab(|lab| {
        let pair = pair(lab, |options| options.flag(PASSWORD))?;
        let (from, to) = (pair.one.ns(), pair.other.ip());
        let mtu = from.mtu(INTERFACE)?;
        ensure!(mtu == 1440, "the pod's MTU is {mtu} instead of the uplink's 1500 bytes minus 60");
        eventually("the largest packet passes", || probe::ping_sized(from, to, mtu))?;
        Probe::ping_sized(from, to, mtu + 1).ensure_refused().map(drop)
    });
}

in_both_families!(encrypted_flow_survives_agent_restarts_without_a_leak);
fn encrypted_flow_survives_agent_restarts_without_a_leak(family: Family) {
    family.run_in_lab(|lab| {
        let pair = pair(lab, |options| options.flag(PASSWORD))?;
        let ping = || probe::ping(pair.one.ns(), pair.other.ip());
        let unencrypted = Capture::start(&*pair.hosts[0].ns()?, UPLINK, UNENCRYPTED)?;
        let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        throughout(Duration::from_secs(1), "the flow runs", ping)?;
        for host in &pair.hosts {
            host.kill_agent()?;
            Probe::ping(pair.one.ns(), pair.other.ip()).ensure_blocked().context("without an agent")?;
            host.relaunch()?;
            host.wait_ready()?;
            eventually("the pods reach each other again", ping)?;
        }
        pair.wait_reachable("new flows work")?;
        flow.finish_without_loss(21)?;
        ensure_none(unencrypted)
    });
}

in_both_families!(blocked_fastdp_is_replaced_by_sleeve_until_it_works_again);
fn blocked_fastdp_is_replaced_by_sleeve_until_it_works_again(family: Family) {
    family.run_in_lab(|lab| {
        let pair = pair(lab, |options| options)?;
        let ping = || probe::ping(pair.one.ns(), pair.other.ip());
        let [a, b] = [&pair.hosts[0], &pair.hosts[1]];
        a.wait_method(b, "fastdp")?;
        let flow = Flow::tcp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        throughout(Duration::from_secs(1), "the flow runs", ping)?;
        lab.add_rules("block", "udp dport 6784 drop")?;
        a.wait_method(b, "sleeve")?;
        eventually("the pods reach each other by sleeve", ping)?;
        lab.remove_rules("block")?;
        a.wait_method(b, "fastdp")?;
        pair.ensure_reachable()?;
        let report = flow.finish()?;
        ensure!(report.lost == 0, "{report:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn only_nodes_that_both_trust_the_subnet_skip_encryption() {
    run_in_lab(|lab| {
        const TRUST: &str = "--trusted-subnets=172.30.0.0/24";
        let hosts = [lab.host("a")?, lab.host("b")?, lab.host("c")?];
        let [a, b, c] = &hosts;
        for host in &hosts {
            let options = AgentOptions::founder(3, &others(&hosts, host)).flag(PASSWORD);
            host.launch(&if host.name() == "c" { options } else { options.flag(TRUST) })?;
        }
        hosts.iter().try_for_each(|host| host.wait_ready())?;
        let pods = [a.pod("one")?, b.pod("two")?, c.pod("three")?];
        let _servers = [pods[0].serve()?, pods[1].serve()?, pods[2].serve()?];
        let unencrypted = Capture::start(&*c.ns()?, UPLINK, UNENCRYPTED)?;
        let trusted = Capture::start(&*a.ns()?, UPLINK, &format!("udp port 6784 and host {}", b.address()))?;
        for (from, to, method) in [(a, b, "fastdp"), (b, a, "fastdp"), (b, c, "sleeve"), (c, b, "sleeve")] {
            from.wait_method(to, method)?;
        }
        for (from, to) in [(0, 1), (1, 0), (1, 2), (2, 1)] {
            let (from, to) = (&pods[from], &pods[to]);
            eventually("a pod reaches another", || probe::reach(from.ns(), to.service(), to.name()))?;
        }
        trusted.wait()?;
        ensure_none(unencrypted)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn secret_rotation_loses_no_packet_and_disables_the_old_secret() {
    run_in_lab(|lab| {
        const NEW: &str = "Hq5wTz2vNc8xKe1rBy7pMd4sGf9jLa3o";
        let pair = pair(lab, |options| options.secret(SECRET).flag("--encrypt"))?;
        let ping = || probe::ping(pair.one.ns(), pair.other.address());
        let [a, b] = [&pair.hosts[0], &pair.hosts[1]];
        let unencrypted = Capture::start(&*a.ns()?, UPLINK, UNENCRYPTED)?;
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), INTERVAL)?;
        for secrets in [format!("{SECRET}\n{NEW}\n"), format!("{NEW}\n{SECRET}\n"), format!("{NEW}\n")] {
            for host in [a, b] {
                std::fs::write(host.data_dir().with_extension("secret"), &secrets)?;
            }
            // Each agent reads its file every two seconds.
            throughout(Duration::from_secs(6), "the pods reach each other", ping)?;
        }
        a.wait_connected(&[b])?;
        flow.finish_without_loss(501)?;
        ensure_none(unencrypted)?;
        let late = lab.host("late")?;
        late.launch(&AgentOptions::with_peers(&[a]).secret(SECRET).flag("--encrypt"))?;
        eventually("the old secret is refused with a reason", || {
            let connections = late.status(&["connections"])?.to_string();
            ensure!(connections.contains("secret") && !connections.contains("established"), "{connections}");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn unencrypted_packets_are_dropped_and_counted_if_encryption_is_required() {
    run_in_lab(|lab| {
        let pair = pair(lab, |options| options.secret(SECRET))?;
        let [a, b] = [&pair.hosts[0], &pair.hosts[1]];
        let stranger = lab.host("stranger")?;
        let forged = forge_packet(&pair)?;
        let send = |from: &Host| probe::send_udp(&*from.ns()?, (a.address(), 6784), &forged);
        let capture = || Capture::inbound(pair.one.ns(), INTERFACE, &format!("udp port {FORGED_PORT}"));
        // Without required encryption, the same packet from a peer arrives. So it is forged correctly.
        let allowed = capture()?;
        send(b)?;
        allowed.wait().context("an allowed unencrypted packet does not arrive")?;
        for host in [a, b] {
            host.stop_agent()?;
            let options = AgentOptions::founder(2, &others(&pair.hosts, host));
            host.launch(&options.secret(SECRET).flag("--encrypt"))?;
        }
        pair.wait_methods(["sleeve"; 2])?;
        pair.wait_reachable("the pods reach each other by sleeve")?;
        let (received, before) = (capture()?, a.drops("forged_vxlan")?);
        for from in [b, &stranger] {
            for _ in 0..10 {
                send(from)?;
            }
        }
        eventually("the drops are counted", || {
            let now = a.drops("forged_vxlan")?;
            ensure!(now >= before + 20, "{before} before, {now} now");
            Ok(())
        })?;
        ensure_none(received)
    });
}

/// The destination port of forged packets.
const FORGED_PORT: u16 = 9999;

/// Returns the VXLAN payload that the second node's kernel would send for a datagram to the first node's pod.
fn forge_packet(pair: &Pair) -> Result<Vec<u8>> {
    const NETWORK: u32 = 6784;
    let macs = (pair.hosts[0].ns()?.mac("weave-vx")?, pair.hosts[1].ns()?.mac("weave-vx")?);
    let from = SocketAddrV4::new(pair.other.address(), FORGED_PORT);
    let to = SocketAddrV4::new(pair.one.address(), FORGED_PORT);
    Ok(packet::vxlan(NETWORK, &packet::udp_frame(macs, from, to, b"forged")))
}
