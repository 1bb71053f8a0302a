use std::net::Ipv4Addr;

use weave_proto::{Cidr, PeerName};

use crate::net::desired::desired as state;
use crate::net::lab::*;
use crate::net::plan::plan_update;
use crate::net::{NodeNetwork, excerpt};
use crate::spec::{NodeSpec, PeerSpec};

/// More than the kernel's default limit of 1,024 neighbours, for which permanent ones do not count. All namespaces
/// share the machine's limit, so the test cannot set it.
const PEERS: u16 = 1500;

/// Returns a peer that exists only in the spec. It owns a /24 from 10.40.0.0 on.
fn peer(number: u16) -> PeerSpec {
    let [high, low] = number.to_be_bytes();
    PeerSpec {
        peer: PeerName::from_bits([0x7a, 0, 0, 1, high, low]),
        underlay: Some(Ipv4Addr::new(172, 16, high, low).into()),
        overlay: Ipv4Addr::new(10, 40 + high, low, 1).into(),
        ranges: [Cidr::new(Ipv4Addr::new(10, 40 + high, low, 0).into(), 24).unwrap()].into(),
        uses_tun: false,
        mtu: None,
    }
}

fn mesh(peers: u16) -> NodeSpec {
    NodeSpec { peers: (0..peers).map(peer).collect(), ..spec(1) }
}

/// Waits until the reconciler has handled all earlier notifications, by letting it repair a pod's port.
fn settle(host: &Host, node: &NodeNetwork) {
    host.run("bridge link set dev vethweone learning on");
    until(
        "the port is repaired",
        || host.run("bridge -d link show dev vethweone"),
        |seen| seen.contains("learning off"),
    );
    block_on(node.wait_applied()).unwrap();
}

#[test]
#[ignore = "needs root: make test"]
fn last_of_many_peers_is_reached_also_after_a_restart() {
    let _lab = lab();
    let Pair { one: (host, node, inside), two: _two } = pair();
    let mut desired = NodeSpec { pods: vec![port("vethweone", "10.33.0.2")], ..mesh(PEERS) };
    desired.peers.push(route_to(2));
    apply(&node, desired.clone());
    let count = |line: &str| host.run(line).lines().count();
    assert_eq!(count("ip neigh show dev weave-vx nud permanent"), desired.peers.len());
    assert_eq!(count("bridge fdb show dev weave-vx"), 2 * desired.peers.len());
    assert_eq!(count("ip route show dev weave-vx"), desired.peers.len());
    // This needs a new neighbour on the underlay, for which the limit counts.
    assert!(inside.ping("10.34.0.2"));

    drop(node);
    let monitor = Monitor::start(&host);
    apply(&host.node(), desired);
    let events = monitor.stop(&host);
    assert!(!events.contains("weave"), "{events}");
}

#[test]
#[ignore = "needs root: make test"]
fn changes_of_peers_and_pods_need_no_complete_pass() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = mesh(100);
    apply(&node, desired.clone());
    let _pod = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    let changes: [fn(&mut NodeSpec); 6] = [
        |spec| spec.peers.push(peer(100)),
        |spec| spec.peers[1].underlay = Some(ip("172.17.0.1")),
        |spec| spec.peers[2].mtu = Some(1300),
        |spec| spec.peers[3].ranges = std::mem::take(&mut spec.peers[4].ranges),
        |spec| spec.own_ranges.extend_from_slice(&std::mem::take(&mut spec.peers[5].ranges)),
        |spec| drop(spec.peers.remove(6)),
    ];
    for change in changes {
        let before = desired.clone();
        change(&mut desired);
        let [from, to] =
            excerpt::of_change(&before, &desired, &[]).unwrap().map(|spec| state(&spec).unwrap());
        let steps = plan_update(&from, &to).unwrap();
        assert!((1..=5).contains(&steps.len()), "{steps:?}");
        apply(&node, desired.clone());
    }
    desired.pods = vec![port("vethweone", "10.33.0.2"), port("vethwetwo", "10.33.0.3")];
    apply(&node, desired.clone());
    let _second = pod(&host, &node, &desired.pods[1]);
    host.run("ip link del vethwetwo");
    block_on(node.detach("vethwetwo".to_owned())).unwrap();
    desired.pods.pop();
    apply(&node, desired.clone());
    settle(&host, &node);
    assert_eq!(node.health().complete_passes, 1);

    // A new agent compares all objects, and finds nothing to change.
    drop(node);
    let before = host.snapshot();
    apply(&host.node(), desired);
    assert_same(&before, &host.snapshot());
}

#[test]
#[ignore = "needs root: make test"]
fn damage_just_before_a_change_of_peers_is_repaired() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    apply(&node, mesh(3));
    let damages = [
        ("ip route del 10.40.1.0/24", "ip route", "10.40.1.0/24"),
        ("bridge fdb del 7a:00:00:01:00:01 dev weave-vx", "bridge fdb", "7a:00:00:01:00:01"),
        ("ip neigh del 10.40.1.1 dev weave-vx", "ip neigh", "10.40.1.1 "),
        (
            "nft delete element inet weave peers4 { 172.16.0.1 }",
            "nft list set inet weave peers4",
            "172.16.0.1",
        ),
    ];
    for (peers, (damage, list, object)) in (4..).zip(damages) {
        host.run(damage);
        apply(&node, mesh(peers));
        assert!(host.run(list).contains(object), "{damage}");
    }
}

#[test]
#[ignore = "needs root: make test"]
fn problems_of_many_peers_are_counted() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = mesh(100);
    desired.peers.iter_mut().for_each(|peer| peer.underlay = None);
    try_apply(&node, desired).unwrap_err();
    assert_eq!(node.health().problems[32..], ["68 more problems"]);
}
