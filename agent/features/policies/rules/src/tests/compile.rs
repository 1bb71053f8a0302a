//! Compares the compiled rules with the decisions of [`evaluate`].

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use proptest::prelude::*;

use super::cluster::{add, nine_pods, pod, pod_mut, restrict, rule};
use super::properties::clusters;
use crate::{
    Change, ClusterState, Compiler, Connection, Elements, IpBlock, ObjectName, Packet, Pod, Policy, Protocol,
    Update, evaluate,
};

fn address(pod: &Pod) -> Ipv4Addr {
    pod.addresses[0].to_string().parse().unwrap()
}

fn ipv6_range() -> Option<weave_proto::Ipv6Range> {
    "fd00::a00:0/104".parse::<weave_proto::Cidr>().unwrap().try_into().ok()
}

/// Compiles the policies for all pods whose index is in `attached`.
fn compile(cluster: &ClusterState, attached: impl Fn(usize) -> bool) -> Compiler {
    let pods = cluster.pods.iter().enumerate().filter(|(index, _)| attached(*index));
    let mut compiler = Compiler::new(cluster.clone());
    compiler.set_attached(pods.map(|(_, (name, pod))| (address(pod), name.clone())).collect());
    compiler
}

/// Returns whether the ruleset and [`evaluate`] agree on every packet between pods, nodes and other addresses.
fn check(compiler: &mut Compiler) -> Result<(), TestCaseError> {
    let ruleset = compiler.compile().clone();
    let others = ["192.0.2.2", "203.0.113.9", "10.9.9.9"].map(|text| text.parse().unwrap());
    let pods = compiler.cluster().pods.values().map(|pod| address(pod));
    let ipv4: Vec<IpAddr> = pods.chain(others).map(IpAddr::V4).collect();
    let twins = ipv4.iter().filter_map(|&address| ruleset.ipv6?.address(address));
    let others = ["2001:db8::2", "2001:db8:1::9"].map(|text| text.parse().unwrap());
    let ipv6: Vec<IpAddr> = twins.chain(others).filter(|_| ruleset.ipv6.is_some()).map(IpAddr::V6).collect();
    let ends = ipv4.iter().chain(&ipv6);
    let pairs = ends.clone().flat_map(|source| ends.clone().map(move |end| (source, end)));
    for (&source, &destination) in pairs.filter(|(source, end)| source.is_ipv4() == end.is_ipv4()) {
        let ports = [0, 1, 49, 50, 53, 60, 61, 79, 80, 81, 8080, 65535];
        let ports = Protocol::WITH_PORTS.into_iter().flat_map(|protocol| ports.map(|port| (protocol, port)));
        for (protocol, port) in ports.chain([(Protocol::Other, 0)]) {
            let packet = Packet { source, destination, protocol, port };
            let [from, to] = [source, destination].map(|address| compiler.endpoint(address));
            let connection = Connection { source: from, destination: to, protocol, port };
            let verdict = evaluate(compiler.cluster(), &connection);
            prop_assert_eq!(ruleset.allows(&packet), verdict.is_allowed(), "{:?}: {:?}", packet, verdict);
        }
    }
    Ok(())
}

/// Returns a change of one object or of all objects of a kind, taken from `to`.
fn change(to: &ClusterState, kind: usize, index: usize) -> Change {
    let policies = |is_cluster_wide: bool| {
        let policies =
            to.policies.iter().filter(move |(name, _)| name.namespace.is_empty() == is_cluster_wide);
        policies.map(|(name, policy)| (name.clone(), policy.clone())).collect()
    };
    let policy = |namespace: &str, letter: &str| {
        let name = ObjectName::new(namespace, &format!("{letter}{}", index % 6));
        let policy: Option<Policy> = to.policies.get(&name).cloned();
        Update::One(name, policy)
    };
    match kind {
        0 => Change::NetworkPolicies(Update::All(policies(false))),
        1 => Change::ClusterNetworkPolicies(Update::All(policies(true))),
        2 => Change::NetworkPolicies(policy("x", "p")),
        3 => Change::ClusterNetworkPolicies(policy("", "c")),
        4 => Change::Pods(Update::All(to.pods.clone())),
        5 => {
            let name = to.pods.keys().nth(index % to.pods.len()).unwrap();
            Change::Pods(Update::One(name.clone(), to.pods.get(name).cloned()))
        }
        6 => {
            let name = nine_pods().pods.keys().nth(index % 9).unwrap().clone();
            Change::Pods(Update::One(name.clone(), to.pods.get(&name).cloned()))
        }
        7 => Change::Nodes(Update::All(to.nodes.clone())),
        _ => Change::Namespaces(Update::All(to.namespaces.clone())),
    }
}

/// Changes the pods of a cluster: other labels, no named ports, finished, removed.
fn clusters_with_other_pods() -> impl Strategy<Value = ClusterState> {
    (clusters(), prop::collection::vec((0usize..9, 0usize..5), 0..4)).prop_map(|(mut cluster, changes)| {
        let names: Vec<_> = cluster.pods.keys().cloned().collect();
        for (index, change) in changes {
            let Some(pod) = cluster.pods.get_mut(&names[index]).map(Arc::make_mut) else { continue };
            match change {
                0 => pod.labels.insert("pod", "a"),
                1 => pod.ports = Arc::default(),
                2 => pod.finished = true,
                3 => cluster.namespaces.get_mut("z").unwrap().insert("ns", "y"),
                _ => drop(cluster.pods.remove(&names[index])),
            }
        }
        cluster
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn compiled_rules_decide_like_the_specification(cluster in clusters(), has_ipv6: bool, has_ranges: bool) {
        let mut compiler = compile(&cluster, |_| true);
        compiler.compile();
        let ranges = ["10.0.0.0/8", "192.0.2.0/24", "fd00::a00:0/104"].map(|range| range.parse().unwrap());
        compiler.update(Change::ContainerRanges(has_ranges.then(|| ranges.into())));
        compiler.set_ipv6(ipv6_range().filter(|_| has_ipv6));
        check(&mut compiler)?;
    }

    #[test]
    fn compiled_networks_decide_like_the_specification(mut cluster in clusters(), has_ipv6: bool) {
        super::separation::separate(&mut cluster);
        // The container without labels is on another node, so its own rules are not compiled here.
        let separation = cluster.separation.as_mut().unwrap();
        separation.unlabelled.clear();
        separation.separated.insert(IpBlock { cidr: "fd00::a00:0/104".parse().unwrap(), except: Vec::new() });
        let mut compiler = compile(&cluster, |_| true);
        compiler.set_ipv6(ipv6_range().filter(|_| has_ipv6));
        check(&mut compiler)?;
    }

    #[test]
    fn changes_one_by_one_lead_to_the_same_rules_as_a_start(
        states in prop::collection::vec(clusters_with_other_pods(), 2..4),
        changes in prop::collection::vec((0usize..3, 0usize..9, 0usize..9), 0..20),
        attached in 1usize..512,
    ) {
        let is_attached = |index: usize| attached & (1 << index) != 0;
        let pods = nine_pods().pods;
        let mut compiler = Compiler::new(states[0].clone());
        let local = pods.iter().enumerate().filter(|(index, _)| is_attached(*index)).map(|(_, pod)| pod);
        let local: BTreeMap<_, _> = local.map(|(name, pod)| (address(pod), name.clone())).collect();
        compiler.set_attached(local.clone());
        compiler.set_ipv6(ipv6_range());
        for (state, kind, index) in changes {
            compiler.update(change(&states[state % states.len()], kind, index));
            if index % 2 == 0 {
                compiler.compile();
            }
        }
        let mut new = Compiler::new(compiler.cluster().clone());
        new.set_attached(local);
        new.set_ipv6(ipv6_range());
        prop_assert_eq!(compiler.compile(), new.compile());
    }
}

#[test]
fn pod_that_reports_only_ipv6_is_selected() {
    let mut cluster = nine_pods();
    pod_mut(&mut cluster, "y/b").addresses = ["fd00::a02:2".parse().unwrap()].into();
    restrict(&mut cluster, "{ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}]}]}");
    let mut compiler = Compiler::new(cluster);
    compiler.set_attached([([10, 1, 0, 1].into(), ObjectName::new("x", "a"))].into());
    compiler.set_ipv6(ipv6_range());
    for (source, is_allowed) in [("fd00::a02:2", true), ("fd00::a03:2", false)] {
        let [source, destination] = [source, "fd00::a01:1"].map(|text| text.parse().unwrap());
        let packet = Packet { source, destination, protocol: Protocol::Tcp, port: 80 };
        assert_eq!(compiler.compile().allows(&packet), is_allowed, "{packet:?}");
    }
}

#[test]
fn pod_with_a_foreign_ipv6_address_lends_its_permissions_to_no_other() {
    let mut cluster = nine_pods();
    pod_mut(&mut cluster, "y/b").addresses = ["2001:db8::a09:909".parse().unwrap()].into();
    restrict(&mut cluster, "{ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}]}]}");
    let mut compiler = Compiler::new(cluster);
    compiler.set_attached([([10, 1, 0, 1].into(), ObjectName::new("x", "a"))].into());
    compiler.compile();
    compiler.set_ipv6(ipv6_range());
    for (source, is_allowed) in [("fd00::a02:1", true), ("fd00::a09:909", false)] {
        let [source, destination] = [source, "fd00::a01:1"].map(|text| text.parse().unwrap());
        let packet = Packet { source, destination, protocol: Protocol::Tcp, port: 80 };
        assert_eq!(compiler.compile().allows(&packet), is_allowed, "{packet:?}");
    }
}

#[test]
fn ipv6_blocks_and_node_addresses_decide_like_the_specification() {
    let mut cluster = nine_pods();
    let blocks = "{ipBlock: {cidr: '::/0', except: ['fd00::a02:0/112', '2001:db8:1::/48']}}, {ipBlock: {cidr: 10.2.0.0/16}}";
    restrict(&mut cluster, &format!("{{ingress: [{{from: [{blocks}]}}]}}"));
    rule(&mut cluster, "Admin", 1, "egress: [{action: Deny, to: [{nodes: {matchLabels: {name: node2}}}]}]");
    let mut compiler = compile(&cluster, |_| true);
    compiler.compile();
    compiler.set_ipv6(ipv6_range());
    let mut node = cluster.nodes["node2"].clone();
    node.addresses.extend(["2001:db8::2", "10.9.9.9"].map(|text| text.parse::<IpAddr>().unwrap()));
    compiler.update(Change::Nodes(Update::One(node.name.clone(), Some(node))));
    check(&mut compiler).unwrap();
    for (source, destination, is_allowed) in [
        ("fd00::a03:1", "fd00::a01:1", true),
        ("fd00::a02:1", "fd00::a01:1", false),
        ("2001:db8:1::9", "fd00::a01:1", false),
        ("fd00::a01:1", "2001:db8::2", false),
        ("fd00::a01:1", "fd00::a09:909", false),
        ("fd00::a01:1", "2001:db8:1::9", true),
    ] {
        let [source, destination] = [source, destination].map(|text| text.parse().unwrap());
        let packet = Packet { source, destination, protocol: Protocol::Tcp, port: 80 };
        assert_eq!(compiler.compile().allows(&packet), is_allowed, "{packet:?}");
    }
}

#[test]
fn ruleset_has_only_what_the_pods_of_the_node_need() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: a}}, ingress: [{from: [{podSelector: {}}]}]}");
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: b}}, ingress: [{ports: [{port: 80}]}]}");
    let mut compiler = compile(&cluster, |index| index == 0 || index == 5);
    let ruleset = compiler.compile();
    assert_eq!((ruleset.ingress.len(), ruleset.egress.len(), ruleset.chains.len()), (1, 0, 1));
    let sets: Vec<_> = ruleset.sets.values().collect();
    let [Elements::Addresses(addresses)] = sets[..] else { panic!("{sets:?}") };
    assert_eq!(addresses.len(), 3);
    compiler.set_attached(BTreeMap::new());
    assert_eq!(*compiler.compile(), crate::Ruleset::default());
}

#[test]
fn pod_that_the_api_server_has_not_reported_is_isolated_if_its_namespace_has_policies() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: other}}}");
    let mut compiler = Compiler::new(cluster);
    let [isolated, free, peer] = ["10.1.0.9", "10.2.0.9", "10.3.0.1"].map(|text| text.parse().unwrap());
    let pods = [(isolated, ObjectName::new("x", "new")), (free, ObjectName::new("y", "new"))];
    compiler.set_attached(pods.into());
    let mut allows = |source: Ipv4Addr, destination: Ipv4Addr| {
        let (source, destination) = (source.into(), destination.into());
        compiler.compile().allows(&Packet { source, destination, protocol: Protocol::Tcp, port: 80 })
    };
    assert!(!allows(isolated, peer) && !allows(peer, isolated));
    assert!(allows(free, peer) && allows(peer, free));
    let new = pod("x", "new", "10.1.0.9");
    compiler.update(Change::Pods(Update::One(new.object_name(), Some(new.into()))));
    assert_eq!(*compiler.compile(), crate::Ruleset::default());
}

#[test]
fn announced_address_counts_until_the_api_server_reports_one() {
    let mut cluster = nine_pods();
    pod_mut(&mut cluster, "y/b").addresses.clear();
    restrict(&mut cluster, "{ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}]}]}");
    let mut compiler = compile(&cluster, |index| index == 0);
    let allows = |compiler: &mut Compiler, source: &str| {
        let (source, destination) = (source.parse().unwrap(), "10.1.0.1".parse().unwrap());
        compiler.compile().allows(&Packet { source, destination, protocol: Protocol::Tcp, port: 80 })
    };
    assert!(!allows(&mut compiler, "10.2.0.7"));
    compiler.announce("10.2.0.7".parse().unwrap(), ObjectName::new("y", "b"));
    assert!(allows(&mut compiler, "10.2.0.7"));
    let reported = pod("y", "b", "10.2.0.8");
    compiler.update(Change::Pods(Update::One(reported.object_name(), Some(reported.into()))));
    assert!(!allows(&mut compiler, "10.2.0.7"));
    assert!(allows(&mut compiler, "10.2.0.8"));
}

#[test]
fn late_announcement_counts_only_if_the_primary_network_is_weave() {
    for (reported, is_allowed) in [("10.2.0.8", true), ("192.168.23.2", false)] {
        let mut cluster = nine_pods();
        pod_mut(&mut cluster, "y/b").addresses = pod("y", "b", reported).addresses;
        restrict(&mut cluster, "{ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}]}]}");
        let mut compiler = compile(&cluster, |index| index == 0);
        compiler.set_pod_cidr("10.0.0.0/12".parse().unwrap());

        compiler.announce("10.2.0.7".parse().unwrap(), ObjectName::new("y", "b"));
        let (source, destination) = ("10.2.0.7".parse().unwrap(), "10.1.0.1".parse().unwrap());
        let packet = Packet { source, destination, protocol: Protocol::Tcp, port: 80 };
        assert_eq!(compiler.compile().allows(&packet), is_allowed, "{reported}");
    }
}

#[test]
fn announced_address_is_known_after_a_restart() {
    let mut cluster = nine_pods();
    pod_mut(&mut cluster, "y/b").addresses.clear();
    let address: Ipv4Addr = "10.2.0.7".parse().unwrap();
    let mut compiler = Compiler::new(cluster.clone());
    compiler.announce(address, ObjectName::new("y", "b"));
    let mut restarted = Compiler::new(compiler.snapshot());
    restarted.update(Change::Pods(Update::All(cluster.pods)));
    assert_eq!(&*restarted.endpoint(address).pod.unwrap().name, "b");
}

#[test]
fn address_of_a_pod_that_is_still_reported_belongs_to_the_new_pod() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{ingress: [{from: [{podSelector: {matchLabels: {pod: b}}}]}]}");
    let mut compiler = compile(&cluster, |index| index == 0);
    let successor = pod("x", "aaa", "10.1.0.2");
    compiler.update(Change::Pods(Update::One(successor.object_name(), Some(successor.into()))));
    let packet = Packet {
        source: "10.1.0.2".parse().unwrap(),
        destination: "10.1.0.1".parse().unwrap(),
        protocol: Protocol::Tcp,
        port: 80,
    };
    assert!(!compiler.compile().allows(&packet));
    compiler.update(Change::Pods(Update::One(ObjectName::new("x", "aaa"), None)));
    assert!(compiler.compile().allows(&packet));
}

#[test]
fn announcement_that_an_unchanged_list_ends_allows_nothing() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{ingress: [{from: [{podSelector: {matchLabels: {pod: b}}}]}]}");
    let mut compiler = compile(&cluster, |index| index == 0);
    let packet = Packet {
        source: "10.1.0.3".parse().unwrap(),
        destination: "10.1.0.1".parse().unwrap(),
        protocol: Protocol::Tcp,
        port: 80,
    };
    compiler.announce("10.1.0.3".parse().unwrap(), ObjectName::new("x", "b"));
    assert!(compiler.compile().allows(&packet));
    compiler.update(Change::Pods(Update::All(cluster.pods)));
    assert!(!compiler.compile().allows(&packet));
}

#[test]
fn announcements_of_a_faulty_peer_are_limited() {
    let mut cluster = nine_pods();
    pod_mut(&mut cluster, "x/a").addresses.clear();
    let mut compiler = Compiler::new(cluster);
    let limit = 4096;
    for number in 0..=limit {
        compiler.announce(Ipv4Addr::from(0x0b00_0000 + number), ObjectName::new("x", "a"));
    }
    let pod_at = |number: u32| compiler.endpoint(Ipv4Addr::from(0x0b00_0000 + number)).pod.is_some();
    assert!(pod_at(limit - 1) && !pod_at(limit));

    let mut compiler = Compiler::new(compiler.cluster().clone());
    for number in 0..limit {
        compiler.announce(Ipv4Addr::from(0x0b00_0000 + number), ObjectName::new("x", "invented"));
    }
    let address = Ipv4Addr::from(0x0b00_0000 + limit);
    compiler.announce(address, ObjectName::new("x", "a"));
    assert!(compiler.endpoint(address).pod.is_some(), "invented pods take the place of others");
}

#[test]
fn added_pod_makes_the_same_rules_as_a_start_with_it() {
    let mut cluster = nine_pods();
    restrict(
        &mut cluster,
        "{egress: [{to: [{podSelector: {}}], ports: [{port: web}]}], policyTypes: [Egress]}",
    );
    let mut compiler = compile(&cluster, |index| index == 0);
    compiler.compile();
    let new = pod("x", "new", "10.1.0.9");
    compiler.update(Change::Pods(Update::One(new.object_name(), Some(new.clone().into()))));
    add(&mut cluster, new);
    assert_eq!(compiler.compile(), compile(&cluster, |index| index == 0).compile());
}

#[test]
fn changed_node_changes_only_the_sets_of_nodes() {
    let mut cluster = nine_pods();
    let to = "[{nodes: {matchLabels: {name: node2}}}, {namespaces: {}}]";
    rule(&mut cluster, "Admin", 1, &format!("egress: [{{action: Deny, to: {to}}}]"));
    let mut compiler = compile(&cluster, |index| index == 0);
    let before = compiler.compile().clone();
    cluster.nodes.get_mut("node1").unwrap().labels.insert("name", "node2");
    assert!(compiler.update(Change::Nodes(Update::All(cluster.nodes.clone()))));
    let after = compiler.compile().clone();
    assert_eq!(&after, compile(&cluster, |index| index == 0).compile());
    let is_same = |name: &String| match (&before.sets[name], &after.sets[name]) {
        (Elements::Addresses(old), Elements::Addresses(new)) => Arc::ptr_eq(old, new),
        _ => false,
    };
    let kinds: Vec<_> = after.sets.keys().map(|name| (&name[..4], is_same(name))).collect();
    assert_eq!(kinds, [("node", false), ("pods", true)]);
}

#[test]
fn container_without_labels_escapes_no_rule_of_the_other_end() {
    let pods = "[{namespaces: {matchLabels: {ns: y}}}]";
    for (rules, expected) in [
        (format!("ingress: [{{action: Deny, from: {pods}}}]"), (false, false)),
        (format!("egress: [{{action: Deny, to: {pods}}}]"), (false, false)),
        (format!("egress: [{{action: Pass, to: {pods}}}]"), (false, false)),
        (format!("ingress: [{{action: Accept, from: {pods}}}]"), (true, false)),
        ("egress: [{action: Deny, to: [{networks: [192.0.2.0/24]}]}]".to_owned(), (false, true)),
    ] {
        let mut cluster = nine_pods();
        assert_eq!(rule(&mut cluster, "Admin", 1, &rules), []);
        let mut compiler = Compiler::new(cluster);
        let [container, other] = [Ipv4Addr::new(10, 2, 0, 9), Ipv4Addr::new(10, 1, 0, 1)];
        compiler.set_attached([(container, ObjectName::new("", "veth"))].into());
        let mut allows = |source: Ipv4Addr, destination: Ipv4Addr| {
            let (source, destination) = (source.into(), destination.into());
            compiler.compile().allows(&Packet { source, destination, protocol: Protocol::Tcp, port: 80 })
        };
        assert_eq!((allows(container, other), allows(other, container)), expected, "{rules}");
    }
}
