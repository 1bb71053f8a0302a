//! ClusterNetworkPolicy: the tables of the API's conformance tests, and rules that fail closed.

use crate::ObjectName;
use crate::{ClusterState, Decision};

use super::cluster::{destinations, is_allowed, nine_pods, pod_mut, restrict, rule, sources, verdict_on};

const PORTS: [&str; 6] = ["TCP 80", "TCP 8080", "UDP 53", "UDP 5353", "SCTP 9003", "SCTP 9005"];

/// Asserts which of [`PORTS`] a connection may use: `+` if it may.
fn assert_ports(cluster: &ClusterState, ends: &str, expected: &str) {
    let found = PORTS.map(|port| if is_allowed(cluster, &format!("{ends} {port}")) { '+' } else { '-' });
    assert_eq!(found.iter().collect::<String>(), expected, "{ends}");
}

/// Returns a rule for a namespace and up to three ports.
fn entry(action: &str, list: &str, namespace: &str, ports: &[(&str, u16)]) -> String {
    let ports: Vec<_> = ports
        .iter()
        .map(|(protocol, number)| format!("{{{protocol}: {{destinationPort: {{number: {number}}}}}}}"))
        .collect();
    let protocols =
        if ports.is_empty() { String::new() } else { format!(", protocols: [{}]", ports.join(", ")) };
    format!("{{action: {action}, {list}: [{{namespaces: {{matchLabels: {{ns: {namespace}}}}}}}]{protocols}}}")
}

#[test]
fn first_matching_rule_decides_in_each_direction() {
    let low = [("tcp", 80), ("udp", 53), ("sctp", 9003)];
    for tier in ["Admin", "Baseline"] {
        let rules = |list: &str, tcp| {
            let accepted = [("tcp", tcp), ("udp", 5353), ("sctp", 9003)];
            [
                entry("Accept", list, "y", &[]),
                entry("Deny", list, "y", &[]),
                entry("Deny", list, "z", &low),
                entry("Pass", list, "z", &low),
                entry("Accept", list, "x", &accepted),
                entry("Deny", list, "x", &[]),
            ]
            .join(", ")
        };
        let mut cluster = nine_pods();
        rule(&mut cluster, tier, 10, &format!("egress: [{}]", rules("to", 8080)));
        assert_ports(&cluster, "x/a y/a", "++++++");
        assert_ports(&cluster, "x/a z/a", "-+-+-+");
        assert_ports(&cluster, "x/a x/b", "-+-++-");
        let mut cluster = nine_pods();
        rule(&mut cluster, tier, 10, &format!("ingress: [{}]", rules("from", 80)));
        assert_ports(&cluster, "y/a x/a", "++++++");
        assert_ports(&cluster, "z/a x/a", "-+-+-+");
        assert_ports(&cluster, "x/b x/a", "+--++-");
    }
}

#[test]
fn order_of_rules_decides_between_pass_and_deny() {
    for (first, second, expected) in [("Deny", "Pass", "------"), ("Pass", "Deny", "++++++")] {
        let mut cluster = nine_pods();
        let rules = [entry(first, "from", "y", &[]), entry(second, "from", "y", &[])].join(", ");
        rule(&mut cluster, "Admin", 10, &format!("ingress: [{rules}]"));
        assert_ports(&cluster, "y/a x/a", expected);
    }
}

#[test]
fn tiers_decide_in_order() {
    let all = |action: &str| format!("ingress: [{{action: {action}, from: [{{namespaces: {{}}}}]}}]");
    let mut cluster = nine_pods();
    rule(&mut cluster, "Baseline", 0, &all("Deny"));
    restrict(&mut cluster, "{ingress: [{}]}");
    rule(&mut cluster, "Admin", 10, &all("Deny"));
    assert_ports(&cluster, "y/a x/a", "------");
    cluster.policies.remove(&ObjectName::new("", "c2"));
    rule(&mut cluster, "Admin", 10, &all("Pass"));
    assert_ports(&cluster, "y/a x/a", "++++++");
    cluster.policies.remove(&ObjectName::new("x", "p1"));
    assert_ports(&cluster, "y/a x/a", "------");
}

#[test]
fn lower_priority_value_decides_first() {
    let all = |action: &str| format!("egress: [{{action: {action}, to: [{{namespaces: {{}}}}]}}]");
    for (priority, expected) in [(60, "------"), (40, "++++++")] {
        let mut cluster = nine_pods();
        rule(&mut cluster, "Baseline", 0, &all("Accept"));
        rule(&mut cluster, "Admin", priority, &all("Pass"));
        rule(&mut cluster, "Admin", 50, &all("Deny"));
        assert_ports(&cluster, "x/a y/a", expected);
    }
}

#[test]
fn networks_match_pods_and_addresses_outside() {
    let rest = "{action: Accept, to: [{namespaces: {matchLabels: {ns: z}}}]}, {action: Deny, to: [{networks: [0.0.0.0/0, '::/0']}]}";
    for (action, expected) in [("Accept", "y/a z/a z/b z/c"), ("Deny", "z/a z/b z/c")] {
        let mut cluster = nine_pods();
        rule(
            &mut cluster,
            "Admin",
            10,
            &format!("egress: [{{action: {action}, to: [{{networks: [10.2.0.1/32]}}]}}, {rest}]"),
        );
        assert_eq!(destinations(&cluster, "TCP 80"), expected);
        assert!(
            !is_allowed(&cluster, "x/a 203.0.113.1 ICMP") && !is_allowed(&cluster, "x/a 2001:db8::1 TCP 80")
        );
    }
}

#[test]
fn nodes_are_selected_by_label() {
    let mut cluster = nine_pods();
    let rules = "egress: [{action: Accept, to: [{nodes: {matchLabels: {name: node2}}}]}, {action: Deny, to: [{nodes: {}}]}]";
    rule(&mut cluster, "Admin", 10, rules);
    assert!(is_allowed(&cluster, "x/a 192.0.2.2 TCP 80") && is_allowed(&cluster, "x/a 192.0.2.3 TCP 80"));
    assert!(!is_allowed(&cluster, "x/a 192.0.2.1 TCP 80"));
}

#[test]
fn named_port_has_the_protocol_that_the_pod_gives_it() {
    let mut cluster = nine_pods();
    let rules = "ingress: [{action: Accept, from: [{namespaces: {}}], protocols: [{destinationNamedPort: dns}]}, \
                 {action: Deny, from: [{namespaces: {}}]}]";
    rule(&mut cluster, "Admin", 10, rules);
    assert_ports(&cluster, "y/a x/a", "--+---");
    pod_mut(&mut cluster, "x/a").ports = Vec::new().into();
    assert_ports(&cluster, "y/a x/a", "------");
}

#[test]
fn pod_is_denied_to_itself_through_a_service_by_cluster_policies_alone() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{policyTypes: [Ingress, Egress]}");
    assert_eq!(verdict_on(&cluster, "x/a x/a TCP 80").ingress, Decision::Itself);
    rule(&mut cluster, "Admin", 10, "ingress: [{action: Deny, from: [{namespaces: {}}]}]");
    assert!(!is_allowed(&cluster, "x/a x/a TCP 80"));
}

#[test]
fn rule_with_an_unknown_field_fails_closed() {
    for unknown in [
        "from: [{regions: [eu]}]",
        "from: [{}]",
        "from: [{namespaces: {}}], protocols: [{quic: {}}]",
        "from: [{namespaces: {}}], when: night",
    ] {
        for (action, expected) in
            [("Accept", "x/b x/c y/a y/b y/c z/a z/b z/c"), ("Deny", ""), ("Pass", ""), ("Mirror", "")]
        {
            let mut cluster = nine_pods();
            let problems =
                rule(&mut cluster, "Admin", 10, &format!("ingress: [{{action: {action}, {unknown}}}]"));
            assert_eq!(problems.len(), 1, "{unknown}");
            assert_eq!(sources(&cluster, "TCP 80"), expected, "{action} {unknown}");
            assert!(is_allowed(&cluster, "x/a y/a TCP 80"));
            rule(&mut cluster, "Admin", 20, "ingress: [{action: Deny, from: [{namespaces: {}}]}]");
            assert_eq!(sources(&cluster, "TCP 80"), "", "an unusable rule must not accept");
        }
    }
}

#[test]
fn container_without_labels_escapes_no_deny_or_pass_rule() {
    for action in ["Deny", "Pass"] {
        let mut cluster = nine_pods();
        let selected =
            "[{namespaces: {matchLabels: {ns: y}}}], protocols: [{tcp: {destinationPort: {number: 80}}}]";
        let rules = format!(
            "ingress: [{{action: {action}, from: {selected}}}], egress: [{{action: {action}, to: {selected}}}]"
        );
        assert_eq!(rule(&mut cluster, "Admin", 1, &rules), []);
        assert!(verdict_on(&cluster, "10.3.0.9 x/a TCP 80").is_allowed());

        cluster.container_ranges = Some(["10.3.0.0/16", "192.0.2.0/24"].map(|it| it.parse().unwrap()).into());
        assert!(matches!(verdict_on(&cluster, "10.3.0.9 x/a TCP 80").ingress, Decision::Unlabelled(_)));
        assert!(matches!(verdict_on(&cluster, "x/a 10.3.0.9 TCP 80").egress, Decision::Unlabelled(_)));
        // These are another port, a known container, a node, and a container of a node without policies.
        for allowed in
            ["10.3.0.9 x/a TCP 81", "10.3.0.1 x/a TCP 80", "192.0.2.2 x/a TCP 80", "10.4.0.9 x/a TCP 80"]
        {
            assert!(verdict_on(&cluster, allowed).is_allowed(), "{allowed}");
        }
    }
}
