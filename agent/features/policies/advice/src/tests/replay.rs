//! Tests which flows count as newly denied.

use super::*;

const NO_POLICIES: &[&str] = &[];

/// Returns the policy `db` for the pods with `app: db`, with one ingress rule.
fn db_policy(rule: &str) -> String {
    let spec = format!("{{podSelector: {{matchLabels: {{app: db}}}}, ingress: [{rule}]}}");
    format!("{{metadata: {{namespace: shop, name: db}}, spec: {spec}}}")
}

fn from_app(app: &str) -> String {
    db_policy(&format!("{{from: [{{podSelector: {{matchLabels: {{app: {app}}}}}}}]}}"))
}

fn apply(flows: &[Flow], before: &Cluster, manifests: &ClusterState) -> Replay {
    crate::replay(flows, before, &before.with_manifests(manifests))
}

#[test]
fn only_flows_that_pass_today_are_newly_denied() {
    let [web, api, db] =
        ["web", "api", "db"].map(|name| pod(&format!("shop/{name}"), &format!("app={name}")));
    let mut refused = tcp(&web, &db, 22);
    refused.key.denied_by = Some("a policy that is gone".to_owned());
    let flows = [tcp(&web, &db, 5432), tcp(&api, &db, 5432), tcp(&web, &api, 80), refused];
    let replay = apply(&flows, &cluster(&[], &[&from_app("web")]), &state(&[], &[from_app("nobody")]));
    assert_eq!(lines(replay.denied.keys()), ["shop/web shop/db 5432"]);
    let denial = replay.denied.values().next().unwrap();
    assert_eq!(Vec::from_iter(&denial.denied_by), ["NetworkPolicy shop/db (ingress)"]);
    assert_eq!((replay.flows, replay.uncertain.len()), (3, 0));
}

#[test]
fn labels_of_running_pods_and_manifests_replace_those_in_the_log() {
    let (old, new, db) = (pod("shop/web", "app=old"), pod("shop/web", "app=web"), pod("shop/db", "app=db"));
    let flows = [tcp(&old, &db, 5432), tcp(&new, &db, 5432)];
    let policy = from_app("web");
    assert!(apply(&flows, &cluster(&[&new], &[]), &state(&[], &[&policy])).denied.is_empty());
    let relabelled = state(&[&pod("shop/web", "app=www")], NO_POLICIES);
    let replay = apply(&flows, &cluster(&[&new], &[&policy]), &relabelled);
    assert_eq!(replay.denied.values().map(|denial| denial.connections).collect::<Vec<_>>(), [2]);
}

#[test]
fn pods_of_a_stateful_set_keep_their_own_labels() {
    let labels = |index| format!("app=web,apps.kubernetes.io/pod-index={index}");
    let (first, second, db) =
        (pod("shop/web", &labels(0)), pod("shop/web", &labels(1)), pod("shop/db", "app=db"));
    let policy = db_policy("{from: [{podSelector: {matchLabels: {apps.kubernetes.io/pod-index: '0'}}}]}");
    let manifests = state(&[&pod("shop/web", "app=web")], &[policy]);
    let replay = apply(&[tcp(&first, &db, 1), tcp(&second, &db, 2)], &cluster(&[&first], &[]), &manifests);
    assert_eq!(lines(replay.denied.keys()), ["shop/web shop/db 2"]);
}

#[test]
fn node_keeps_reaching_only_its_own_pods() {
    let db = pod("shop/db", "app=db");
    let from_node = |name: &str, port| {
        let node = End::Node { name: name.to_owned(), address: "10.32.0.1".parse().ok() };
        flow(node, end(&db), Protocol::Tcp, port)
    };
    let flows = [from_node("node1", 1), from_node("node2", 2)];
    let replay = apply(&flows, &cluster(&[], &[]), &state(&[], &[from_app("web")]));
    assert_eq!(replay.denied.keys().map(|name| name.port).collect::<Vec<_>>(), [2]);
}

#[test]
fn flow_with_an_unknown_end_is_uncertain_if_its_policy_changes() {
    let unnamed = End::Unnamed { address: "10.32.0.9".parse().unwrap() };
    let flows = [flow(unnamed, end(&pod("shop/db", "app=db")), Protocol::Tcp, 5432)];
    let before = cluster(&[], &[&from_app("web")]);
    let changed = apply(&flows, &before, &state(&[], &[from_app("api")]));
    assert_eq!((changed.denied.len(), changed.uncertain.len()), (0, 1));
    assert!(apply(&flows, &before, &state(&[], &[from_app("web")])).uncertain.is_empty());
}

#[test]
fn block_matches_pods_if_it_has_their_whole_range() {
    let flows = [tcp(&pod("shop/web", "app=web"), &pod("shop/db", "app=db"), 5432)];
    for (block, is_denied, is_divided) in [
        ("cidr: 10.0.0.0/8", false, false),
        ("cidr: 0.0.0.0/0, except: [10.32.0.0/12]", true, false),
        ("cidr: 10.32.0.7/32", true, true),
    ] {
        let manifests = state(&[], &[db_policy(&format!("{{from: [{{ipBlock: {{{block}}}}}]}}"))]);
        let before = cluster(&[], &[]);
        assert_eq!(!apply(&flows, &before, &manifests).denied.is_empty(), is_denied, "{block}");
        assert_eq!(manifests.policies.values().any(|it| before.divides_pod_range(it)), is_divided, "{block}");
    }
}

#[test]
fn flow_is_uncertain_if_a_changed_policy_may_apply_to_its_unknown_end() {
    let (web, unnamed) =
        (end(&pod("other/web", "app=web")), End::Unnamed { address: "10.32.0.9".parse().unwrap() });
    let flows = [
        flow(web.clone(), End::Many, Protocol::Any, 0),
        flow(End::Many, web.clone(), Protocol::Any, 0),
        flow(unnamed, web, Protocol::Tcp, 80),
    ];
    for (direction, expected) in [("Ingress", "other/web (many) 0"), ("Egress", "10.32.0.9 other/web 80")] {
        let spec = format!("{{podSelector: {{}}, policyTypes: [{direction}]}}");
        let closed = format!("{{metadata: {{namespace: shop, name: closed}}, spec: {spec}}}");
        let manifests = state(&[], &[&closed]);
        assert_eq!(lines(apply(&flows, &cluster(&[], &[]), &manifests).uncertain.keys()), [expected]);
        assert!(apply(&flows, &cluster(&[], &[&closed]), &manifests).uncertain.is_empty());
    }
}
