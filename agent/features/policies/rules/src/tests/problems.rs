//! Tests that invalid fields are reported and allow nothing.

use super::cluster::{destinations, nine_pods, restrict, rule, sources};

#[test]
fn invalid_field_of_a_network_policy_is_named_and_allows_nothing() {
    for (rule, field) in [
        ("from: [{}]", "from[0]"),
        ("from: [{ipBlock: {cidr: 10.0.0.0/8}, podSelector: {}}]", "from[0]"),
        ("from: [{ipBlock: {cidr: 10.0.0.1}}]", "from[0].ipBlock.cidr"),
        ("from: [{ipBlock: {cidr: 10.0.0.0/8, except: [11.0.0.0/9]}}]", "from[0].ipBlock.except[0]"),
        (
            "from: [{podSelector: {matchExpressions: [{key: a, operator: In}]}}]",
            "from[0].podSelector.matchExpressions[0]",
        ),
        (
            "from: [{podSelector: {matchExpressions: [{key: a, operator: Like}]}}]",
            "from[0].podSelector.matchExpressions[0]",
        ),
        ("ports: [{port: 80}, {port: '80'}]", "ports[1].port"),
        ("ports: [{port: 70000}]", "ports[0]"),
        ("ports: [{port: 90, endPort: 80}]", "ports[0]"),
        ("ports: [{port: web, endPort: 80}]", "ports[0].endPort"),
        ("ports: [{protocol: tcp}]", "ports[0].protocol"),
    ] {
        let mut cluster = nine_pods();
        let problems = restrict(&mut cluster, &format!("{{ingress: [{{{rule}}}]}}"));
        assert_eq!(problems[0].field, format!("spec.ingress[0].{field}"));
        assert_eq!(sources(&cluster, "TCP 80"), "", "{rule}");
    }
}

#[test]
fn invalid_pod_selector_isolates_the_namespace() {
    let mut cluster = nine_pods();
    let problems =
        restrict(&mut cluster, "{podSelector: {matchExpressions: [{key: a, operator: Is}]}, ingress: [{}]}");
    assert_eq!(problems[0].field, "spec.podSelector.matchExpressions[0]");
    assert_eq!(
        (sources(&cluster, "TCP 80"), destinations(&cluster, "TCP 80")),
        (String::new(), String::new())
    );
    let problems = restrict(&mut cluster, "{policyTypes: [ingress]}");
    assert_eq!(problems[0].field, "spec.policyTypes[0]");
}

#[test]
fn invalid_field_of_a_cluster_policy_is_named() {
    let deny = "ingress: [{action: Deny, from: [{namespaces: {}}]}]";
    for (tier, priority, rules, field) in [
        ("Platform", 1, deny, "spec.tier"),
        ("Admin", 1001, deny, "spec.priority"),
        (
            "Admin",
            1,
            "ingress: [{action: Deny, from: [{networks: [10.0.0.0/8]}]}]",
            "spec.ingress[0].from[0]",
        ),
        ("Admin", 1, "ingress: [{action: Deny, to: [{namespaces: {}}]}]", "spec.ingress[0].from"),
        (
            "Admin",
            1,
            "egress: [{action: Deny, to: [{networks: [10.0.0.0]}]}]",
            "spec.egress[0].to[0].networks[0]",
        ),
        (
            "Admin",
            1,
            "egress: [{action: Deny, to: [{nodes: {}}], protocols: [{tcp: {destinationPort: {number: 0}}}]}]",
            "spec.egress[0].protocols[0].tcp.destinationPort",
        ),
    ] {
        let mut cluster = nine_pods();
        assert_eq!(rule(&mut cluster, tier, priority, rules)[0].field, field);
        assert!(
            sources(&cluster, "TCP 80").is_empty() || destinations(&cluster, "TCP 80").is_empty(),
            "{field}"
        );
    }
}
