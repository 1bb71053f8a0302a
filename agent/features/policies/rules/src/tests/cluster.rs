//! Pods `a`, `b` and `c` in the namespaces `x`, `y` and `z`, and the policies of a test.

use std::net::IpAddr;
use std::sync::Arc;

use crate::{
    ClusterNetworkPolicy, ClusterState, Connection, Endpoint, NamedPort, Node, ObjectName, Pod, Policy,
    Problem, Protocol, Verdict, evaluate,
};
use serde::de::DeserializeOwned;

pub(crate) fn yaml<T: DeserializeOwned>(text: &str) -> T {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// Returns a pod with the labels `pod: NAME` and `tier: NAMESPACE`, and named ports.
pub(crate) fn pod(namespace: &str, name: &str, address: &str) -> Pod {
    let port = |name: &str, protocol, number| NamedPort { name: name.to_owned(), protocol, number };
    Pod {
        namespace: namespace.into(),
        name: name.into(),
        workload: format!("{name}[Pod]").into(),
        labels: [("pod", name), ("tier", namespace)].into(),
        addresses: [address.parse().unwrap()].into(),
        ports: vec![port("web", Protocol::Tcp, 80), port("dns", Protocol::Udp, 53)].into(),
        node: "node1".into(),
        ..Pod::default()
    }
}

/// Returns the cluster without policies. The pod `y/b` has the address 10.2.0.2.
pub(crate) fn nine_pods() -> ClusterState {
    let mut cluster = ClusterState::default();
    for (namespace, second) in [("x", 1), ("y", 2), ("z", 3)] {
        cluster.namespaces.insert(namespace.to_owned(), [("ns".to_owned(), namespace.to_owned())].into());
        for (name, last) in [("a", 1), ("b", 2), ("c", 3)] {
            add(&mut cluster, pod(namespace, name, &format!("10.{second}.0.{last}")));
        }
    }
    for (name, address) in [("node1", "192.0.2.1"), ("node2", "192.0.2.2")] {
        let labels = [("name".to_owned(), name.to_owned())].into();
        let node =
            Node { name: name.to_owned(), nickname: None, labels, addresses: vec![address.parse().unwrap()] };
        cluster.nodes.insert(name.to_owned(), node);
    }
    cluster
}

fn name(text: &str) -> ObjectName {
    let (namespace, name) = text.split_once('/').unwrap();
    ObjectName::new(namespace, name)
}

pub(crate) fn add(cluster: &mut ClusterState, pod: Pod) {
    cluster.pods.insert(pod.object_name(), pod.into());
}

/// Returns a pod such as `x/a`, to change it.
pub(crate) fn pod_mut<'a>(cluster: &'a mut ClusterState, pod: &str) -> &'a mut Pod {
    Arc::make_mut(cluster.pods.get_mut(&name(pod)).unwrap())
}

/// Adds a NetworkPolicy to the namespace `x`.
pub(crate) fn restrict(cluster: &mut ClusterState, spec: &str) -> Vec<Problem> {
    let object = format!("{{metadata: {{namespace: x, name: p{}}}, spec: {spec}}}", cluster.policies.len());
    let (policy, problems) = Policy::from_network_policy(&yaml(&object));
    cluster.policies.insert(policy.object_name(), policy);
    problems
}

/// Adds a ClusterNetworkPolicy that applies to the namespace `x`.
pub(crate) fn rule(cluster: &mut ClusterState, tier: &str, priority: u16, rules: &str) -> Vec<Problem> {
    let object = format!(
        "{{metadata: {{name: c{}}}, spec: {{tier: {tier}, priority: {priority}, \
         subject: {{namespaces: {{matchLabels: {{ns: x}}}}}}, {rules}}}}}",
        cluster.policies.len()
    );
    let (policy, problems) = Policy::from_cluster_network_policy(&yaml::<ClusterNetworkPolicy>(&object));
    cluster.policies.insert(policy.object_name(), policy);
    problems
}

/// Evaluates `SOURCE DESTINATION PROTOCOL PORT`. The ends are pods such as `x/a`, or addresses.
pub(crate) fn verdict_on<'a>(cluster: &'a ClusterState, connection: &str) -> Verdict<'a> {
    let words: Vec<_> = connection.split(' ').collect();
    let end = |text: &str| match text.parse::<IpAddr>() {
        Ok(address) => cluster.endpoint(address),
        Err(_) => Endpoint::from(&**cluster.pods.get(&name(text)).unwrap_or_else(|| panic!("no pod {text}"))),
    };
    let connection = Connection {
        source: end(words[0]),
        destination: end(words[1]),
        protocol: Protocol::from_name(words[2]).unwrap_or(Protocol::Other),
        port: words.get(3).map_or(0, |port| port.parse().unwrap()),
    };
    evaluate(cluster, &connection)
}

pub(crate) fn is_allowed(cluster: &ClusterState, connection: &str) -> bool {
    verdict_on(cluster, connection).is_allowed()
}

/// Returns the pods that may connect to `x/a` by this port.
pub(crate) fn sources(cluster: &ClusterState, port: &str) -> String {
    others(cluster, |pod| format!("{pod} x/a {port}"))
}

/// Returns the pods to which `x/a` may connect by this port.
pub(crate) fn destinations(cluster: &ClusterState, port: &str) -> String {
    others(cluster, |pod| format!("x/a {pod} {port}"))
}

fn others(cluster: &ClusterState, connection: impl Fn(&str) -> String) -> String {
    let names = cluster.pods.keys().map(ToString::to_string);
    let allowed = names.filter(|name| name != "x/a" && is_allowed(cluster, &connection(name)));
    allowed.collect::<Vec<_>>().join(" ")
}
