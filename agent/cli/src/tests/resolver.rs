//! Tests the names of pods in Kubernetes. `tests/netns` has those of containers.

use weave_policy::{ClusterState, Pod, Policy};
use weave_proto::identity::ContainerIdentity;

use super::*;

/// Returns a cluster with a Deployment `web` in each namespace. The first has its pod on this node.
fn node_with(namespaces: &[&str]) -> Node {
    let object = r#"{"metadata": {"namespace": "other", "name": "closed"}, "spec": {"podSelector": {}}}"#;
    let (policy, _) = Policy::from_network_policy(&serde_json::from_str(object).unwrap());
    let mut cluster = ClusterState::default();
    cluster.policies.insert(policy.object_name(), policy);
    for (&namespace, number) in namespaces.iter().zip(3..) {
        let pod = Pod {
            namespace: namespace.into(),
            name: "web-5d9c-x7k2p".into(),
            workload: "web-5d9c[ReplicaSet]".into(),
            labels: [("pod-template-hash".to_owned(), "5d9c".to_owned())].into(),
            addresses: [std::net::Ipv4Addr::new(10, 32, 0, number).into()].into(),
            ..Pod::default()
        };
        cluster.pods.insert(pod.object_name(), pod.into());
    }
    let mut status = sample();
    let own = &mut status.ipam.as_mut().unwrap().allocations[0];
    let [namespace, workload, name] = [namespaces[0], "web", "web-5d9c-x7k2p"].map(str::to_owned);
    own.pod = Some(format!("{namespace}/{name}"));
    own.identity = Some(ContainerIdentity { namespace, workload, name });
    Node::serving(FakeAgent::with_policies(status, &cluster))
}

#[test]
fn each_name_of_a_pod_gives_the_same_answers() {
    let node = node_with(&["shop"]);
    let answers = |name: &str| {
        [&["ps", name][..], &["status", "policy", name], &["policy", "why", name, name, "80"]].map(
            |command| {
                let output = node.weave(command);
                assert_eq!(output.exit, Exit::Done, "{command:?}: {}", output.err);
                output.out
            },
        )
    };
    let expected = answers("shop/web-5d9c-x7k2p");
    let names = "web Shop/Web web.shop. http://web.shop/ web-5d9c-x7k2p shop/web[Deployment] shop/web-5d9c[ReplicaSet] \
                 b7c1f00dcafe 10.32.0.3 10.32.0.3/12";
    for name in names.split(' ') {
        assert_eq!(answers(name), expected, "{name}");
    }
}

#[test]
fn name_in_two_namespaces_is_ambiguous_unless_one_is_default() {
    let output = node_with(&["shop", "blog"]).weave(&["status", "policy", "web"]);
    let error =
        "weave: \"web\" is ambiguous. Write one of these:\n  blog/web-5d9c-x7k2p\n  shop/web-5d9c-x7k2p\n";
    assert_eq!((output.exit, output.err.as_str()), (Exit::Usage, error));
    let output = node_with(&["shop", "default"]).weave(&["status", "policy", "web"]);
    assert!(output.out.starts_with("Connections to default/web-"), "{}", output.out);
}

#[test]
fn error_for_an_unknown_name_lists_the_silent_nodes() {
    let node = node_with(&["shop"]);
    node.agent.silence("7a:3f:00:00:00:02".parse().unwrap());
    let output = node.weave(&["status", "policy", "shop/nobody"]);
    assert_eq!(output.exit, Exit::Usage);
    assert!(output.err.contains("cannot ask node2: no link"), "{}", output.err);
}

#[test]
fn beginning_of_an_id_changes_no_container() {
    let node = node_with(&["shop"]);
    let exits = ["b7c1", "b7c1f00dcafe"].map(|id| node.weave(&["dns-add", id, "-h", "further"]).exit);
    assert_eq!(exits, [Exit::Failed, Exit::Done]);
}

#[test]
fn nodes_are_found_as_printed_and_in_lists() {
    for name in ["NODE2.", "node node2", "7a:3f:00:00:00:02(node2)", "node1, node2"] {
        assert_eq!(node().weave(&["check", name]).exit, Exit::Done, "{name}");
    }
    assert!(node().weave(&["check", "ndoe2"]).err.ends_with("Did you mean node2?\n"));
}
