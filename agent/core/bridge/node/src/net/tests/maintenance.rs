//! Tests reset, the search for overlapping routes, and the choice of the MTU and the bridge's MAC address.

use weave_kernel::names::{BRIDGE_MAC, Mac};
use weave_proto::names::USUAL;

use crate::net::lab::*;
use crate::net::{mtu, overlap, own, reset};
use crate::spec::NodeSpec;

#[test]
#[ignore = "needs root: make test"]
fn reset_removes_everything() {
    let _lab = lab();
    let (host, _other) = two_hosts();
    let before = without_settings(&host.snapshot());
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = vec![route_to(2), route_to(3)];
    desired.peers[1].underlay = Some(ip("fd00::3"));
    apply(&node, desired);
    let inside = pod(&host, &node, &port("vethweone", "10.33.0.2"));
    // A running agent would restore everything.
    drop(node);
    until("the thread has ended", threads, |seen| !seen.contains("weave-net"));
    let report = host.inside(|| reset::reset(&USUAL)).unwrap();
    assert!(report.errors.is_empty(), "{:?}", report.errors);
    assert!(report.removed.iter().any(|removed| removed.contains("vethweone")), "{:?}", report.removed);
    assert_same(&before, &without_settings(&host.snapshot()));
    assert!(!inside.succeeds("ip link show eth0"));

    let again = host.inside(|| reset::reset(&USUAL)).unwrap();
    assert!(again.errors.is_empty() && again.removed.is_empty(), "{again:?}");
}

fn threads() -> String {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("comm")).ok()).collect()
}

/// Removes kernel settings, which a reset keeps.
fn without_settings(snapshot: &str) -> String {
    snapshot.lines().filter(|line| !line.contains("ip_forward")).collect::<Vec<_>>().join("\n")
}

#[test]
#[ignore = "needs root: make test"]
fn an_overlapping_route_is_named_with_its_device() {
    let _lab = lab();
    let (host, _other) = two_hosts();
    let find = || host.inside(|| overlap::find(&USUAL, cidr(UNIVERSE))).unwrap();
    assert_eq!(find(), None, "the default route does not count");
    for (route, name) in [
        ("10.40.0.0/16 dev up0", "10.40.0.0/16 on device up0"),
        ("10.0.0.0/8 via 192.168.77.2", "10.0.0.0/8 on device up0"),
        ("blackhole 10.47.255.255", "10.47.255.255/32"),
        ("10.33.0.0/24 dev up0 table 77", "10.33.0.0/24 on device up0 in table 77"),
    ] {
        host.run(&format!("ip route add {route}"));
        let found = find().unwrap().to_string();
        assert!(found.contains(name) && found.contains("--ipalloc-range"), "{found}");
        host.run(&format!("ip route del {route}"));
    }
    for harmless in ["10.48.0.0/16 dev up0", "0.0.0.0/1 via 192.168.77.2", "192.168.0.0/16 dev up0"] {
        host.run(&format!("ip route add {harmless}"));
        assert_eq!(find(), None, "{harmless}");
    }
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = vec![route_to(2)];
    apply(&node, desired);
    assert_eq!(find(), None, "our own routes");
    // An address inside the mesh's range on a foreign device brings its network's route.
    host.run("ip address add 10.44.0.1/24 dev up0");
    assert!(find().unwrap().to_string().contains("10.44.0.0/24 on device up0"));
}

#[test]
#[ignore = "needs root: make test"]
fn the_smallest_underlay_mtu_decides() {
    let _lab = lab();
    let (host, _other) = two_hosts();
    let underlay = |peers: Vec<&str>| {
        let peers: Vec<_> = peers.into_iter().map(ip).collect();
        host.inside(move || mtu::underlay(&USUAL, &peers)).unwrap()
    };
    let found = underlay(vec![]);
    assert_eq!((found.device.as_deref(), found.overlay_mtu), (Some("up0"), 1450));
    host.run("ip link set up0 mtu 9000");
    assert_eq!(underlay(vec!["192.168.77.2"]).overlay_mtu, 8950);
    host.run("ip link add narrow0 type veth peer name narrow1");
    host.run("ip link set narrow0 mtu 1280 up");
    host.run("ip link set narrow1 up");
    host.run("ip route add 172.31.0.0/16 dev narrow0");
    let found = underlay(vec!["192.168.77.2", "172.31.0.9", "::ffff:192.168.77.3"]);
    assert_eq!((found.device.as_deref(), found.overlay_mtu), (Some("narrow0"), 1230));
    host.run("ip -6 route add fd00::/64 dev narrow0");
    assert_eq!(underlay(vec!["fd00::5"]).overlay_mtu, 1210);
    host.run("ip route del default");
    let found = underlay(vec![]);
    assert_eq!((found.device, found.overlay_mtu), (None, 1450));
    assert_eq!(underlay(vec!["127.0.0.1"]).overlay_mtu, 1450);
}

#[test]
#[ignore = "needs root: make test"]
fn a_bridge_with_pods_keeps_its_mac_address() {
    let _lab = lab();
    let host = Host::new();
    let bridge_mac = || host.inside(|| own::bridge_mac(&USUAL).unwrap());
    let old = Mac(name(1).mac());
    let node = host.node();
    apply(&node, NodeSpec { bridge_mac: old, ..spec(1) });
    assert_eq!(bridge_mac(), BRIDGE_MAC, "no pod has the old address");
    let one = port("vethweone", "10.33.0.2");
    let inside = pod(&host, &node, &one);
    drop(node);
    assert_eq!(bridge_mac(), old);
    // The agent starts again as another peer, because its state was deleted.
    let node = host.node();
    apply(&node, NodeSpec { name: name(3), bridge_mac: bridge_mac(), pods: vec![one], ..spec(1) });
    assert!(inside.ping("10.33.0.1"));
    assert!(pod(&host, &node, &port("vethwetwo", "10.33.0.3")).ping("10.33.0.2"));
}

#[test]
#[ignore = "needs root: make test"]
fn older_connections_of_pods_to_agents_are_cut() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    apply(&node, spec(1));
    let one = port("vethweone", "10.33.0.2");
    let inside = pod(&host, &node, &one);
    drop(node);
    until("the thread has ended", threads, |seen| !seen.contains("weave-net"));
    // Another program's rules also cause connection tracking.
    host.shell("nft add table ip track; nft add chain ip track i '{ type filter hook input priority 0; }'");
    host.run("nft add rule ip track i ct state new accept");
    host.run("nft delete table inet weave");
    let agent = host.udp(6783);
    let client = inside.udp(0);
    client.assert_reaches(&agent, "10.33.0.1");
    let node = host.node();
    apply(&node, NodeSpec { pods: vec![one], ..spec(1) });
    client.send_request(&agent, "10.33.0.1");
    agent.assert_silent();
}
