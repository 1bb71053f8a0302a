//! Compares the tables and routing rules of a node that has every feature on with `all_features.nft`.
//!
//! After a change of the rules, run this test with `WEAVE_UPDATE_DOCS=1`, and review the difference.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use weave_exit_routes::RouteList;
use weave_exit_routes::forwarding::{Forwarding, NextHop, Selection};
use weave_exit_routes::uplink::{Guard, Hop, SourceRule, UplinkRules};
use weave_policy::{
    Chain, ChainRule, ChainVerdict, Condition, Direction, Elements, PortRange, Protocol, Ruleset,
};
use weave_proto::Cidr;
use weave_proto::Ipv6Prefix;
use weave_proto::local::cni::{HostPorts, PortMapping, PortProtocol};
use weave_proto::local::migration::{OldNetwork, OldNetworkKind};
use weave_proto::routes::{ExitNode, Route};
use weave_reporting::notes::Notes;

use crate::PacketHold;
use crate::table::PolicyTable;
use weave_node::host_ports::{HostPortTable, Precedence};
use weave_node::net::lab::*;
use weave_node::spec::{HostOptions, KeptClients, NodeSpec, RoutesSpec};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/all_features.nft");
const POD: Ipv4Addr = Ipv4Addr::new(10, 33, 0, 2);

fn node_spec() -> NodeSpec {
    let prefix: Ipv6Prefix = "fd77::/64".parse().unwrap();
    let options = HostOptions {
        ipv6: prefix.range(cidr("10.32.0.0/12"), None),
        is_gateway: false,
        gateway_clients: vec![cidr("192.0.2.0/24")],
        filters_own_programs: true,
        forwards_all: false,
        serves_dns: true,
        has_flow_log: true,
        kept_clients: KeptClients::Nobody,
        no_masquerade: vec![cidr("172.16.0.0/16")],
        translations: Some([].into()),
        tcp_port: Some(443),
        http_ports: [6782].into(),
        multicast_rate: 1000.try_into().ok(),
        old_network: Some(OldNetwork { kind: OldNetworkKind::Flannel, range: cidr("10.244.0.0/16") }),
        ..HostOptions::default()
    };
    NodeSpec { peers: vec![route_to(2)], options, ..spec(1) }
}

/// The node sends its pod's packets to other networks through node 2, and is the exit node for a LAN.
fn routes() -> RoutesSpec {
    let route = |to: &str, exit: u8| Route {
        to: to.parse().unwrap(),
        via: vec![ExitNode { node: format!("node{exit}"), peer: Some(name(exit)) }],
        from: Vec::new(),
        except: Vec::new(),
    };
    let served = route("192.168.7.0/24", 1);
    let routes = RouteList::new(vec![served.clone(), route("default", 2)]).unwrap();
    let forwarding = Forwarding {
        pods: [(POD.into(), Some(Selection::new(&routes, Some("shop"))))].into(),
        hops: vec![NextHop::Local.into(), NextHop::Exit(name(2)).into()],
        pod_cidrs: node_spec().pod_ranges().collect(),
        routes,
    };
    let lan = "192.168.7.0/24".parse().unwrap();
    let uplink =
        |all, gateway| (all, Hop { device: "eth0".to_owned(), gateway: Some(ip(gateway)), source: None });
    let uplinks = UplinkRules {
        lans: Vec::new(),
        default_hops: vec![uplink(Cidr::ALL_IPV4, "192.168.77.254"), uplink(Cidr::ALL_IPV6, "fe80::1")],
        guards: vec![(lan, Guard::NotByDefaultRoute)],
        sources: vec![SourceRule {
            network: lan,
            device: "lan0".to_owned(),
            source: ip("192.168.7.2"),
            is_preferred: true,
        }],
    };
    RoutesSpec { forwarding, served: vec![served], uplinks, ..RoutesSpec::default() }
}

/// The pod accepts only some ports from one network, and may connect only to a domain name.
fn policies() -> Ruleset {
    let deny = ChainRule { conditions: Vec::new(), verdict: ChainVerdict::Deny };
    let conditions = vec![Condition::Domain("names".to_owned())];
    let egress = vec![ChainRule { conditions, verdict: ChainVerdict::Allow }, deny.clone()];
    let conditions = vec![Condition::Port("ports".to_owned()), Condition::PeerAndPort("blocks".to_owned())];
    let ingress = vec![ChainRule { conditions, verdict: ChainVerdict::Allow }, deny];
    let ports = [PortRange { protocol: Protocol::Tcp, first: 80, last: 90 }];
    let blocks = [([192, 0, 2, 0].into(), [192, 0, 2, 255].into())];
    let patterns = Arc::new(BTreeSet::from(["example.com".parse().unwrap()]));
    let NodeSpec { mesh_range, options, .. } = node_spec();
    Ruleset {
        egress: [(POD, "from_pod".to_owned())].into(),
        ingress: [(POD, "to_pod".to_owned())].into(),
        chains: [
            ("from_pod".to_owned(), Arc::new(Chain { direction: Direction::Egress, rules: egress })),
            ("to_pod".to_owned(), Arc::new(Chain { direction: Direction::Ingress, rules: ingress })),
        ]
        .into(),
        sets: [
            ("names".to_owned(), Elements::Domains(Arc::clone(&patterns))),
            ("ports".to_owned(), Elements::Ports(Arc::new(ports.into()))),
            ("blocks".to_owned(), Elements::Blocks(Arc::new(blocks.into()))),
        ]
        .into(),
        domain_sets: [(POD, [("names".into(), patterns)].into())].into(),
        resolvers: [ip("192.168.77.53")].into(),
        ipv6: options.ipv6,
        multicast_range: Some(mesh_range),
        ..Ruleset::default()
    }
}

fn host_ports() -> Vec<HostPorts> {
    let mapping = PortMapping {
        protocol: PortProtocol::Tcp,
        host_address: None,
        host_port: 8080,
        container_port: 80,
        count: 1,
    };
    vec![HostPorts { addresses: vec![POD.into()], mappings: vec![mapping] }]
}

/// Lists all tables in the order of their names, without the elements of their sets.
fn tables(host: &Host) -> String {
    let listed = host.run("nft list tables");
    let names: BTreeSet<_> = listed.lines().filter(|table| !table.contains("weave_probe")).collect();
    names.into_iter().map(|table| host.run(&format!("nft --terse --stateless list {table}"))).collect()
}

/// Removes the rules that queue packets, which nft loads without their action.
fn without_queues(listing: &str) -> String {
    listing.split_inclusive('\n').filter(|line| !line.contains(r#"iifname != "-""#)).collect()
}

/// Lists the routing rules and the agent's routing tables, as comments.
fn routing(host: &Host) -> String {
    let mut text = String::new();
    for family in ["-4", "-6"] {
        let rules = host.run(&format!("ip {family} rule"));
        let routes = host.run(&format!("ip {family} route show table all proto 87"));
        let routes: BTreeSet<_> = routes.lines().filter(|route| route.contains(" table ")).collect();
        for line in rules.lines().chain(routes) {
            writeln!(text, "# {}", Vec::from_iter(line.split_whitespace()).join(" ")).unwrap();
        }
    }
    text
}

#[test]
#[ignore = "needs root: make test"]
fn node_with_every_feature_matches_the_golden_listing() {
    let _lab = lab();
    let host = Host::new();
    // A new namespace inherits the machine's setting, and a router needs no table for transit.
    host.shell("echo 0 > /proc/sys/net/ipv4/ip_forward");
    host.run("ip link set lo up");
    let node = host.node();
    apply(&node, node_spec());
    block_on(node.set_routes(routes())).unwrap();
    block_on(node.wait_applied()).unwrap();
    let hold = PacketHold::default();
    host.inside(|| {
        PolicyTable::open(node.policy_need()).unwrap().apply(&policies()).unwrap();
        let ports = HostPortTable::open(Precedence::Pods, Notes::default()).unwrap();
        block_on(ports.set(host_ports())).unwrap();
        hold.set(&[POD.into()].into(), Duration::ZERO, &Notes::default()).unwrap();
    });

    let (routing, listed) = (routing(&host), tables(&host));
    if std::env::var_os("WEAVE_UPDATE_DOCS").is_some() {
        std::fs::write(GOLDEN, format!("{routing}{listed}")).unwrap();
    }

    // Each version of nft has its own notation, so the same program lists both sides.
    let golden = std::fs::read_to_string(GOLDEN).unwrap();
    let reference = Host::new();
    reference.shell(&format!("nft -f - <<'end'\n{golden}\nend"));
    assert_same(&without_queues(&tables(&reference)), &without_queues(&listed));
    assert_eq!(listed.matches("queue ").count(), golden.matches("queue ").count());
    let comments: String = golden.split_inclusive('\n').filter(|line| line.starts_with('#')).collect();
    assert_same(&comments, &routing);
}
