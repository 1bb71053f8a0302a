use std::collections::BTreeMap;

use weave_kernel::names::{PROBE_ETHERTYPE, VXLAN};
use weave_kernel::sys;
use weave_lab::wait::deadline;
use weave_proto::local::status::PeerTraffic;

use crate::net::lab::*;
use crate::spec::{KeptClients, PeerSpec};

#[test]
#[ignore = "needs root: make test"]
fn pods_and_nodes_of_two_hosts_reach_each_other() {
    let _lab = lab();
    let pair = pair();
    // The sums count from the first call.
    block_on(pair.one.1.vxlan_traffic()).unwrap();
    for netfilter in [false, true] {
        bridge_netfilter(&pair.one.0, netfilter);
        bridge_netfilter(&pair.two.0, netfilter);
        assert!(pair.one.2.ping("10.34.0.2"), "pod to pod, bridge-nf-call-iptables {netfilter}");
        assert!(pair.two.2.ping("10.33.0.2"), "pod to pod, back");
        assert!(pair.one.2.ping("10.34.0.1"), "pod to the other node");
        assert!(pair.one.0.ping("10.34.0.2"), "node to the other's pod");
        assert!(pair.one.0.ping("10.33.0.2"), "node to its own pod");
        assert!(pair.one.2.ping("10.33.0.1"), "pod to its own node");
        assert!(pair.one.2.ping("192.168.77.2"), "pod to the outside, masqueraded");
    }
    // Pods send IPv6 router solicitations, which the guard drops. Nothing else was dropped.
    let mut counters = block_on(pair.one.1.counters()).unwrap();
    counters.remove(&crate::firewall::DropReason::PodIpv6);
    assert!(counters.values().all(|count| count.packets == 0), "{counters:?}");
    // Each round has four packets from the other node, with 84 bytes each.
    let received = block_on(pair.one.1.vxlan_traffic()).unwrap();
    let expected =
        PeerTraffic { received_packets: 2 * 4, received_bytes: 2 * 4 * 84, drops: BTreeMap::new() };
    assert_eq!(received, BTreeMap::from([(route_to(2).peer, expected)]));
}

#[test]
#[ignore = "needs root: make test"]
fn pods_of_one_host_reach_each_other_without_redirects() {
    let _lab = lab();
    let pair = pair();
    let second = pod(&pair.one.0, &pair.one.1, &port("vethwetwo", "10.33.0.3"));
    for netfilter in [false, true] {
        bridge_netfilter(&pair.one.0, netfilter);
        let output = second.run(&format!("ping -c 3 -i 0.2 -w {} 10.33.0.2", deadline().as_secs()));
        let has_all_replies = (1..=3).all(|number| output.contains(&format!("icmp_seq={number} ttl")));
        assert!(has_all_replies && !output.contains("Redirect"), "{output}");
    }
    assert!(!second.run("ip route show cache").contains("redirect"));
}

#[test]
#[ignore = "needs root: make test"]
fn pods_keep_their_connections_while_the_agent_restarts() {
    let _lab = lab();
    let Pair { one: (host, node, inside), two: (other, other_node, _other_inside) } = pair();
    drop(node);
    drop(other_node);
    assert!(inside.ping("10.34.0.2"));
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = vec![route_to(2)];
    desired.pods = vec![port("vethweone", "10.33.0.2")];
    apply(&node, desired);
    assert!(inside.ping("10.34.0.2"));
    drop(other);
}

#[test]
#[ignore = "needs root: make test"]
fn without_route_or_vxlan_device_no_packet_leaves_by_the_uplink() {
    let _lab = lab();
    let Pair { one: (host, node, inside), two: (other, _other_node, _other_inside) } = pair();
    assert!(inside.ping("10.34.0.2") && host.ping("10.34.0.2"));
    // Without the agent nothing is repaired.
    drop(node);
    let capture = Capture::start(&other, "up0", "net 10.32.0.0/12");
    for broken in [
        "ip route del 10.34.0.0/16",
        "ip link del weave-vx",
        "ip route flush proto 87",
        "ip route add 10.34.0.0/16 via 192.168.77.2",
    ] {
        host.run(broken);
        assert_ne!(inside.try_ping("10.34.0.2"), Ping::Reply, "after {broken}");
        assert_ne!(host.try_ping("10.34.0.2"), Ping::Reply, "from the node, after {broken}");
    }
    assert_eq!(capture.stop(&host, "192.168.77.2"), "", "packets of the overlay on the uplink");
    let dropped = host.run("nft list counter inet weave around_overlay");
    assert!(!dropped.contains("packets 0"), "{dropped}");
}

#[test]
#[ignore = "needs root: make test"]
fn packets_from_outside_enter_the_overlay_with_the_nodes_address() {
    let _lab = lab();
    let Pair { one: (host, _node, _inside), two: (_other, _other_node, other_inside) } = pair();
    let seen = Capture::start(&other_inside, "eth0", "icmp");
    // A client outside the overlay sends to a pod of the second host through the first.
    host.run("ip link add out0 type veth peer name out1");
    host.run("ip address add 172.30.0.1/24 dev out0");
    host.run("ip link set out0 up");
    host.run("ip link set out1 up");
    assert!(host.ping("-I 172.30.0.1 10.34.0.2"));
    let seen = seen.stop(&host, "10.34.0.2");
    assert!(seen.contains("10.33.0.1 > 10.34.0.2"), "{seen}");
    assert!(!seen.contains("172.30.0.1"), "{seen}");
}

#[test]
#[ignore = "needs root: make test"]
fn clients_keep_their_address_towards_local_pods_if_configured() {
    let _lab = lab();
    for (kept, source) in [
        (KeptClients::All, "172.30.0.1"),
        (KeptClients::OfPublishedPorts, "10.33.0.1"),
        (KeptClients::Nobody, "10.33.0.1"),
    ] {
        let host = Host::new();
        let node = host.node();
        let mut desired = spec(1);
        desired.options.kept_clients = kept;
        apply(&node, desired);
        let inside = pod(&host, &node, &port("vethweone", "10.33.0.2"));
        let seen = Capture::start(&inside, "eth0", "icmp");
        host.run("ip address add 172.30.0.1/32 dev lo");
        assert!(host.ping("-I 172.30.0.1 10.33.0.2"));
        let seen = seen.stop(&host, "10.33.0.2");
        assert!(seen.contains(&format!("{source} > 10.33.0.2")), "{seen}");
    }
}

#[test]
#[ignore = "needs root: make test"]
fn forged_vxlan_packets_are_dropped_and_counted() {
    let _lab = lab();
    let Pair { one: (host, node, inside), two: (other, other_node, other_inside) } = pair();
    // The other host uses a range that the first does not accept from it.
    let moved = port("vethwetwo", "10.40.0.9");
    let mut desired = spec(2);
    desired.own_ranges.push(cidr("10.40.0.0/16"));
    desired.peers = vec![route_to(1)];
    apply(&other_node, desired);
    let second = pod(&other, &other_node, &moved);
    assert_eq!(second.try_ping("10.33.0.2"), Ping::Silence);
    let counters = block_on(node.counters()).unwrap();
    assert_eq!(counters[&crate::firewall::DropReason::ForgedSource].packets, 1);

    // The first host no longer accepts VXLAN packets from the peer's address.
    let mut desired = spec(1);
    desired.peers = vec![PeerSpec { underlay: Some(ip("192.168.77.9")), ..route_to(2) }];
    apply(&node, desired);
    assert_eq!(other_inside.try_ping("10.33.0.2"), Ping::Silence);
    let counters = block_on(node.counters()).unwrap();
    assert_eq!(counters[&crate::firewall::DropReason::ForgedVxlan].packets, 1);

    // Probes of a new peer are dropped as well, but not counted as forged.
    let before = received(&host);
    other.inside(|| send_probe(1));
    until("the probe arrives", || received(&host), |seen| *seen > before);
    let counters = block_on(node.counters()).unwrap();
    assert_eq!(counters[&crate::firewall::DropReason::ForgedVxlan].packets, 1);
    drop(inside);
    drop(host);
}

/// Returns the number of packets that the underlay device has received.
fn received(host: &Host) -> u64 {
    host.link("up0")["stats64"]["rx"]["packets"].as_u64().unwrap()
}

/// Sends a VXLAN probe to another node.
fn send_probe(to: u8) {
    let mut frame = vec![0; 60];
    frame[..6].copy_from_slice(&name(to).mac());
    frame[12..14].copy_from_slice(&PROBE_ETHERTYPE.to_be_bytes());
    block_on(async {
        let socket = sys::packet_socket(sys::device_index(VXLAN).unwrap(), PROBE_ETHERTYPE).unwrap();
        rustix::net::send(socket.get_ref(), &frame, rustix::net::SendFlags::empty()).unwrap();
    });
}

#[test]
#[ignore = "needs root: make test"]
fn vxlan_packets_are_accepted_only_from_announced_addresses() {
    let _lab = lab();
    let Pair { one: (_host, node, inside), two: (other, _other_node, _other_inside) } = pair();
    other.run("ip address add 192.168.77.9/24 dev up0");
    let mut desired = spec(1);
    desired.pods = vec![port("vethweone", "10.33.0.2")];
    desired.peers = vec![PeerSpec { underlay: Some(ip("192.168.77.9")), ..route_to(2) }];
    // An address of the overlay is never accepted.
    desired.vxlan_from = vec![ip("192.168.77.3"), ip("10.33.0.2")];
    apply(&node, desired.clone());
    assert_eq!(inside.try_ping("10.34.0.2"), Ping::Silence, "the reply comes from an unknown address");
    desired.vxlan_from = vec![ip("192.168.77.2")];
    apply(&node, desired);
    assert!(inside.ping("10.34.0.2"));
}

#[test]
#[ignore = "needs root: make test"]
fn packets_of_the_overlays_mtu_are_not_fragmented() {
    let _lab = lab();
    let pair = pair();
    let fragments = Capture::start(&pair.two.0, "up0", "ip[6:2] & 0x3fff != 0");
    assert!(pair.one.2.ping("-M do -s 1422 10.34.0.2"));
    assert_eq!(pair.one.2.try_ping("-M do -s 1423 10.34.0.2"), Ping::Refused);
    assert_eq!(fragments.stop(&pair.one.0, "192.168.77.2"), "");
}
