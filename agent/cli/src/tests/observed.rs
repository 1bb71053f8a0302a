//! Tests `weave policy check --observed` and `weave policy suggest` against an agent with a flow log.

use weave_lab::releases::{assert_kept, fields};
use weave_os::time::unix_time;
use weave_policy::ClusterState;

use super::*;

const CLOSED_DB: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: shop}
spec: {podSelector: {matchLabels: {app: db}}}
";

/// Returns a node of a cluster without policies. Each node has logged for three days, and has one flow from `web` to `db`.
fn node_with_flow(status: Status, protocol: &str, port: u16) -> Node {
    let end = |name| json!({"type": "workload", "namespace": "shop", "name": name, "kind": "Pod", "labels": {"app": name}});
    let (started, last) = (unix_time() - 3 * 86_400, unix_time() - 2 * 3600);
    let table =
        json!({"ends": [end("web"), end("db")], "rows": [[0, 1, protocol, port, null, [7, started, last]]]});
    let flows = json!({"started": started, "flows": table, "pending": 0, "now": unix_time(), "losses": []});
    Node::serving(FakeAgent::with_policies(status, &ClusterState::default()).with_flows(flows))
}

/// Returns the status of a mesh of one node.
fn alone() -> Status {
    let mut status = sample();
    let own = status.name;
    status.router.peers.retain(|peer| peer.name == own);
    status.ipam.as_mut().unwrap().shares.retain(|share| share.peer == own);
    status
}

fn check_observed(node: &Node, manifests: &str, options: &[&str]) -> Output {
    let file = node.dir.path().join("new.yaml");
    fs::write(&file, manifests).unwrap();
    node.weave(&[&["policy", "check", "--observed", file.to_str().unwrap()], options].concat())
}

#[test]
fn newly_denied_flow_is_listed_with_the_length_of_the_log() {
    let node = node_with_flow(alone(), "TCP", 5432);
    let output = check_observed(&node, CLOSED_DB, &[]);
    assert_eq!((output.exit, output.err.as_str()), (Exit::Failed, ""));
    assert_eq!(
        output.out,
        "SOURCE   DESTINATION PORT     CONNECTIONS LAST   WOULD BE DENIED BY\n\
         shop/web shop/db     TCP 5432 7           2h ago NetworkPolicy shop/closed (ingress)\n\
         \n\
         These manifests would deny 1 of 1 observed flows.\n\
         The log of 1 node reaches back 3d. A job that runs less often may be missing.\n"
    );
    assert!(node.agent.requests().contains(&r#"workloads ["shop"]"#.to_owned()));
    let json: serde_json::Value =
        serde_json::from_str(&check_observed(&node, CLOSED_DB, &["--json"]).out).unwrap();
    assert!(json["denied"][0]["conn"] == "TCP 5432" && json["complete"] == true, "{json}");
}

#[test]
fn released_fields_of_flows_exist() {
    let node = node_with_flow(alone(), "TCP", 5432);
    let names = |output: Output| fields(&output.out.parse().unwrap());
    assert_kept("json flows", names(node.weave(&["flows", "--json"])));
    assert_kept("json policy check --observed", names(check_observed(&node, CLOSED_DB, &["--json"])));
}

#[test]
fn success_needs_the_logs_of_all_nodes_and_a_manifest() {
    let harmless = CLOSED_DB.replace("app: db", "app: other");
    let node = node_with_flow(alone(), "TCP", 5432);
    assert_eq!(check_observed(&node, &harmless, &[]).exit, Exit::Done);
    assert_eq!(check_observed(&node, "# nothing", &[]).exit, Exit::Usage);
    let without_namespace = check_observed(&node, &CLOSED_DB.replace(", namespace: shop", ""), &[]);
    assert!(without_namespace.err.contains("applies only to the namespace default"));
    let output = check_observed(&node_with_flow(sample(), "TCP", 5432), &harmless, &[]);
    assert_eq!(output.exit, Exit::NotReady);
    assert!(output.err.starts_with("note: no answer from node3"), "{}", output.err);
}

#[test]
fn suggestion_fails_its_own_check_for_a_ping() {
    let suggest = |protocol, port, namespace| {
        node_with_flow(alone(), protocol, port).weave(&["policy", "suggest", namespace])
    };
    let guessed = suggest("TCP", 5432, "shop");
    assert_eq!(
        (guessed.exit, guessed.out.matches("# UNSURE: the log has no DNS").count()),
        (Exit::NotReady, 1)
    );
    assert!(guessed.err.ends_with("review the rules marked UNSURE in web-observed\n"), "{}", guessed.err);
    let exact = suggest("UDP", 53, "shop");
    assert_eq!((exact.exit, exact.out.matches("kind: NetworkPolicy").count()), (Exit::Done, 2));
    let ping = suggest("ICMP", 0, "shop");
    assert!(ping.exit == Exit::Failed && ping.err.contains("shop/web shop/db     ICMP"), "{}", ping.err);
    for namespace in ["empty", "../nodes"] {
        assert_eq!(suggest("TCP", 5432, namespace).exit, Exit::Usage);
    }
}

#[test]
fn packed_files_keep_their_names_and_must_be_complete() {
    let node = node_with_flow(alone(), "TCP", 5432);
    let file = |origin: &str, name: &str| format!("{origin} {} {name}\n{CLOSED_DB}", CLOSED_DB.len());
    let stream =
        [file("found", "a b/kustomization.yaml"), file("found", "a b/p.txt"), file("given", "/dev/fd/63")]
            .concat();
    let output = check_observed(&node, &format!("{stream}end\n"), &["--packed"]);
    let notes: Vec<_> = output.err.lines().filter_map(|line| line.split(": ").nth(1)).collect();
    assert_eq!((output.exit, notes), (Exit::Failed, vec!["a b/kustomization.yaml", "a b/p.txt"]));
    for length in [0, 10, stream.len() - 1, stream.len()] {
        let output = check_observed(&node, &stream[..length], &["--packed"]);
        assert!(output.exit == Exit::Usage && output.err.contains("incomplete"), "{}", output.err);
    }
}

#[test]
fn mistyped_namespace_gets_the_nearest_one() {
    let pod = weave_policy::Pod { namespace: "shop".into(), name: "web".into(), ..Default::default() };
    let cluster = ClusterState { pods: [(pod.object_name(), pod.into())].into(), ..ClusterState::default() };
    let flows = json!({"started": unix_time(), "flows": {"ends": [], "rows": []}, "pending": 0, "now": unix_time(), "losses": []});
    let node = Node::serving(FakeAgent::with_policies(alone(), &cluster).with_flows(flows));
    let output = node.weave(&["policy", "suggest", "shpo"]);
    assert!(output.exit == Exit::Usage && output.err.ends_with("Did you mean shop?\n"), "{}", output.err);
}

#[test]
fn period_limits_the_stated_reach_of_the_log() {
    let output = check_observed(&node_with_flow(alone(), "TCP", 5432), CLOSED_DB, &["--since=5h"]);
    assert!(output.out.contains("reaches back 5h"), "{}", output.out);
}
