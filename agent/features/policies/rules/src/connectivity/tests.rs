//! Compares the search for pairs with the evaluation of all pairs.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::model::{Action, IpBlock, NAMESPACE_NAME, NamedPort, PodSelector, Rule, Tier};
use crate::selector::{Operator, Requirement, Selector};

const NAMES: &[&str] = &["x", "y", "z"];

/// Lists what [`connectivity`] must return, without any index.
fn evaluate_all_pairs(cluster: &ClusterState) -> Vec<Reachable> {
    let pods: Vec<_> = distinct_pods(cluster, None)
        .into_iter()
        .flat_map(|pod| {
            (0..pod.addresses.len().max(1)).map(move |at| End {
                name: pod.to_string(),
                endpoint: Endpoint { address: pod.addresses.get(at).copied(), ..pod.into() },
                egress: cluster.policies_of(pod, Direction::Egress),
                ingress: cluster.policies_of(pod, Direction::Ingress),
            })
        })
        .collect();
    let sources = external_ranges(cluster, Direction::Ingress);
    let destinations = external_ranges(cluster, Direction::Egress);
    let from_pods =
        pods.iter().flat_map(|source| pods.iter().chain(&destinations).map(move |end| (source, end)));
    let from_outside = sources.iter().flat_map(|source| pods.iter().map(move |end| (source, end)));
    reachable(cluster, from_pods.chain(from_outside))
}

fn selectors(keys: &'static [&'static str]) -> impl Strategy<Value = Selector> {
    let values = || vec(select(NAMES), 0..4).prop_map(|names| names.into_iter().map(str::to_owned).collect());
    let operator = prop_oneof![
        4 => values().prop_map(Operator::In),
        1 => values().prop_map(Operator::NotIn),
        1 => Just(Operator::Exists),
        1 => Just(Operator::DoesNotExist),
    ];
    let requirement =
        (select(keys), operator).prop_map(|(key, operator)| Requirement { key: key.to_owned(), operator });
    prop_oneof![Just(Vec::new()), vec(requirement, 1..3)].prop_map(Selector)
}

fn pod_selectors() -> impl Strategy<Value = PodSelector> {
    (selectors(&["team", NAMESPACE_NAME]), selectors(&["app", "tier"]))
        .prop_map(|(namespaces, pods)| PodSelector { namespaces, pods })
}

fn rules() -> impl Strategy<Value = Option<Vec<Rule>>> {
    let network = || {
        select(&["0.0.0.0/0", "10.0.0.1/30", "10.0.0.2/32", "::/0", "fd00::/126"][..])
            .prop_map(|it| it.parse().unwrap())
    };
    let peer = prop_oneof![
        6 => pod_selectors().prop_map(Peer::Pods),
        3 => (network(), vec(network(), 0..2)).prop_map(|(cidr, except)| Peer::Block(IpBlock { cidr, except })),
        1 => Just(Peer::Nodes(Selector::default())),
    ];
    let protocol = || select(&[Protocol::Tcp, Protocol::Udp][..]);
    let port = prop_oneof![
        (protocol(), 80..83u16, 0..2u16).prop_map(|(protocol, first, more)| PortMatch::Numbers {
            protocol,
            first,
            last: first + more
        }),
        (weighted(0.5, protocol()), select(NAMES))
            .prop_map(|(protocol, name)| PortMatch::Name { protocol, name: name.to_owned() }),
    ];
    let action = select(&[Action::Accept, Action::Deny, Action::Pass][..]);
    let rule = (action, weighted(0.8, vec(peer, 0..3)), weighted(0.5, vec(port, 1..3)))
        .prop_map(|(action, peers, ports)| Rule { name: String::new(), action, peers, ports });
    weighted(0.7, vec(rule, 0..4))
}

fn policies() -> impl Strategy<Value = Policy> {
    let tier = prop_oneof![
        Just(Tier::NetworkPolicy),
        (0..2u16).prop_map(Tier::Admin),
        (0..2u16).prop_map(Tier::Baseline)
    ];
    (tier, select(NAMES), pod_selectors(), rules(), rules()).prop_map(
        |(tier, namespace, subject, ingress, egress)| {
            let mut policy =
                Policy { namespace: String::new(), name: String::new(), tier, subject, ingress, egress };
            if tier == Tier::NetworkPolicy {
                policy.namespace = namespace.to_owned();
                policy.subject.namespaces = Selector::from_label(NAMESPACE_NAME, namespace);
                let rules = policy.ingress.iter_mut().chain(&mut policy.egress).flatten();
                rules.for_each(|rule| rule.action = Action::Accept);
            }
            policy
        },
    )
}

/// Returns pods that may share workloads and addresses, or have no address.
fn pods() -> impl Strategy<Value = Pod> {
    let labels = vec((select(&["app", "tier"][..]), select(NAMES)), 0..3);
    let addresses = (weighted(0.7, 0..8u8), weighted(0.3, 0..8u16));
    let port = (select(NAMES), 80..83u16).prop_map(|(name, number)| NamedPort {
        name: name.to_owned(),
        protocol: Protocol::Tcp,
        number,
    });
    (select(NAMES), 0..4, labels, addresses, vec(port, 0..3), 0..10).prop_map(
        |(namespace, workload, labels, (ipv4, ipv6), ports, kind)| {
            let ipv4 = ipv4.map(|last| IpAddr::from([10, 0, 0, last]));
            let ipv6 = ipv6.map(|last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, last]));
            Pod {
                namespace: namespace.into(),
                workload: format!("w{workload}[Job]").into(),
                labels: labels.into_iter().collect(),
                addresses: ipv4.into_iter().chain(ipv6).collect(),
                ports: ports.into(),
                host_network: kind == 0,
                finished: kind == 1,
                ..Pod::default()
            }
        },
    )
}

fn cluster_of(pods: Vec<Pod>, policies: Vec<Policy>) -> ClusterState {
    let mut cluster = ClusterState::default();
    cluster.namespaces.insert("x".to_owned(), [("team", "y")].into());
    cluster.namespaces.insert("y".to_owned(), [("team", "y"), (NAMESPACE_NAME, "z")].into());
    for (at, pod) in pods.into_iter().enumerate() {
        let pod = Pod { name: at.to_string().into(), ..pod };
        cluster.pods.insert(pod.object_name(), Arc::new(pod));
    }
    for (at, policy) in policies.into_iter().enumerate() {
        let policy = Policy { name: at.to_string(), ..policy };
        cluster.policies.insert(policy.object_name(), policy);
    }
    cluster
}

proptest! {
    #[test]
    fn search_finds_what_the_evaluation_of_all_pairs_finds(pods in vec(pods(), 0..12), policies in vec(policies(), 0..8)) {
        let cluster = cluster_of(pods, policies);
        prop_assert_eq!(connectivity(&cluster), evaluate_all_pairs(&cluster));
    }
}

#[test]
fn common_policies_leave_only_allowed_pairs_to_evaluate() {
    const PODS: usize = 100;
    let app = |at: usize| PodSelector {
        pods: Selector::from_label("app", &at.to_string()),
        ..PodSelector::default()
    };
    let rules = |action, peer: Option<PodSelector>, port: Option<u16>| {
        let ports =
            port.map(|port| vec![PortMatch::Numbers { protocol: Protocol::Tcp, first: port, last: port }]);
        Some(vec![Rule { name: String::new(), action, peers: peer.map(|it| vec![Peer::Pods(it)]), ports }])
    };
    let policy = |tier, subject, ingress, egress| {
        let namespace = if tier == Tier::NetworkPolicy { "x" } else { "" }.to_owned();
        Policy { namespace, name: String::new(), tier, subject, ingress, egress }
    };
    let (all, accept) = (PodSelector::default, Action::Accept);
    let from_next = |at| policy(Tier::NetworkPolicy, app(at), rules(accept, Some(app(at + 1)), None), None);
    let to_next = |at| policy(Tier::NetworkPolicy, app(at), None, rules(accept, Some(app(at + 1)), None));
    let deny = |tier| policy(tier, all(), rules(Action::Deny, Some(all()), None), None);
    let other_ports =
        policy(Tier::NetworkPolicy, all(), rules(accept, None, Some(443)), rules(accept, None, Some(53)));
    for (policies, allowed) in [
        ((0..PODS).map(from_next).collect(), PODS - 1),
        ((0..PODS).map(to_next).collect(), PODS - 1),
        (vec![deny(Tier::Baseline(0)), from_next(0)], 1),
        (vec![deny(Tier::Admin(0)), from_next(0)], 0),
        (vec![other_ports], 0),
    ] {
        let pod = |at: usize| Pod {
            namespace: "x".into(),
            workload: at.to_string().into(),
            labels: [("app", at.to_string())].into(),
            ..Pod::default()
        };
        let cluster = cluster_of((0..PODS).map(pod).collect(), policies);
        let ends = pod_ends(&cluster, &distinct_pods(&cluster, None));
        assert_eq!(candidates(&cluster, &ends, &ends).count(), allowed);
    }
}
