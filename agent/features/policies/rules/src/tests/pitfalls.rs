//! Tests cases that other implementations of network policies have got wrong.

use crate::{Decision, Node};

use super::cluster::{
    add, destinations, is_allowed, nine_pods, pod, pod_mut, restrict, sources, verdict_on, yaml,
};

#[test]
fn new_pod_is_isolated_before_it_has_an_address() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{podSelector: {}}");
    let mut new = pod("x", "new", "10.1.0.9");
    new.addresses.clear();
    add(&mut cluster, new);
    assert!(!is_allowed(&cluster, "y/a x/new TCP 80"));
}

#[test]
fn policy_of_a_finished_pod_does_not_apply_to_its_address() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: job}}}");
    let mut job = pod("x", "job", "10.1.0.1");
    job.finished = true;
    add(&mut cluster, job);
    assert!(is_allowed(&cluster, "10.2.0.1 10.1.0.1 TCP 80"));
}

#[test]
fn node_reaches_its_own_pods_under_default_deny() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{podSelector: {}}");
    assert_eq!(verdict_on(&cluster, "192.0.2.1 x/a TCP 80").ingress, Decision::OwnNode);
    assert!(!is_allowed(&cluster, "192.0.2.2 x/a TCP 80"));
}

#[test]
fn node_has_the_address_in_the_pod_network_too() {
    let object = "{metadata: {name: n, annotations: {weave-net/address: 10.32.0.1}}, \
                   status: {addresses: [{type: InternalIP, address: 192.0.2.9}]}}";
    let node = Node::from(&yaml::<crate::v1::Node>(object));
    assert_eq!(
        node.addresses.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["192.0.2.9", "10.32.0.1"]
    );
}

#[test]
fn isolated_pod_does_not_reach_services_of_its_node() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{policyTypes: [Egress]}");
    assert!(!is_allowed(&cluster, "x/a 192.0.2.1 TCP 10250"));
}

#[test]
fn pod_in_the_host_network_is_matched_only_by_the_nodes_address() {
    let mut cluster = nine_pods();
    let mut controller = pod("x", "ingress", "192.0.2.2");
    controller.host_network = true;
    add(&mut cluster, controller);
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: a}}, ingress: [{from: [{podSelector: {}}]}]}");
    assert!(!is_allowed(&cluster, "x/ingress x/a TCP 80"));
    restrict(
        &mut cluster,
        "{podSelector: {matchLabels: {pod: a}}, ingress: [{from: [{ipBlock: {cidr: 192.0.2.0/24}}]}]}",
    );
    assert!(is_allowed(&cluster, "x/ingress x/a TCP 80"));
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: ingress}}}");
    assert!(is_allowed(&cluster, "203.0.113.1 x/ingress TCP 80"));
}

#[test]
fn client_of_a_load_balancer_is_matched_by_its_own_address() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{ingress: [{from: [{ipBlock: {cidr: 203.0.113.0/24}}]}]}");
    assert!(is_allowed(&cluster, "203.0.113.7 x/a TCP 80"));
    assert!(!is_allowed(&cluster, "198.51.100.7 x/a TCP 80"));
}

#[test]
fn egress_to_a_service_depends_on_the_pods_behind_it() {
    let (service, mut cluster) = ("10.96.0.10/32", nine_pods());
    restrict(
        &mut cluster,
        &format!("{{policyTypes: [Egress], egress: [{{to: [{{ipBlock: {{cidr: {service}}}}}]}}]}}"),
    );
    assert_eq!(destinations(&cluster, "TCP 80"), "");
    restrict(
        &mut cluster,
        "{policyTypes: [Egress], egress: [{to: [{namespaceSelector: {matchLabels: {ns: y}}}]}]}",
    );
    assert_eq!(destinations(&cluster, "TCP 80"), "y/a y/b y/c");
}

#[test]
fn node_local_dns_needs_a_block_with_its_address() {
    let mut cluster = nine_pods();
    restrict(
        &mut cluster,
        "{policyTypes: [Egress], egress: [{to: [{namespaceSelector: {}}], ports: [{port: 53, protocol: UDP}]}]}",
    );
    assert!(!is_allowed(&cluster, "x/a 169.254.20.10 UDP 53"));
    restrict(&mut cluster, "{policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 169.254.20.10/32}}]}]}");
    assert!(is_allowed(&cluster, "x/a 169.254.20.10 UDP 53"));
}

#[test]
fn dns_address_of_the_agents_opens_only_dns_at_nodes() {
    let mut cluster = nine_pods();
    let addresses = vec!["10.47.0.1".parse().unwrap()];
    cluster.nodes.insert("hub".into(), Node { name: "hub".into(), addresses, ..Node::default() });
    for (rule, expected) in [
        ("to: [{ipBlock: {cidr: 169.254.67.83/32}}]", [true, true, false]),
        (
            "to: [{ipBlock: {cidr: 169.254.67.83/32}}], ports: [{port: 53, protocol: UDP}]",
            [true, false, false],
        ),
        ("to: [{ipBlock: {cidr: 169.254.67.83/32}}], ports: [{port: 22}]", [false; 3]),
        ("to: [{ipBlock: {cidr: 169.254.0.0/16}}]", [false; 3]),
    ] {
        cluster.policies.clear();
        restrict(&mut cluster, &format!("{{policyTypes: [Egress], egress: [{{{rule}}}]}}"));
        let allowed =
            ["UDP 53", "TCP 53", "TCP 22"].map(|port| is_allowed(&cluster, &format!("x/a 10.47.0.1 {port}")));
        assert_eq!(allowed, expected, "{rule}");
    }
}

#[test]
fn named_port_is_resolved_for_each_destination() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{policyTypes: [Egress], egress: [{ports: [{port: web}]}]}");
    pod_mut(&mut cluster, "x/b").ports = Vec::new().into();
    std::sync::Arc::make_mut(&mut pod_mut(&mut cluster, "x/c").ports)[0].number = 8080;
    assert_eq!(destinations(&cluster, "TCP 80"), "y/a y/b y/c z/a z/b z/c");
    assert_eq!(destinations(&cluster, "TCP 8080"), "x/c");
}

#[test]
fn pod_reaches_itself_through_its_service() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{policyTypes: [Ingress, Egress]}");
    assert!(is_allowed(&cluster, "x/a x/a TCP 80"));
}

#[test]
fn egress_rule_of_the_client_does_not_override_the_servers_policy() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: a}}, policyTypes: [Egress], egress: [{}]}");
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: b}}}");
    assert!(!is_allowed(&cluster, "x/a x/b TCP 80"));
}

#[test]
fn range_with_a_sign_is_refused() {
    for text in ["+10.2.0.0/16", "10.2.0.0/+16"] {
        assert!(crate::fields::parse_cidr(text).is_err(), "{text}");
    }
}

#[test]
fn invalid_rule_is_reported_and_does_not_affect_others() {
    let mut cluster = nine_pods();
    let problems = restrict(
        &mut cluster,
        "{ingress: [{from: [{ipBlock: {cidr: 10.2.0.0/33}}]}, {from: [{podSelector: {}}]}]}",
    );
    assert_eq!(
        problems[0].to_string(),
        "NetworkPolicy x/p0: spec.ingress[0].from[0].ipBlock.cidr: \"10.2.0.0/33\" is not a range of addresses such as 10.0.0.0/8"
    );
    assert_eq!(sources(&cluster, "TCP 80"), "x/b x/c");
    assert!(is_allowed(&cluster, "x/a y/a TCP 80"));
}

#[test]
fn implicit_denial_names_the_policies_that_isolate_the_pod() {
    let mut cluster = nine_pods();
    restrict(&mut cluster, "{podSelector: {}}");
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: a}}, ingress: [{ports: [{port: 443}]}]}");
    restrict(&mut cluster, "{podSelector: {matchLabels: {pod: b}}}");
    let verdict = verdict_on(&cluster, "y/a x/a TCP 80");
    assert_eq!(verdict.egress.to_string(), "allowed, no policy decides");
    assert_eq!(
        verdict.ingress.to_string(),
        "denied, no rule allows it in NetworkPolicy x/p0, NetworkPolicy x/p1"
    );
    let verdict = verdict_on(&cluster, "y/a x/a TCP 443");
    assert_eq!(verdict.ingress.to_string(), "allowed by NetworkPolicy x/p1, spec.ingress[0]");
}
