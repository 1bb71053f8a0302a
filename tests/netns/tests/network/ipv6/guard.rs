//! Pods, peers and other hosts cannot send from IPv6 addresses that are not theirs.

use std::net::UdpSocket;

use weave_netns::cni::INTERFACE;
use weave_netns::lab::BRIDGE;
use weave_netns::ns::{Netns, format_mac};
use weave_netns::packet::{self, ArpOperation, BROADCAST, Station};
use weave_netns::raw_link::RawLink;

use super::node::{icmpv6_frame, router_advertisement};
use super::*;

/// The port of the tests' datagrams.
const TEST_PORT: u16 = 9999;

/// Gives the namespace an address, and sends a datagram from it.
fn send_from(namespace: &Netns, source: Ipv6Addr, to: IpAddr) -> Result<()> {
    namespace.ip(&format!("addr replace {source}/128 dev lo nodad"))?;
    namespace.enter(|| UdpSocket::bind((source, 0))?.send_to(b"test", (to, TEST_PORT)))??;
    Ok(())
}

/// Waits until the node has dropped packets for a reason.
pub(super) fn wait_drops(host: &Host, table: &str, reason: &str, packets: u32) -> Result<()> {
    eventually(&format!("{} counts {packets} as {reason}", host.name()), || {
        let counter = host.ns()?.run(&format!("nft list counter {table} weave {reason}"))?;
        ensure!(counter.contains(&format!("packets {packets} ")), "{counter}");
        Ok(())
    })
}

/// Sends a valid datagram, and checks that it is the only one that has arrived.
fn ensure_only_valid_arrives(capture: Capture, from: &Pod, to: IpAddr) -> Result<()> {
    probe::send_udp(from.ns(), (to, TEST_PORT), b"valid")?;
    capture.wait()?;
    let lines = capture.finish()?;
    // The length of the frame. tcpdump omits that of the payload if it knows a protocol for the random source port.
    ensure!(lines.len() == 1 && lines[0].contains("length 67:"), "{lines:#?}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn pod_sends_only_from_its_address_and_is_no_router() {
    run_in_lab(|lab| {
        let host = &mesh(lab, &["a"])?[0];
        let (node, pod, other) = (host.ns()?, host.pod("pod")?, host.pod("other")?);
        let (own, to) = (twin(pod.address()), other.ipv6_service()?.ip());
        let capture = Capture::inbound(other.ns(), INTERFACE, &format!("udp port {TEST_PORT}"))?;
        for source in ["fd00:6::a2f:fffe", "2001:db8::1"] {
            send_from(pod.ns(), source.parse()?, to)?;
        }
        wait_drops(host, "bridge", "forged_address", 2)?;
        ensure_only_valid_arrives(capture, &pod, to)?;

        let capture = Capture::inbound(&node, "weave", "icmp6")?;
        let link = RawLink::open(pod.ns(), INTERFACE)?;
        let (macs, gateway) = ((node.mac("weave")?, pod.mac()?), "fe80::1".parse::<Ipv6Addr>()?);
        let about = |kind: u8| [&[kind, 0, 0, 0, 0, 0, 0, 0][..], &gateway.octets()].concat();
        for message in [router_advertisement(), about(136), about(137)] {
            link.send(&icmpv6_frame(macs, own, gateway, &message))?;
        }
        // No policy knows these addresses of the node.
        for to in [gateway, "ff02::1".parse()?] {
            link.send(&icmpv6_frame(macs, own, to, &about(128)))?;
        }
        link.send(&icmpv6_frame(macs, twin(other.address()), gateway, &about(135)))?;
        // A container of Docker probes its gateway like this. That is no forged address.
        link.send(&icmpv6_frame(macs, "fe80::9".parse()?, gateway_twin(host)?, &about(135)))?;
        link.send(&icmpv6_frame(macs, own, gateway, &about(135)))?;
        capture.wait()?;
        let lines = capture.finish()?;
        ensure!(
            lines.len() == 1 && lines[0].contains(&format!("{own} > fe80::1: ICMP6, neighbor sol")),
            "{lines:#?}"
        );

        wait_drops(host, "bridge", "forged_address", 2)?;

        probe::send_udp(pod.ns(), (gateway_twin(host)?, 6783), b"test")?;
        wait_drops(host, "inet", "pod_to_agent", 1)?;
        probe::ping(pod.ns(), gateway_twin(host)?)?;
        host.weave(&["hide"])?;
        probe::send_udp(pod.ns(), (gateway_twin(host)?, TEST_PORT), b"test")?;
        wait_drops(host, "inet", "to_hidden_node", 1)
    });
}

/// Returns the IPv6 address of a node in the overlay.
fn gateway_twin(host: &Host) -> Result<Ipv6Addr> {
    Ok(twin(host.status(&[])?["node"]["address"].as_str().unwrap_or_default().parse()?))
}

fn peers_and_hosts_cannot_pose_as_pods(kind: PathKind) {
    run_in_lab(|lab| {
        let pair = Pair::with_flags(lab, kind, 1500, &[PREFIX])?;
        let (a, b, to) = (&pair.hosts[0], &pair.hosts[1], pair.other.ipv6_service()?.ip());
        let capture = Capture::inbound(pair.other.ns(), INTERFACE, &format!("udp port {TEST_PORT}"))?;
        let neighbour = b.pod("neighbour")?;
        send_from(&*a.ns()?, twin(neighbour.address()), to)?;
        // The last 32 bits are the peer's own, but the prefix is wrong. The peer would translate a tracked packet's source.
        a.ns()?.nft(&format!("table ip6 untracked {{ chain out {{ type filter hook output priority raw; udp dport {TEST_PORT} notrack; }}; }}"))?;
        send_from(&*a.ns()?, Ipv6Addr::from_bits(twin(pair.one.address()).to_bits() ^ 1 << 64), to)?;

        let mac = format_mac(b.ns()?.mac(UPLINK)?);
        lab.underlay().ip(&format!("neigh add fe80::b lladdr {mac} dev {BRIDGE}"))?;
        lab.underlay().ip(&format!("route add {RANGE} via fe80::b dev {BRIDGE}"))?;
        send_from(lab.underlay(), twin(pair.one.address()), to)?;
        // The data plane counts the packets of an encrypted path.
        wait_drops(b, "inet", "forged_source", if kind == PathKind::Fastdp { 3 } else { 1 })?;
        ensure_only_valid_arrives(capture, &pair.one, to)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn peers_and_hosts_cannot_pose_as_pods_with_fastdp() {
    peers_and_hosts_cannot_pose_as_pods(PathKind::Fastdp);
}

#[test]
#[ignore = "needs root: make test"]
fn peers_and_hosts_cannot_pose_as_pods_with_sleeve() {
    peers_and_hosts_cannot_pose_as_pods(PathKind::Sleeve);
}

#[test]
#[ignore = "needs root: make test"]
fn pod_sends_errors_only_about_packets_to_itself() {
    run_in_lab(|lab| {
        let host = &lab.mesh_with(&["a"], |options| options.flags(&[PREFIX, "--multicast"]))?[0];
        let (pod, other) = (host.pod("pod")?, host.pod("other")?);
        let (own, to, third) = (twin(pod.address()), twin(other.address()), gateway_twin(host)?);
        let (link, macs) = (RawLink::open(pod.ns(), INTERFACE)?, (host.ns()?.mac("weave")?, pod.mac()?));
        // "Packet too big" with the MTU 1280, about an echo reply.
        let too_big = |about: Ipv6Addr| {
            let quoted = icmpv6_frame(macs, to, about, &[129, 0, 0, 0, 0, 1, 0, 1]);
            [&[2, 0, 0, 0, 0, 0, 5, 0], &quoted[14..]].concat()
        };
        let forged = icmpv6_frame(macs, own, to, &too_big(third));
        // Returns the packet with these extension headers, and this part of its payload.
        let extended = |first: u8, headers: &[u8], part: &[u8]| {
            let mut frame = [&forged[..54], headers, part].concat();
            (frame[19], frame[20]) = (u8::try_from(frame.len() - 54).unwrap_or(0), first);
            frame
        };
        let (message, options) = (&forged[54..], [58, 0, 1, 4, 0, 0, 0, 0]);
        let frames = [
            forged.clone(),
            icmpv6_frame(macs, own, to, &too_big(Ipv6Addr::from_bits(own.to_bits() ^ 1 << 64))),
            extended(60, &options, message),
            // Two fragments, which count as one packet.
            extended(44, &[58, 0, 0, 1, 0, 0, 0, 1], &message[..8]),
            extended(44, &[58, 0, 0, 8, 0, 0, 0, 1], &message[8..]),
            // An error without a quote.
            extended(58, &[], &message[..8]),
        ];
        frames.iter().try_for_each(|frame| link.send(frame))?;
        wait_drops(host, "inet", "forged_icmp", 5)?;
        link.send(&icmpv6_frame(
            ([0x33, 0x33, 0, 0, 0, 1], macs.1),
            own,
            "ff02::1".parse()?,
            &too_big(third),
        ))?;
        link.send(&icmpv6_frame(macs, own, to, &too_big(own)))?;
        let route = |to| other.ns().ip(&format!("route get {to}"));
        until("a true error lowers the MTU", || route(own), |route| route.contains("mtu 1280"))?;
        ensure!(!route(third)?.contains("mtu 1280"), "a forged error has arrived");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn status_names_pods_that_announce_a_virtual_address() {
    run_in_lab(|lab| {
        let host = &mesh(lab, &["a"])?[0];
        let (one, two, quiet) = (host.pod("one")?, host.pod("two")?, host.pod("quiet")?);
        let (virtual4, all) = (Ipv4Addr::new(10, 47, 250, 9), "ff02::1".parse()?);
        let arp = |pod: &Pod, ip| {
            let sender = Station { mac: pod.mac()?, ip };
            RawLink::open(pod.ns(), INTERFACE)?.send(&packet::arp(
                ArpOperation::REQUEST,
                sender,
                sender,
                BROADCAST,
            ))
        };
        let advertise = |pod: &Pod, ip: Ipv6Addr| {
            let message = [&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &ip.octets()].concat();
            let frame = icmpv6_frame(([0x33, 0x33, 0, 0, 0, 1], pod.mac()?), ip, all, &message);
            RawLink::open(pod.ns(), INTERFACE)?.send(&frame)
        };
        for ip in [quiet.address(), Ipv4Addr::UNSPECIFIED, Ipv4Addr::new(169, 254, 0, 9)] {
            arp(&quiet, ip)?;
        }
        advertise(&quiet, twin(quiet.address()))?;
        advertise(&quiet, "fe80::9".parse()?)?;
        arp(&one, virtual4)?;
        advertise(&two, twin(virtual4))?;
        eventually("the status names both", || {
            let problems = host.status(&[])?["problems"].to_string();
            let is_named =
                |pod: &Pod, ip: IpAddr| problems.contains(&format!("at {} announced {ip}", pod.address()));
            ensure!(is_named(&one, virtual4.into()) && is_named(&two, twin(virtual4).into()), "{problems}");
            ensure!(problems.matches(" at ").count() == 2, "{problems}");
            Ok(())
        })
    });
}
