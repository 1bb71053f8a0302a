use super::*;
use crate::net::lab::{self, cidr, ip, name};
use crate::net::state::RouteKey;
use crate::net::validate::check_port_name;
use crate::spec::PeerSpec;
use weave_proto::local::cni::PodPort;
use weave_proto::names::USUAL;

fn spec() -> NodeSpec {
    NodeSpec {
        peers: vec![PeerSpec {
            peer: name(2),
            underlay: Some(ip("192.168.0.2")),
            overlay: ip("10.34.0.1"),
            ranges: [cidr("10.34.0.0/16")].into(),
            uses_tun: false,
            mtu: None,
        }],
        pods: vec![PodPort {
            host_interface: "vethweone".to_owned(),
            mac: [2, 0, 0, 0, 0, 9],
            address: ip("10.33.0.2"),
            netns: String::new(),
            pod: None,
        }],
        ..lab::spec(1)
    }
}

#[test]
fn a_spec_yields_all_objects_that_it_needs() {
    let desired = desired(&spec()).unwrap();
    assert_eq!(desired.devices.keys().copied().collect::<Vec<_>>(), [USUAL.bridge, VXLAN]);
    assert_eq!(
        desired.addresses.iter().copied().collect::<Vec<_>>(),
        [(USUAL.bridge, ip("10.33.0.1")), (VXLAN, ip("10.33.0.1"))]
    );
    let routes: Vec<String> = desired.routes.iter().map(|(key, route)| format!("{key} {route}")).collect();
    assert_eq!(
        routes,
        [
            "10.32.0.0/12 metric 4278198272 unreachable",
            "10.33.0.0/16 metric 1 dev weave src 10.33.0.1",
            "10.33.0.2/32 dev vethweone src 10.33.0.1",
            "10.34.0.0/16 metric 1 via 10.34.0.1 dev weave-vx src 10.33.0.1",
            "169.254.67.82/32 metric 6784 dev weave",
        ]
    );
    assert_eq!(desired.neighbours[&(VXLAN, ip("10.34.0.1"))], Mac(name(2).mac()));
    assert_eq!(desired.neighbours[&(USUAL.bridge, ip("10.33.0.2"))], Mac([2, 0, 0, 0, 0, 9]));
    assert_eq!(desired.tunnels[&(VXLAN, Mac(name(2).mac()))], ip("192.168.0.2"));
    let pod = PodAddresses { mac: Mac([2, 0, 0, 0, 0, 9]), address: ip("10.33.0.2") };
    assert_eq!(desired.ports["vethweone"], pod);
    assert!(desired.skipped.is_empty());
}

#[test]
fn without_an_address_the_node_has_no_route_for_a_range() {
    let desired = desired(&NodeSpec { address: None, ..spec() }).unwrap();
    let routes: Vec<String> = desired.routes.iter().map(|(key, route)| format!("{key} {route}")).collect();
    assert_eq!(
        routes,
        [
            "10.32.0.0/12 metric 4278198272 unreachable",
            "10.33.0.2/32 dev vethweone",
            "169.254.67.82/32 metric 6784 dev weave"
        ]
    );
    assert!(desired.addresses.is_empty());
}

#[test]
fn an_external_pod_is_routed_guarded_and_masqueraded() {
    let mut spec = spec();
    spec.pods.push(PodPort {
        host_interface: "vethweext".to_owned(),
        address: ip("10.22.0.2"),
        ..spec.pods[0].clone()
    });
    let desired = desired(&spec).unwrap();
    assert!(desired.skipped.is_empty(), "{:?}", desired.skipped);
    let key = RouteKey { destination: cidr("10.22.0.2/32"), metric: 0 };
    assert_eq!(desired.routes[&key].to_string(), "dev vethweext src 10.33.0.1");
    assert!(desired.neighbours.contains_key(&(USUAL.bridge, ip("10.22.0.2"))));
    assert_eq!(
        desired.firewall.sets[&firewall::elements::Set::ExternalPods].len(),
        1,
        "the other pod is not external"
    );
    assert_eq!(desired.firewall.sets[&firewall::elements::Set::Pods].len(), 2);
}

#[test]
fn a_pod_without_an_ipv4_unicast_address_is_refused() {
    for wrong in ["0.0.0.0", "127.0.0.1", "224.0.0.5", "255.255.255.255", "fd00::5"] {
        let pod = PodPort { address: ip(wrong), ..spec().pods[0].clone() };
        assert!(check_pod(&spec(), &pod).unwrap_err().to_string().contains(wrong));
    }
}

#[test]
fn a_peer_with_an_ipv6_underlay_uses_the_ipv6_device() {
    let mut spec = spec();
    spec.peers[0].underlay = Some(ip("fd00::2"));
    let desired = desired(&spec).unwrap();
    assert_eq!(desired.devices[VXLAN6].kind, DeviceKind::Vxlan6);
    assert!(desired.tunnels.contains_key(&(VXLAN6, Mac(name(2).mac()))));
    assert_eq!(desired.routes[&RouteKey::range(cidr("10.34.0.0/16"))].device(), Some(VXLAN6));
}

#[test]
fn an_invalid_peer_is_skipped_and_reported() {
    let wrong: [fn(&mut PeerSpec); 6] = [
        |path| path.peer = name(1),
        |path| path.overlay = ip("10.33.0.1"),
        |path| path.overlay = ip("192.168.9.9"),
        |path| path.underlay = Some(ip("10.40.0.1")),
        |path| path.underlay = Some(ip("0.0.0.0")),
        |path| path.ranges = [path.ranges[0], cidr("10.0.0.0/8")].into(),
    ];
    for spoil in wrong {
        let mut spec = spec();
        let mut good = spec.peers[0].clone();
        good.peer = name(3);
        good.overlay = ip("10.35.0.1");
        good.ranges = [cidr("10.35.0.0/16")].into();
        spoil(&mut spec.peers[0]);
        spec.peers.push(good);
        let desired = desired(&spec).unwrap();
        assert_eq!(desired.skipped.len(), 1, "{:?}", desired.skipped);
        assert_eq!(desired.tunnels.len(), 2);
        assert!(desired.routes.contains_key(&RouteKey::range(cidr("10.35.0.0/16"))));
    }
}

#[test]
fn local_addresses_are_not_accepted_as_tunnel_sources() {
    let mut spec = spec();
    let with = |spec: &NodeSpec| desired(spec).unwrap().firewall.sets;
    let before = with(&spec);
    spec.vxlan_from = ["10.40.0.1", "127.0.0.1", "0.0.0.0", "224.0.0.1"].map(ip).to_vec();
    assert_eq!(with(&spec), before);
    spec.vxlan_from.push(ip("192.168.0.9"));
    assert_ne!(with(&spec), before);
}

#[test]
fn an_invalid_node_is_an_error_that_names_the_value() {
    type Spoil = fn(&mut NodeSpec);
    let wrong: [(Spoil, &str); 5] = [
        (|spec| spec.mtu = 500, "500"),
        (|spec| spec.mtu = 70_000, "70000"),
        (|spec| spec.address = Some(ip("192.168.0.1")), "192.168.0.1"),
        (|spec| spec.own_ranges.push(cidr("10.0.0.0/24")), "10.0.0.0/24"),
        (|spec| spec.mesh_range = cidr("fd00::/64"), "fd00::/64"),
    ];
    for (spoil, word) in wrong {
        let mut spec = spec();
        spoil(&mut spec);
        let error = desired(&spec).unwrap_err().to_string();
        assert!(error.contains(word), "{error}");
    }
}

#[test]
fn a_ports_name_has_the_prefix_that_the_guard_matches() {
    for good in ["vethwepl1234567", "vethwe0"] {
        assert!(check_port_name(USUAL.port_prefix, good).is_ok(), "{good}");
    }
    for bad in ["vethwe", "eth0", "vethwepl12345678", "vethwe/x", "vethwe x", "vethwe\"x", ""] {
        assert!(check_port_name(USUAL.port_prefix, bad).is_err(), "{bad}");
    }
}
