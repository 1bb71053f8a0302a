//! What holds for any policies.

use proptest::prelude::*;

use super::cluster::{nine_pods, restrict, rule};
use crate::{
    ClusterState, Connection, Direction, Endpoint, ObjectName, Pod, Protocol, connectivity, evaluate,
};

fn selector() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec![
        "{}",
        "{matchLabels: {pod: a}}",
        "{matchLabels: {ns: y}}",
        "{matchExpressions: [{key: pod, operator: NotIn, values: [a, b]}]}",
        "{matchExpressions: [{key: ns, operator: In, values: [x, z]}]}",
    ])
}

fn rules(list: &'static str) -> impl Strategy<Value = String> {
    let block = prop::sample::select(vec!["0.0.0.0/0", "10.0.0.0/14", "10.1.0.1/32", "192.0.2.0/24"]);
    let peer = prop_oneof![
        (selector(), selector()).prop_map(|(namespaces, pods)| format!(
            "{{namespaceSelector: {namespaces}, podSelector: {pods}}}"
        )),
        selector().prop_map(|pods| format!("{{podSelector: {pods}}}")),
        block.prop_map(|cidr| format!("{{ipBlock: {{cidr: {cidr}}}}}")),
    ];
    let port = prop::sample::select(vec![
        "{port: 80}",
        "{port: web}",
        "{port: 50, endPort: 60, protocol: UDP}",
        "{protocol: SCTP}",
    ]);
    let rule = (prop::collection::vec(peer, 0..3), prop::collection::vec(port, 0..3));
    let rule = rule.prop_map(move |(peers, ports)| {
        format!("{{{list}: [{}], ports: [{}]}}", peers.join(", "), ports.join(", "))
    });
    prop::collection::vec(rule, 0..3).prop_map(|rules| format!("[{}]", rules.join(", ")))
}

fn network_policy() -> impl Strategy<Value = String> {
    let types = prop::sample::select(vec!["[]", "[Ingress]", "[Egress]", "[Ingress, Egress]"]);
    (selector(), types, rules("from"), rules("to")).prop_map(|(pods, types, ingress, egress)| {
        format!("{{podSelector: {pods}, policyTypes: {types}, ingress: {ingress}, egress: {egress}}}")
    })
}

fn cluster_rules() -> impl Strategy<Value = String> {
    let action = prop::sample::select(vec!["Accept", "Deny", "Pass"]);
    let ports = prop::sample::select(vec![
        "",
        ", protocols: [{tcp: {destinationPort: {number: 80}}}]",
        ", protocols: [{destinationNamedPort: dns}]",
    ]);
    let rule = (action, selector(), ports).prop_map(|(action, namespaces, ports)| {
        format!("{{action: {action}, to: [{{namespaces: {namespaces}}}]{ports}}}")
    });
    prop::collection::vec(rule, 1..4).prop_map(|rules| format!("egress: [{}]", rules.join(", ")))
}

pub(super) fn clusters() -> impl Strategy<Value = ClusterState> {
    let tier = prop::sample::select(vec!["Admin", "Baseline"]);
    let cluster_policies = prop::collection::vec((tier, 0u16..3, cluster_rules()), 0..3);
    (prop::collection::vec(network_policy(), 0..4), cluster_policies).prop_map(
        |(network_policies, cluster_policies)| {
            let mut cluster = nine_pods();
            let mut problems = Vec::new();
            network_policies.iter().for_each(|spec| problems.extend(restrict(&mut cluster, spec)));
            cluster_policies.iter().for_each(|(tier, priority, rules)| {
                problems.extend(rule(&mut cluster, tier, *priority, rules))
            });
            assert_eq!(problems, []);
            cluster
        },
    )
}

fn nth(cluster: &ClusterState, pod: usize) -> &Pod {
    cluster.pods.values().nth(pod).unwrap()
}

fn connection(
    cluster: &ClusterState,
    (source, destination): (usize, usize),
    protocol: Protocol,
    port: u16,
) -> Connection<'_> {
    let [source, destination] = [source, destination].map(|pod| Endpoint::from(nth(cluster, pod)));
    Connection { source, destination, protocol, port }
}

proptest! {
    #[test]
    fn list_of_pairs_agrees_with_each_verdict(cluster in clusters()) {
        let pairs = connectivity(&cluster);
        let ends = (0..9).flat_map(|source| (0..9).map(move |destination| (source, destination)));
        for (source, destination) in ends.filter(|(source, destination)| source != destination) {
            let names = [source, destination].map(|pod| nth(&cluster, pod).to_string());
            let pair = pairs.iter().find(|pair| pair.source == names[0] && pair.destination == names[1]);
            for protocol in Protocol::WITH_PORTS {
                for port in [1, 49, 50, 53, 60, 61, 79, 80, 81, 65535] {
                    let connection = connection(&cluster, (source, destination), protocol, port);
                    let is_listed = pair.is_some_and(|pair| pair.ports.contains(protocol, port));
                    prop_assert_eq!(is_listed, evaluate(&cluster, &connection).is_allowed(), "{:?} {} {}", names, protocol, port);
                }
            }
        }
    }

    #[test]
    fn network_policy_affects_only_the_pods_that_it_selects(
        mut cluster in clusters(),
        spec in network_policy(),
        ends in (0usize..9, 0usize..9),
    ) {
        let before = evaluate(&cluster, &connection(&cluster, ends, Protocol::Tcp, 80)).is_allowed();
        let name = format!("p{}", cluster.policies.len());
        restrict(&mut cluster, &spec);
        let policy = &cluster.policies[&ObjectName::new("x", &name)];
        let applies = |pod: usize, direction| {
            policy.rules(direction).is_some() && cluster.selects(&policy.subject, nth(&cluster, pod))
        };
        let is_affected = applies(ends.0, Direction::Egress) || applies(ends.1, Direction::Ingress);
        let after = evaluate(&cluster, &connection(&cluster, ends, Protocol::Tcp, 80)).is_allowed();
        prop_assert!(is_affected || before == after);
    }
}
