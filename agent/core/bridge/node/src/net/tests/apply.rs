use crate::net::lab::*;

#[test]
#[ignore = "needs root: make test"]
fn an_empty_host_gets_the_complete_network() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    desired.peers.push(route_to(2));
    apply(&node, desired);

    let links = host.json("ip -j -d link show");
    let link =
        |name: &str| links.as_array().unwrap().iter().find(|link| link["ifname"] == name).unwrap().clone();
    let (bridge, vxlan) = (link("weave"), link("weave-vx"));
    assert_eq!(bridge["address"], "02:77:65:61:76:65");
    assert_eq!(bridge["mtu"], 1450);
    assert_eq!(bridge["linkinfo"]["info_data"]["stp_state"], 0);
    assert_eq!(bridge["linkinfo"]["info_data"]["mcast_snooping"], 0);
    assert_eq!(vxlan["address"], "7a:00:00:00:00:01");
    assert_eq!(vxlan["linkinfo"]["info_data"]["id"], 6784);
    assert_eq!(vxlan["linkinfo"]["info_data"]["port"], 6784);
    assert_eq!(vxlan["linkinfo"]["info_data"]["learning"], false);
    assert!(vxlan["flags"].as_array().unwrap().iter().any(|flag| flag == "UP"));

    let routes = host.run("ip route show proto 87");
    let routes: Vec<&str> = routes.lines().map(str::trim_end).collect();
    assert_eq!(
        routes,
        [
            "unreachable 10.32.0.0/12 metric 4278198272",
            "10.33.0.0/16  encap bpf out weave_gate_1 dev weave scope link src 10.33.0.1 metric 1 linkdown",
            "10.34.0.0/16  encap bpf out weave_gate_1 via 10.34.0.1 dev weave-vx src 10.33.0.1 metric 1 onlink",
            "169.254.67.82 dev weave scope link metric 6784 linkdown",
        ]
    );
    for device in ["weave", "weave-vx"] {
        assert!(
            host.run(&format!("ip -o address show dev {device}"))
                .contains("10.33.0.1/32 scope global noprefixroute")
        );
        let asked = host.shell(&format!("cd /proc/sys/net/ipv4/conf; cat all/rp_filter {device}/rp_filter"));
        assert!(["0\n0", "1\n2", "2\n2"].contains(&asked.trim()), "{asked}");
        assert_eq!(host.run(&format!("cat /proc/sys/net/ipv6/conf/{device}/disable_ipv6")).trim(), "1");
    }
    assert_eq!(host.run("cat /proc/sys/net/ipv4/ip_forward").trim(), "1");
    assert!(host.run("ip neigh show dev weave-vx").contains("10.34.0.1 lladdr 7a:00:00:00:00:02 PERMANENT"));
    assert!(
        host.run("bridge fdb show dev weave-vx")
            .contains("7a:00:00:00:00:02 dst 192.168.77.2 self permanent")
    );
    let tables = host.json("nft -j list tables");
    let tables: Vec<_> =
        tables["nftables"].as_array().unwrap().iter().filter_map(|entry| entry.get("table")).collect();
    assert!(tables.iter().all(|table| table["name"] == "weave" || table["name"] == "weave_gates"));
    assert_eq!(tables.len(), 4);
    assert!(node.health().is_applied, "{:?}", node.health());
}

#[test]
#[ignore = "needs root: make test"]
fn a_node_without_an_address_has_no_routes_to_pods() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    desired.address = None;
    desired.own_ranges.clear();
    apply(&node, desired);
    assert_eq!(
        host.run("ip route show proto 87 root 10.0.0.0/8").trim_end(),
        "unreachable 10.32.0.0/12 metric 4278198272"
    );
    assert!(host.succeeds("ip link show weave"));
    apply(&node, spec(1));
    assert!(host.run("ip route show proto 87 dev weave").contains("10.33.0.0/16"));
}

#[test]
#[ignore = "needs root: make test"]
fn a_restart_with_the_same_spec_changes_nothing() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    desired.peers.push(route_to(2));
    let one = port("vethweone", "10.33.0.2");
    apply(&node, desired.clone());
    let _pod = pod(&host, &node, &one);
    desired.pods.push(one);
    apply(&node, desired.clone());
    drop(node);

    let before = host.snapshot();
    let monitor = Monitor::start(&host);
    let node = host.node();
    apply(&node, desired);
    assert!(node.health().is_applied);
    assert_eq!(monitor.stop(&host), "", "events at a restart");
    assert_same(&before, &host.snapshot());
}

#[test]
#[ignore = "needs root: make test"]
fn objects_of_removed_peers_are_removed() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    apply(&node, desired.clone());
    let before = host.snapshot();
    desired.peers = vec![route_to(2), route_to(3)];
    apply(&node, desired.clone());
    assert!(host.run("nft list set inet weave sources").contains("0xa230000 . 0xa23ffff"));
    desired.peers.clear();
    apply(&node, desired);
    assert_same(&before, &host.snapshot());
}

#[test]
#[ignore = "needs root: make test"]
fn a_split_range_has_routes_for_all_addresses() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = vec![route_to(2), route_to(3)];
    apply(&node, desired.clone());
    desired.peers[0].ranges = [cidr("10.34.0.0/17")].into();
    desired.peers[1].ranges = [desired.peers[1].ranges[0], cidr("10.34.128.0/17")].into();
    apply(&node, desired);
    let routes = host.run("ip route show proto 87");
    assert!(routes.contains("10.34.0.0/17  encap bpf out weave_gate_1 via 10.34.0.1"), "{routes}");
    assert!(routes.contains("10.34.128.0/17  encap bpf out weave_gate_1 via 10.35.0.1"), "{routes}");
    assert!(!routes.contains("10.34.0.0/16"), "{routes}");
    let sources = host.run("nft list set inet weave sources");
    assert!(sources.contains("0x7a00000000030800 . 0xa228000 . 0xa22bfff"), "{sources}");
    assert!(!sources.contains("0xa220000 . 0xa22ffff"), "{sources}");
}

#[test]
#[ignore = "needs root: make test"]
fn a_peer_with_an_ipv6_underlay_gets_a_device_of_its_own() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = vec![route_to(2)];
    desired.peers[0].underlay = Some(ip("fd00::2"));
    apply(&node, desired.clone());
    assert!(host.run("ip -d link show weave-vx6").contains("vxlan id 6784"));
    assert!(host.run("bridge fdb show dev weave-vx6").contains("7a:00:00:00:00:02 dst fd00::2"));
    assert!(
        host.run("ip route show proto 87")
            .contains("10.34.0.0/16  encap bpf out weave_gate_1 via 10.34.0.1 dev weave-vx6")
    );
    desired.peers.clear();
    apply(&node, desired);
    assert!(!host.succeeds("ip link show weave-vx6"));
}

#[test]
#[ignore = "needs root: make test"]
fn conflicting_objects_of_other_programs_are_reported_and_kept() {
    let _lab = lab();
    let host = Host::new();
    host.run("ip link add up0 type veth peer name up1");
    host.run("ip link set up0 up");
    host.run("ip link set up1 up");
    host.run("ip route add 10.34.0.0/16 dev up0 metric 1");
    // This route precedes the agent's, as a narrower one would.
    host.run("ip route add 10.35.0.0/16 dev up0");
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = vec![route_to(2), route_to(3)];
    let error = try_apply(&node, desired).unwrap_err().to_string();
    assert!(error.contains("10.34.0.0/16"), "{error}");
    assert!(host.run("ip route show 10.34.0.0/16").contains("dev up0"));
    let warnings = node.health().foreign_routes.concat();
    assert!(warnings.contains("10.35.0.0/16") && warnings.contains("takes packets for pods"), "{warnings}");
    // The rest is applied.
    assert!(
        host.run("ip route show proto 87").contains("10.35.0.0/16  encap bpf out weave_gate_1 via 10.35.0.1")
    );

    let other = Host::new();
    other.run("ip link add weave type veth peer name weave1");
    let error = try_apply(&other.node(), spec(1)).unwrap_err().to_string();
    assert!(error.contains("the device weave is in the way") && error.contains("veth"), "{error}");
    assert!(other.run("ip -d link show weave").contains("veth"));
}

#[test]
#[ignore = "needs root: make test"]
fn a_used_udp_port_is_reported_once_with_the_remedy() {
    let _lab = lab();
    let host = Host::new();
    // The device of Weave Net.
    host.run("ip link add vxlan-6784 type vxlan external dstport 6784");
    host.run("ip link set vxlan-6784 up");
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = vec![route_to(2), route_to(3)];
    let error = try_apply(&node, desired).unwrap_err().to_string();
    assert!(error.contains("UDP 6784") && error.contains("weave reset --weave-net"), "{error}");
    assert_eq!(node.health().problems.len(), 1, "{:?}", node.health().problems);
    assert!(host.run("ip route show proto 87").contains("unreachable 10.32.0.0/12"));
    host.run("ip link delete vxlan-6784");
    until("the state is applied", || node.health(), |health| health.is_applied);
    assert!(host.run("ip route show proto 87").contains("10.34.0.0/16  encap bpf out weave_gate_1 via"));
}

#[test]
#[ignore = "needs root: make test"]
fn an_invalid_peer_does_not_affect_others() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = vec![route_to(2), route_to(3)];
    desired.peers[0].ranges = [desired.peers[0].ranges[0], cidr("192.168.0.0/16")].into();
    let error = try_apply(&node, desired).unwrap_err().to_string();
    assert!(error.contains("192.168.0.0/16") && error.contains("7a:00:00:00:00:02"), "{error}");
    let routes = host.run("ip route show proto 87");
    assert!(
        routes.contains("10.35.0.0/16  encap bpf out weave_gate_1 via") && !routes.contains("10.34.0.0/16"),
        "{routes}"
    );
}
