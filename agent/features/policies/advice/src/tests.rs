//! Tests the replay and the suggestions. The suggested YAML is read back, and `weave_policy::evaluate` judges it.

mod doubts;
mod properties;
mod replay;
mod suggest;
mod two_days;

use std::sync::Arc;

use weave_flow_log::{End, Flow, FlowKey, Protocol, Workload};
use weave_policy::{ClusterState, NamedPort, Pod, Policy};

use crate::{Cluster, FlowName, Replay, Suggestion};

/// Returns a Deployment's pod. `name` is `NAMESPACE/NAME`, and `labels` is `KEY=VALUE,…`.
fn pod(name: &str, labels: &str) -> Pod {
    let (namespace, name) = name.split_once('/').unwrap();
    Pod {
        namespace: namespace.into(),
        name: format!("{name}-{labels}").into(),
        workload: format!("{name}[Deployment]").into(),
        labels: labels.split_terminator(',').map(|label| label.split_once('=').unwrap()).collect(),
        ..Pod::default()
    }
}

fn end(pod: &Pod) -> End {
    End::Workload(Workload::from(pod))
}

fn outside(address: &str) -> End {
    End::outside(address.parse().unwrap(), [])
}

/// Returns an allowed flow with one connection, which `node1` has counted.
fn flow(source: End, destination: End, protocol: Protocol, port: u16) -> Flow {
    let (source, destination) = (Arc::new(source), Arc::new(destination));
    let key = FlowKey { source, destination, protocol, port, denied_by: None };
    Flow {
        key,
        connections: 1,
        first: 10,
        last: 20,
        nodes: ["node1".to_owned()].into(),
        has_late_replies: false,
    }
}

fn tcp(source: &Pod, destination: &Pod, port: u16) -> Flow {
    flow(end(source), end(destination), Protocol::Tcp, port)
}

/// Returns these pods, and the NetworkPolicies in these documents.
fn state(pods: &[&Pod], policies: &[impl AsRef<str>]) -> ClusterState {
    let mut state = ClusterState::default();
    state.pods.extend(pods.iter().map(|&pod| (pod.object_name(), Arc::new(pod.clone()))));
    for text in policies.iter().map(AsRef::as_ref) {
        let object = serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        let (policy, problems) = Policy::from_network_policy(&object);
        assert_eq!(problems, [], "{text}");
        state.policies.insert(policy.object_name(), policy);
    }
    state
}

fn cluster(pods: &[&Pod], policies: &[&str]) -> Cluster {
    Cluster::new(state(pods, policies), "10.32.0.0/12".parse().ok(), None)
}

/// Returns what the suggested policies would do to these flows.
fn replay_suggestion(suggestion: &Suggestion, flows: &[Flow], cluster: &Cluster) -> Replay {
    crate::replay(flows, cluster, &cluster.with_manifests(&state(&[], &suggestion.policies)))
}

/// Returns each flow as `SOURCE DESTINATION PORT`.
fn lines<'a>(names: impl Iterator<Item = &'a FlowName>) -> Vec<String> {
    names.map(|name| format!("{} {} {}", name.source, name.destination, name.port)).collect()
}

#[test]
fn rule_with_a_named_port_is_an_opening() {
    let port = NamedPort { name: "sql".to_owned(), protocol: weave_policy::Protocol::Tcp, number: 5432 };
    let db = Pod { ports: Arc::new(vec![port]), ..pod("shop/db", "app=db") };
    let closed = "{metadata: {name: db, namespace: shop}, spec: {podSelector: {}}}";
    let open =
        "{metadata: {name: db, namespace: shop}, spec: {podSelector: {}, ingress: [{ports: [{port: sql}]}]}}";
    let before = state(&[&db], &[closed]);
    let after = state(&[&db], &[open]);
    let found = crate::openings(&before, &after);
    assert!(
        found.iter().any(|opening| opening.to_string().contains("TCP 5432 from any outside host")),
        "{found:?}"
    );
}

#[test]
fn new_rule_for_pods_that_do_not_run_is_found() {
    let db = pod("shop/db", "app=db");
    let admitting = |apps: &[&str]| {
        let peers = Vec::from_iter(
            apps.iter().map(|app| format!("{{podSelector: {{matchLabels: {{app: {app}}}}}}}")),
        );
        let spec = format!("{{podSelector: {{}}, ingress: [{{from: [{}]}}]}}", peers.join(", "));
        state(&[&db], &[&format!("{{metadata: {{name: db, namespace: shop}}, spec: {spec}}}")])
    };
    let (one, both) = (admitting(&["job"]), admitting(&["job", "guest"]));
    assert!(crate::openings(&one, &both).is_empty());
    assert_eq!(crate::policies_for_future_pods(&one, &both).len(), 1);
    assert!(crate::policies_for_future_pods(&both, &one).is_empty());
    assert!(
        crate::policies_for_future_pods(&state(&[&db], &[""; 0]), &both).is_empty(),
        "it was open before"
    );
}

#[test]
fn host_behind_a_gateway_is_not_judged_by_its_address() {
    let db = pod("shop/db", "app=db");
    let routed = End::Outside {
        exit: None,
        address: [192, 0, 2, 1].into(),
        domain: None,
        other_domains: Vec::new(),
        gateway: Some("node1".to_owned()),
    };
    let flows = [routed, outside("192.0.2.2")].map(|source| flow(source, end(&db), Protocol::Tcp, 5432));
    let closed = "{metadata: {name: closed, namespace: shop}, spec: {podSelector: {}}}";
    let replay = crate::replay(&flows, &cluster(&[&db], &[]), &cluster(&[&db], &[closed]));
    assert_eq!(lines(replay.denied.keys()), ["192.0.2.2 shop/db 5432"]);
}
