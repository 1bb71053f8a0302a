//! Tests commands against an agent that knows 5,000 peers.

use serde_json::Value;
use weave_status::samples::large::{mesh, mesh_with_faults};

use super::*;

fn node(nodes: u16) -> Node {
    Node::serving(FakeAgent::new(mesh(nodes)))
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_check_of_5000_nodes_tests_a_sample_with_every_node() {
    let node = node(5000);
    let output = node.weave(&["check"]);
    assert_eq!(output.exit, Exit::Done, "{}", output.err);
    let start = "5000 of 5000 nodes tested 74880 paths.\nThis is a sample of all 24995000 paths";
    assert!(output.out.starts_with(start), "{}", output.out);
    assert!(output.out.ends_with("All is well on the tested paths.\n"), "{}", output.out);
    // Each node gets one query for its paths, and one for its problems.
    assert_eq!(node.agent.requests().len(), 2 * 5000);
    assert_eq!(node.weave(&["check", "--all"]).exit, Exit::Usage);
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_check_of_named_nodes_tests_a_sample_or_all_their_paths() {
    let node = node(5000);
    let out = node.weave(&["check", "node4000", "node4001"]).out;
    assert!(out.starts_with("202 of 202 nodes tested 802 paths.\nThis is a sample:"), "{out}");
    let out = node.weave(&["check", "--all", "node4000", "node4001"]).out;
    assert!(out.starts_with("5000 of 5000 nodes tested 19994 paths.\nAll is well: "), "{out}");
}

#[test]
fn check_tests_all_paths_of_200_nodes_and_more_on_request() {
    let out = node(200).weave(&["check"]).out;
    assert!(out.starts_with("200 of 200 nodes tested 39800 paths.\nAll is well: "), "{out}");
    let out = node(1000).weave(&["check", "--all"]).out;
    assert!(out.starts_with("1000 of 1000 nodes tested 999000 paths.\nAll is well: "), "{out}");
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_bundle_of_5000_nodes_has_a_selection_unless_others_are_chosen() {
    let node = Node::serving(FakeAgent::new(mesh_with_faults()));
    let bundle = |args: &[&str]| {
        let output = node.weave(&[&["report", "--bundle", "-"], args].concat());
        let document: Value = serde_json::from_str(&output.out).expect(&output.err);
        let nodes = document["nodes"].as_array().unwrap();
        assert_eq!(document["omitted_nodes"], 5000 - nodes.len());
        let names: Vec<_> = nodes.iter().map(|node| node["nickname"].as_str().unwrap().to_owned()).collect();
        (names, output.err)
    };
    let (names, notes) = bundle(&[]);
    assert_eq!((names.len(), node.agent.requests().len()), (33, 66));
    assert!(["node0", "node1", "node2000", "node4990"].iter().all(|name| names.iter().any(|it| it == name)));
    assert!(notes.contains("the mesh has 5000 nodes"), "{notes}");
    assert_eq!(bundle(&["--node", "node77"]).0, ["node0", "node77"]);
    let (names, notes) = bundle(&["--all"]);
    assert_eq!(names.len(), 5000);
    assert!(notes.contains("node1031, 68 more."), "{notes}");
}

#[test]
fn summary_of_5000_peers_fits_a_screen() {
    let node = node(5000);
    let out = node.weave(&["status"]).out;
    assert!(out.contains("all 4999 other peers are reachable") && out.lines().count() < 40, "{out}");
    assert_eq!(node.weave(&["report", "-f", "/ipam/range"]).out, "10.32.0.0/12\n");
}
