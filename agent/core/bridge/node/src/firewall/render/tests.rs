use std::net::IpAddr;

use weave_kernel::names::Mac;
use weave_nftables::{Expression, Object, Verdict};
use weave_proto::PeerName;
use weave_proto::local::cni::PodPort;

use super::*;
use crate::firewall::desired;
use crate::net::lab;
use crate::spec::{Exposure, HostOptions, KeptClients, NodeSpec, PeerSpec};

pub(crate) fn spec() -> NodeSpec {
    NodeSpec {
        peers: vec![
            PeerSpec {
                peer: PeerName::from_bits([0x7a, 0, 0, 0, 0, 2]),
                underlay: Some(IpAddr::from([192, 168, 0, 2])),
                overlay: IpAddr::from([10, 34, 0, 1]),
                ranges: ["10.34.0.0/17".parse().unwrap(), "10.34.128.0/17".parse().unwrap()].into(),
                uses_tun: false,
                mtu: None,
            },
            PeerSpec {
                peer: PeerName::from_bits([0x7a, 0, 0, 0, 0, 3]),
                underlay: Some("fd00::3".parse().unwrap()),
                overlay: IpAddr::from([10, 47, 0, 1]),
                ranges: ["10.35.0.0/16".parse().unwrap()].into(),
                uses_tun: false,
                mtu: None,
            },
        ],
        pods: vec![PodPort {
            host_interface: "vethweone".to_owned(),
            mac: [0x5e, 0, 0, 0, 0, 9],
            address: IpAddr::from([10, 33, 0, 2]),
            netns: String::new(),
            pod: None,
        }],
        options: HostOptions {
            http_ports: [6782, 6784].into(),
            tcp_listeners: [([192, 168, 0, 2], 443).into(), "[fd00::3]:443".parse().unwrap()].into(),
            has_flow_log: true,
            serves_dns: true,
            is_gateway: false,
            filters_own_programs: true,
            exposure: Exposure::LocalOnly,
            translations: Some([([10, 33, 0, 9].into(), [10, 33, 0, 2].into())].into()),
            ..HostOptions::default()
        },
        ..lab::spec(1)
    }
}

/// These tables in nft's language.
pub(crate) const GOLDEN: &str = include_str!("golden.nft");

fn objects(spec: &NodeSpec) -> Vec<Object> {
    SkeletonInputs::new(spec).tables().iter().flat_map(Table::objects).collect()
}

#[test]
fn rules_depend_on_options_but_not_on_peers_and_pods() {
    let base = objects(&spec());
    let mut fewer = spec();
    fewer.peers.clear();
    fewer.pods.clear();
    fewer.options.translations = Some([].into());
    fewer.options.tcp_listeners.clear();
    fewer.options.exposure = Exposure::Exposed;
    assert_eq!(objects(&fewer), base);
    let changes: [fn(&mut NodeSpec); 8] = [
        |spec| spec.address = None,
        |spec| spec.bridge_mac = Mac([0x7a, 0, 0, 0, 0, 1]),
        |spec| spec.mesh_range = "10.32.0.0/11".parse().unwrap(),
        |spec| spec.options.no_masquerade = vec!["0.0.0.0/0".parse().unwrap()],
        |spec| spec.options.kept_clients = KeptClients::Nobody,
        |spec| spec.options.control_port = 7000,
        |spec| spec.options.tcp_port = Some(443),
        |spec| spec.options.http_ports.clear(),
    ];
    for change in changes {
        let mut changed = spec();
        change(&mut changed);
        assert_ne!(desired(&changed).transaction(), desired(&spec()).transaction());
    }
}

/// Returns the number of rules that translate to a fixed source address, and of those that masquerade.
fn translations(spec: &NodeSpec) -> (usize, usize) {
    let [routed, _] = SkeletonInputs::new(spec).tables();
    let rules = routed.chains.iter().flat_map(|chain| &chain.rules);
    let ends: Vec<_> = rules.filter_map(|rule| rule.expressions().last()).collect();
    let count = |is: fn(&Expression) -> bool| ends.iter().filter(|end| is(end)).count();
    (
        count(|end| matches!(end, Expression::SourceNat(..))),
        count(|end| matches!(end, Expression::Masquerade(_))),
    )
}

#[test]
fn without_an_address_no_source_is_translated_to_it() {
    assert_eq!(translations(&NodeSpec { address: None, ..spec() }), (0, 1));
}

#[test]
fn client_addresses_are_translated_only_if_configured() {
    let mut spec = spec();
    assert_eq!(translations(&spec), (5, 1));
    spec.options.kept_clients = KeptClients::Nobody;
    assert_eq!(translations(&spec), (7, 1));
}

#[test]
fn destinations_are_checked_before_tunnel_packets_are_accepted() {
    for is_gateway in [true, false] {
        let mut spec = spec();
        spec.options.is_gateway = is_gateway;
        let [routed, _] = SkeletonInputs::new(&spec).tables();
        let rules = &routed.chains.iter().find(|chain| chain.name == "prerouting").unwrap().rules;
        let position =
            |wanted: Expression| rules.iter().position(|rule| rule.expressions().contains(&wanted));
        let accepting = &rules[position(Expression::Within(Set::Blocks.name().to_owned())).unwrap()];
        let to_pods = common::equals_network(common::rule(), common::DESTINATION, spec.mesh_range);
        let check = to_pods.expressions();
        assert!(accepting.expressions().windows(check.len()).any(|part| part == check), "{accepting:?}");

        let checked = position(Expression::Count(DropReason::OutsideRange.name().to_owned())).unwrap();
        let others = position(Expression::Verdict(Verdict::Goto("from_tunnel".to_owned()))).unwrap();
        assert!(checked < others);
    }
}
