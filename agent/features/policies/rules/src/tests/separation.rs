//! Tests the separation of networks, and which policies override it.

use std::sync::Arc;

use weave_proto::networks::{Network, network_labels};

use super::cluster::{destinations, is_allowed, nine_pods, pod_mut, restrict, rule, sources, verdict_on};
use crate::{
    Change, ClusterState, Compiler, Decision, Elements, IpBlock, Labels, NodeNaming, ObjectName, Packet,
    Protocol, Separated, Separation,
};

fn labels(networks: &[&str]) -> Labels {
    let network = |name: &&str| Network { name: (*name).to_owned(), is_internal: *name == "back" };
    network_labels(&Vec::from_iter(networks.iter().map(network))).into()
}

/// Puts `x/a` and `x/b` into the internal network `back`, `x/b` and `x/c` into `front`, and the namespace `y` into
/// `other`. The pods of `z` have unknown networks, and their range is exempt in both directions.
/// 10.9.9.9 is a container of `back` without labels.
pub(super) fn separate(cluster: &mut ClusterState) {
    let other = &["other"][..];
    for (name, networks) in [
        ("x/a", &["back"][..]),
        ("x/b", &["back", "front"]),
        ("x/c", &["front"]),
        ("y/a", other),
        ("y/b", other),
        ("y/c", other),
    ] {
        let pod = pod_mut(cluster, name);
        pod.labels = pod.labels.iter().chain(labels(networks).iter()).collect();
    }
    let exempt = "10.3.0.0/16".parse().unwrap();
    cluster.separation = Some(Separation {
        node: "node1".to_owned(),
        separated: [IpBlock { cidr: "10.0.0.0/8".parse().unwrap(), except: vec![exempt] }].into(),
        shared: [exempt].into(),
        unlabelled: ["10.9.9.9", "fd00::a09:909"].map(|it| (it.parse().unwrap(), labels(&["back"]))).into(),
    });
    cluster.label_nodes(NodeNaming::Advertised);
}

fn separated_pods() -> ClusterState {
    let mut cluster = nine_pods();
    separate(&mut cluster);
    cluster
}

#[test]
fn containers_need_a_shared_network_unless_theirs_are_unknown() {
    let cluster = separated_pods();
    assert_eq!(sources(&cluster, "TCP 80"), "x/b z/a z/b z/c");
    for source in ["10.9.9.9", "10.3.0.9", "192.0.2.2", "203.0.113.9"] {
        assert!(is_allowed(&cluster, &format!("{source} x/a TCP 80")), "{source}");
    }
    let unknown = verdict_on(&cluster, "10.2.0.9 x/a TCP 80").ingress;
    assert_eq!(unknown, Decision::Separated(Separated::UnknownSource));
    assert_eq!(
        verdict_on(&cluster, "y/a x/b TCP 80").ingress.to_string(),
        "denied, the containers share no network: the source is in other, the destination in back and front"
    );
}

#[test]
fn only_an_accept_or_a_network_policy_overrides_the_separation() {
    let mut cluster = separated_pods();
    let from_z = "from: [{namespaces: {matchLabels: {ns: z}}}]";
    rule(&mut cluster, "Admin", 1, &format!("ingress: [{{action: Deny, {from_z}}}]"));
    rule(&mut cluster, "Baseline", 2, "ingress: [{action: Pass, from: [{namespaces: {}}]}]");
    assert_eq!(sources(&cluster, "TCP 80"), "x/b");
    rule(&mut cluster, "Baseline", 1, "ingress: [{action: Accept, from: [{namespaces: {}}]}]");
    assert_eq!(sources(&cluster, "TCP 80"), "x/b x/c y/a y/b y/c");
    restrict(&mut cluster, "{ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}]}]}");
    assert_eq!(sources(&cluster, "TCP 80"), "y/a y/b y/c");
}

#[test]
fn only_an_allowance_leads_out_of_an_internal_network() {
    let mut cluster = separated_pods();
    rule(&mut cluster, "Baseline", 1, "egress: [{action: Deny, to: [{networks: [198.51.100.0/24]}]}]");
    assert_eq!(destinations(&cluster, "TCP 80"), "x/b z/a z/b z/c");
    let reaches = |cluster: &ClusterState, host| is_allowed(cluster, &format!("x/a {host} TCP 80"));
    assert_eq!(
        ["192.0.2.1", "192.0.2.2", "203.0.113.9"].map(|it| reaches(&cluster, it)),
        [true, false, false]
    );
    assert!(is_allowed(&cluster, "x/b 203.0.113.9 TCP 80"), "it has a further network");
    rule(&mut cluster, "Baseline", 2, "egress: [{action: Accept, to: [{networks: [203.0.113.0/24]}]}]");
    assert!(reaches(&cluster, "203.0.113.9"));
}

#[test]
fn published_port_admits_other_networks_but_a_second_address_does_not() {
    let mut compiler = Compiler::new(separated_pods());
    let own = [(1, "a"), (2, "b")].map(|(last, name)| ([10, 1, 0, last].into(), ObjectName::new("x", name)));
    compiler.set_attached(own.into());
    let (source, destination) = ([10, 2, 0, 1].into(), [10, 1, 0, 2].into());
    let packet = Packet { source, destination, protocol: Protocol::Tcp, port: 80 };
    let ruleset = compiler.compile();
    let allows = |original: [u8; 4]| ruleset.allows_translated(&packet, original.into(), &[]);
    assert_eq!([[10, 1, 0, 2], [10, 1, 0, 1], [192, 0, 2, 1]].map(allows), [false, false, true]);
}

#[test]
fn container_without_labels_changes_only_its_own_rules() {
    let attached = || {
        [(1, "a"), (7, "new")]
            .map(|(last, name)| ([10, 1, 0, last].into(), ObjectName::new("x", name)))
            .into()
    };
    let mut compiler = Compiler::new(separated_pods());
    compiler.set_attached(attached());
    compiler.compile();
    let mut separation = compiler.cluster().separation.clone().unwrap();
    for (address, networks) in
        [("10.1.0.7", &["front"][..]), ("10.9.9.8", &["back"]), ("10.9.9.9", &["other"])]
    {
        let before = compiler.compile().clone();
        separation.unlabelled.insert(address.parse().unwrap(), labels(networks));
        compiler.update(Change::Separation(Some(separation.clone())));

        let mut new = Compiler::new(compiler.cluster().clone());
        new.set_attached(attached());
        let after = compiler.compile();
        assert_eq!(after, new.compile(), "{address}");
        assert_ne!(*after, before, "{address}");
        for (name, elements) in &after.sets {
            if let (Elements::Addresses(now), Some(Elements::Addresses(earlier))) =
                (elements, before.sets.get(name))
            {
                assert!(
                    now != earlier || Arc::ptr_eq(now, earlier),
                    "{name} was computed again for {address}"
                );
            }
        }
    }
}

#[test]
fn withheld_address_exchanges_nothing_with_its_ranges_whatever_the_policies_allow() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{ingress: [{}]}");
    let mut compiler = Compiler::new(cluster);
    compiler.set_attached([([10, 1, 0, 1].into(), ObjectName::new("x", "a"))].into());
    let mut passes = |withheld: &[&str]| {
        let ranges = withheld.iter().map(|cidr| IpBlock { cidr: cidr.parse().unwrap(), except: Vec::new() });
        let withheld = ranges.map(|range| ([10, 1, 0, 1].into(), [range].into()));
        compiler.update(Change::Withheld(withheld.collect()));
        [(1, 2), (2, 1), (1, 3), (3, 1)].map(|(from, to)| {
            let [source, destination] = [from, to].map(|node| [10, node, 0, 1].into());
            let packet = Packet { source, destination, protocol: Protocol::Tcp, port: 80 };
            let is_accepted = compiler.compile().allows_translated(&packet, destination, &[]);
            assert_eq!(
                is_allowed(compiler.cluster(), &format!("{source} {destination} TCP 80")),
                is_accepted
            );
            is_accepted
        })
    };
    assert_eq!(passes(&[]), [true; 4]);
    assert_eq!(passes(&["10.2.0.0/16"]), [false, false, true, true]);
    assert_eq!(passes(&[]), [true; 4]);
}
