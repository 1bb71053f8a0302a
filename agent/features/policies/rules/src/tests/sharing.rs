//! Tests that equal data is in memory once.

use std::sync::Arc;

use arcstr::ArcStr;

use super::cluster::{nine_pods, pod};
use crate::{ClusterState, Compiler, Labels, ObjectName, Pod, PodPool};

fn replica(name: &str) -> Pod {
    Pod { name: name.into(), ..pod("x", "web", "10.1.0.9") }
}

fn shares_parts(a: &Pod, b: &Pod) -> bool {
    ArcStr::ptr_eq(&a.namespace, &b.namespace)
        && std::ptr::eq(a.workload.as_str(), b.workload.as_str())
        && ArcStr::ptr_eq(&a.labels.0, &b.labels.0)
        && Arc::ptr_eq(&a.ports, &b.ports)
        && ArcStr::ptr_eq(&a.node, &b.node)
}

#[test]
fn replicas_share_their_parts_also_after_a_restart() {
    let mut pool = PodPool::default();
    let pods = ["a", "b"].map(|name| pool.share(replica(name), None));
    assert_eq!(*pods[1], replica("b"));
    assert!(shares_parts(&pods[0], &pods[1]));
    let cluster =
        ClusterState { pods: pods.map(|pod| (pod.object_name(), pod)).into(), ..ClusterState::default() };
    let read: ClusterState = serde_json::from_str(&serde_json::to_string(&cluster).unwrap()).unwrap();
    assert_eq!(read, cluster);
    assert!(shares_parts(&read.pods[&ObjectName::new("x", "a")], &read.pods[&ObjectName::new("x", "b")]));
}

#[test]
fn known_pod_is_reused_only_if_it_is_unchanged() {
    let mut pool = PodPool::default();
    let known = pool.share(replica("a"), None);
    assert!(Arc::ptr_eq(&pool.share(replica("a"), Some(&known)), &known));
    assert!(pool.share(Pod { finished: true, ..replica("a") }, Some(&known)).finished);
}

#[test]
fn parts_of_deleted_pods_are_freed() {
    let mut pool = PodPool::default();
    let ports: Vec<_> = (0..1000)
        .map(|number| {
            let mut job = pod("x", "job", "10.1.0.9");
            Arc::make_mut(&mut job.ports)[0].number = number;
            Arc::downgrade(&pool.share(job, None).ports)
        })
        .collect();
    assert!(ports.iter().filter(|ports| ports.strong_count() > 0).count() < 10);
}

#[test]
fn snapshot_copies_only_pods_whose_addresses_differ() {
    let mut compiler = Compiler::new(nine_pods());
    // The API server still reports this address for x/b.
    compiler.set_attached([("10.1.0.2".parse().unwrap(), ObjectName::new("x", "a"))].into());
    let snapshot = compiler.snapshot();
    let copies = snapshot.pods.iter().filter(|(name, pod)| !Arc::ptr_eq(pod, &compiler.cluster().pods[name]));
    let copies: Vec<_> = copies.map(|(name, pod)| format!("{name} {:?}", pod.addresses)).collect();
    assert_eq!(copies, ["x/a [10.1.0.1, 10.1.0.2]", "x/b []"]);
}

#[test]
fn values_of_labels_are_never_taken_for_keys() {
    let mut labels = Labels::from([("b", ""), ("a", "c"), ("d", "x\0admin\0true")]);
    assert_eq!(
        ["a", "b", "c", "", "admin"].map(|key| labels.get(key)),
        [Some("c"), Some(""), None, None, None]
    );
    labels.insert("d", "e");
    assert_eq!(serde_json::to_string(&labels).unwrap(), r#"{"a":"c","b":"","d":"e"}"#);
}
