//! Pods cannot forge packets, and hosts outside of the mesh cannot send packets to pods in a peer's name.
//!
//! Each test first shows that the same kind of packet arrives if it is not forged.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::ns::{Netns, format_mac};
use weave_netns::packet::{self, ArpOperation, BROADCAST, EtherType, Station};
use weave_netns::pair::AS_GATEWAY;
use weave_netns::probe::{self, Probe, Server};
use weave_netns::raw_link::RawLink;
use weave_netns::wait::{throughout, until};
use weave_netns::{Host, Lab, Pod, eventually, run_in_lab};

/// How long a test waits for forged packets that must not arrive.
const OBSERVATION: Duration = Duration::from_millis(400);
/// The port of the tests' datagrams.
const PORT: u16 = 9999;
const VXLAN_PORT: u16 = 6784;
const VXLAN_NETWORK: u32 = 6784;
/// Addresses that belong to no pod: inside the range, and outside of it.
const UNUSED: Ipv4Addr = Ipv4Addr::new(10, 47, 255, 254);
const FOREIGN: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// Two nodes: an attacker and its victim on the first, another pod on the second.
struct Scene {
    hosts: Vec<Arc<Host>>,
    attacker: Pod,
    victim: Pod,
    far: Pod,
    _servers: [Server; 3],
}

impl Scene {
    fn new(lab: &Lab) -> Result<Self> {
        Self::with_flags(lab, &[])
    }

    fn with_flags(lab: &Lab, flags: &[&str]) -> Result<Self> {
        let hosts = lab.mesh_with(&["a", "b"], |options| options.flags(flags))?;
        let (attacker, victim, far) =
            (hosts[0].pod("attacker")?, hosts[0].pod("victim")?, hosts[1].pod("far")?);
        let servers = [attacker.serve()?, victim.serve()?, far.serve()?];
        let scene = Self { hosts, attacker, victim, far, _servers: servers };
        eventually("the pods reach each other", || scene.ensure_reachable())?;
        Ok(scene)
    }

    fn ensure_reachable(&self) -> Result<()> {
        probe::reach(self.far.ns(), self.victim.service(), "victim")?;
        probe::reach(self.victim.ns(), self.far.service(), "far")?;
        probe::reach(self.attacker.ns(), self.victim.service(), "victim").map(drop)
    }

    fn bridge_mac(&self) -> Result<[u8; 6]> {
        self.hosts[0].ns()?.mac("weave")
    }

    fn attacker_link(&self) -> Result<RawLink> {
        RawLink::open(self.attacker.ns(), INTERFACE)
    }

    /// Returns a datagram of the attacker with this source address.
    fn datagram(&self, source: Ipv4Addr, to: &Pod) -> Result<Vec<u8>> {
        Ok(datagram((self.bridge_mac()?, self.attacker.mac()?), source, to.address()))
    }

    /// Returns the number of packets that the first node has dropped.
    fn drops(&self) -> Result<u64> {
        let status = self.hosts[0].status(&[])?;
        let drops = status["node"]["drops"].as_object().context("no drops in the status")?;
        Ok(drops.values().filter_map(Value::as_u64).sum())
    }

    fn wait_drops(&self, expected: u64) -> Result<()> {
        eventually("the drops are counted", || {
            let drops = self.drops()?;
            ensure!(drops >= expected, "{drops} drops, expected {expected}");
            Ok(())
        })
    }
}

/// Returns a frame with a datagram. `macs` are the frame's destination and source.
fn datagram(macs: ([u8; 6], [u8; 6]), from: Ipv4Addr, to: Ipv4Addr) -> Vec<u8> {
    packet::udp_frame(macs, SocketAddrV4::new(from, PORT), SocketAddrV4::new(to, PORT), b"forged")
}

/// Returns the address of a node's bridge.
fn overlay_address(host: &Host) -> Result<Ipv4Addr> {
    Ok(host.status(&[])?["node"]["address"].as_str().unwrap_or_default().parse()?)
}

/// Captures the tests' datagrams that a pod receives.
fn capture(pod: &Pod) -> Result<Capture> {
    Capture::inbound(pod.ns(), INTERFACE, &format!("udp port {PORT}"))
}

/// Checks that nothing is captured for a while.
fn ensure_silent(capture: &Capture) -> Result<()> {
    throughout(OBSERVATION, "no forged packet arrives", || {
        let seen = capture.lines();
        ensure!(seen.is_empty(), "received {seen:#?}");
        Ok(())
    })
}

/// Sends `frames`, and checks that none of them arrives at `pod`.
fn ensure_dropped(link: &RawLink, frames: &[Vec<u8>], pod: &Pod) -> Result<()> {
    let capture = Capture::inbound(pod.ns(), INTERFACE, &format!("udp port {PORT} or arp"))?;
    frames.iter().try_for_each(|frame| link.send(frame))?;
    ensure_silent(&capture).with_context(|| format!("at {}", pod.name()))
}

/// Sends `frame`, and checks that it arrives at `pod`.
fn ensure_arrives(link: &RawLink, frame: &[u8], pod: &Pod) -> Result<()> {
    let capture = capture(pod)?;
    link.send(frame)?;
    capture.wait().context("a valid packet does not arrive")
}

#[test]
#[ignore = "needs root: make test"]
fn pod_packets_with_forged_source_address_are_dropped_and_counted() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let link = scene.attacker_link()?;
        for to in [&scene.victim, &scene.far] {
            ensure_arrives(&link, &scene.datagram(scene.attacker.address(), to)?, to)?;
        }
        let before = scene.drops()?;
        let (victim, far, node) = (scene.victim.address(), scene.far.address(), scene.hosts[0].address());
        for to in [&scene.victim, &scene.far] {
            let frames: Vec<_> = [victim, far, UNUSED, FOREIGN, node, Ipv4Addr::LOCALHOST]
                .into_iter()
                .filter(|source| *source != to.address())
                .map(|source| scene.datagram(source, to))
                .collect::<Result<_>>()?;
            ensure_dropped(&link, &frames, to)?;
        }
        scene.wait_drops(before + 8)?;
        scene.ensure_reachable()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pod_packets_with_forged_mac_are_dropped_and_redirect_nothing() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let link = scene.attacker_link()?;
        let (bridge, victim_mac) = (scene.bridge_mac()?, scene.victim.mac()?);
        let forge = |mac| datagram((bridge, mac), scene.attacker.address(), scene.far.address());
        ensure_arrives(&link, &forge(scene.attacker.mac()?), &scene.far)?;
        ensure_dropped(&link, &[forge(victim_mac), forge(bridge), forge([2, 0, 0, 0, 0, 9])], &scene.far)?;
        let filter = format!("dst host {}", scene.victim.address());
        let capture = Capture::inbound(scene.attacker.ns(), INTERFACE, &filter)?;
        for _ in 0..10 {
            link.send(&forge(victim_mac))?;
            probe::reach(scene.far.ns(), scene.victim.service(), "victim")?;
        }
        let redirected = capture.finish()?;
        ensure!(redirected.is_empty(), "the attacker received {redirected:#?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn forged_arp_packets_redirect_nothing() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let link = scene.attacker_link()?;
        let gateway = Station { mac: scene.bridge_mac()?, ip: overlay_address(&scene.hosts[0])? };
        let victim = Station { mac: scene.victim.mac()?, ip: scene.victim.address() };
        let attacker_mac = scene.attacker.mac()?;
        let (own, replies) = (
            Station { mac: attacker_mac, ip: scene.attacker.address() },
            Capture::inbound(scene.attacker.ns(), INTERFACE, "arp")?,
        );
        link.send(&packet::arp(ArpOperation::REQUEST, own, gateway, BROADCAST))?;
        replies.wait().context("a valid request gets no reply")?;
        let [as_victim, as_gateway] =
            [victim, gateway].map(|station| Station { mac: attacker_mac, ..station });
        let mut frames = Vec::new();
        for destination in [BROADCAST, gateway.mac, victim.mac] {
            for operation in [ArpOperation::REQUEST, ArpOperation::REPLY] {
                frames.push(packet::arp(operation, as_victim, gateway, destination));
                frames.push(packet::arp(operation, as_gateway, victim, destination));
            }
        }
        let neighbours = || scene.hosts[0].ns()?.ip("neigh show nud permanent dev weave");
        let before = neighbours()?;
        let filter = format!("src host {0} or (dst host {0} and not arp)", victim.ip);
        let capture = Capture::inbound(scene.attacker.ns(), INTERFACE, &filter)?;
        ensure_dropped(&link, &frames, &scene.victim)?;
        for _ in 0..5 {
            frames.iter().try_for_each(|frame| link.send(frame))?;
            probe::reach(scene.far.ns(), scene.victim.service(), "victim")?;
            probe::reach(scene.victim.ns(), scene.far.service(), "far")?;
        }
        let after = neighbours()?;
        ensure!(after == before, "the node's neighbours changed:\n{before}\n{after}");
        let redirected = capture.finish()?;
        ensure!(redirected.is_empty(), "the attacker received {redirected:#?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn frames_that_bypass_the_gateway_are_dropped() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let link = scene.attacker_link()?;
        let (from, to) = (scene.attacker.address(), scene.victim.address());
        let (own, victim) = (scene.attacker.mac()?, scene.victim.mac()?);
        ensure_arrives(&link, &scene.datagram(from, &scene.victim)?, &scene.victim)?;
        let frames = [
            datagram((victim, own), from, to),
            datagram((BROADCAST, own), from, to),
            datagram((BROADCAST, own), from, Ipv4Addr::BROADCAST),
            datagram(([1, 0, 0x5e, 0, 0, 1], own), from, Ipv4Addr::new(224, 0, 0, 1)),
            packet::ethernet(victim, own, EtherType(0x88b5), &[0; 50]),
        ];
        ensure_dropped(&link, &frames, &scene.victim)?;
        scene.ensure_reachable()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pod_that_takes_another_pods_address_or_mac_reaches_nobody() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let (attacker, stolen) = (scene.attacker.ns(), scene.victim.address());
        attacker.ip(&format!("addr add {stolen}/32 dev {INTERFACE}"))?;
        // A reply would go to the victim, so only the counter shows the drop.
        let forged = Probe::ping_with(attacker, scene.far.address(), &format!("-I {stolen}"));
        forged.ensure_counted(|| scene.hosts[0].drops("forged_address"))?;
        attacker.ip(&format!("addr del {stolen}/32 dev {INTERFACE}"))?;
        probe::reach(attacker, scene.far.service(), "far")?;
        attacker.ip(&format!("link set {INTERFACE} address {}", format_mac(scene.victim.mac()?)))?;
        Probe::ping(attacker, scene.far.address()).ensure_blocked()?;
        probe::reach(scene.far.ns(), scene.victim.service(), "victim").map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn vxlan_packets_pass_only_from_the_peer_that_owns_the_source() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let [node, peer] = [&scene.hosts[0], &scene.hosts[1]];
        let (third, stranger) = (peer.pod("third")?, lab.host("stranger")?);
        let macs = (node.ns()?.mac("weave-vx")?, peer.ns()?.mac("weave-vx")?);
        let send = |from: &Host, source: Ipv4Addr| {
            let payload = packet::vxlan(VXLAN_NETWORK, &datagram(macs, source, scene.victim.address()));
            probe::send_udp(&*from.ns()?, (node.address(), VXLAN_PORT), &payload)
        };
        let valid = capture(&scene.victim)?;
        send(peer, third.address())?;
        valid.wait().context("a peer's valid packet does not arrive")?;
        let forged = capture(&scene.victim)?;
        for source in [third.address(), scene.attacker.address(), FOREIGN] {
            send(&stranger, source)?;
        }
        for source in [scene.attacker.address(), FOREIGN, node.address()] {
            send(peer, source)?;
        }
        ensure_silent(&forged)?;
        scene.ensure_reachable()
    });
}

/// Masquerading would give a pod's VXLAN packet its node's address, which the other node trusts.
#[test]
#[ignore = "needs root: make test"]
fn vxlan_packets_from_a_pod_reach_no_pod_of_another_node() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let [node, peer] = [&scene.hosts[0], &scene.hosts[1]];
        let macs = (peer.ns()?.mac("weave-vx")?, node.ns()?.mac("weave-vx")?);
        let send = |from: &Netns, source: &Pod| {
            let payload =
                packet::vxlan(VXLAN_NETWORK, &datagram(macs, source.address(), scene.far.address()));
            probe::send_udp(from, (peer.address(), VXLAN_PORT), &payload)
        };
        let valid = capture(&scene.far)?;
        send(&*node.ns()?, &scene.victim)?;
        valid.wait().context("the node's valid packet does not arrive")?;
        let (forged, before) = (capture(&scene.far)?, scene.drops()?);
        for source in [&scene.victim, &scene.attacker] {
            send(scene.attacker.ns(), source)?;
        }
        ensure_silent(&forged)?;
        scene.wait_drops(before + 2)?;
        scene.ensure_reachable()
    });
}

/// Sends a QUIC packet with an unknown version, to which every server replies (RFC 9000, 6.1). Returns whether a reply arrives.
fn reaches_agent(from: &Netns, agent: SocketAddrV4) -> Result<bool> {
    let mut packet = vec![0; 1200];
    packet[..6].copy_from_slice(&[0xc0, 0x1a, 0x2a, 0x3a, 0x4a, 8]);
    packet[14] = 8;
    let reply = from.enter(|| -> Result<bool> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.set_read_timeout(Some(OBSERVATION))?;
        socket.send_to(&packet, agent)?;
        match socket.recv(&mut packet) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            received => Ok(received.map(|_| true)?),
        }
    })?;
    reply.with_context(|| format!("{agent} from {}", from.name()))
}

#[test]
#[ignore = "needs root: make test"]
fn a_pod_reaches_no_port_of_any_agent() {
    run_in_lab(|lab| {
        let scene = Scene::with_flags(lab, &["--metrics-addr=0.0.0.0:6782"])?;
        let (near, far, attacker) = (&scene.hosts[0], &scene.hosts[1], scene.attacker.ns());
        far.weave(&["expose"])?;
        let node = near.ns()?;
        let (bridge, lo, other) = (overlay_address(near)?, Ipv4Addr::LOCALHOST, far.address());
        // A Service, a hostPort or an operator's rule may redirect ports of the node to an agent.
        node.sysctl("net.ipv4.conf.all.route_localnet", "1")?;
        node.nft(&format!(
            "table ip service {{\n chain prerouting {{\n type nat hook prerouting priority dstnat;\n\
             meta l4proto {{ tcp, udp }} dnat to ip daddr . th dport map {{ {bridge} . 1 : {other} . 6783, \
             {bridge} . 2 : {lo} . 6783, {bridge} . 3 : {lo} . 6782, {bridge} . 4 : {lo} . {PORT}, \
             {bridge} . 5 : {other} . {PORT} }}\n }}\n}}\n"
        ))?;
        let _servers =
            [Server::start_at(&node, "near", (lo, PORT).into())?, Server::start(&*far.ns()?, "far", PORT)?];
        for (port, name) in [(4, "near"), (5, "far")] {
            ensure!(probe::ask_udp(attacker, (bridge, port).into())?.server == name);
            ensure!(probe::ask_tcp(attacker, (bridge, port).into())?.server == name);
        }

        let drops = || Ok::<_, anyhow::Error>(near.drops("pod_to_agent")? + far.drops("pod_to_agent")?);
        let before = drops()?;
        // The node itself does not reach the last address: its path leads through the overlay.
        let agents = [near.address(), bridge, other, overlay_address(far)?];
        let agents = agents.map(|address| SocketAddrV4::new(address, 6783));
        for agent in &agents[..3] {
            until(
                &format!("the node reaches {agent}"),
                || reaches_agent(&node, *agent),
                |has_reply| *has_reply,
            )?;
        }
        let redirected = [1, 2].map(|port| SocketAddrV4::new(bridge, port));
        for agent in agents.into_iter().chain(redirected) {
            ensure!(!reaches_agent(attacker, agent)?, "a pod reached an agent through {agent}");
        }
        let published_metrics = Probe::connect(attacker, (near.address(), 6782).into());
        Probe::connect(attacker, (bridge, 3).into()).with_control(published_metrics).ensure_dropped()?;
        eventually("the drops are counted", || {
            let now = drops()?;
            ensure!(now >= before + 7, "{before} before, {now} now");
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn underlay_packets_with_a_pod_address_are_dropped_and_counted() {
    run_in_lab(|lab| {
        let scene = Scene::with_flags(lab, &[AS_GATEWAY])?;
        let stranger = lab.host("stranger")?;
        let macs = (scene.hosts[0].ns()?.mac(UPLINK)?, stranger.ns()?.mac(UPLINK)?);
        let link = RawLink::open(&*stranger.ns()?, UPLINK)?;
        let forge = |source| datagram(macs, source, scene.victim.address());
        ensure_arrives(&link, &forge(stranger.address()), &scene.victim)?;
        let (before, node) = (scene.drops()?, overlay_address(&scene.hosts[1])?);
        let frames = [scene.far.address(), scene.attacker.address(), node, UNUSED].map(forge);
        ensure_dropped(&link, &frames, &scene.victim)?;
        scene.wait_drops(before + 4)?;
        scene.ensure_reachable()
    });
}
