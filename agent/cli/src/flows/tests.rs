use std::sync::Arc;

use weave_flow_log::{End, Flow, FlowKey, Protocol};

use super::follow::KnownFlows;
use super::text::FollowColumns;
use super::*;

const NOW: u64 = 1_800_000_000;

/// Returns a flow from a container with this name to a node.
fn flow(name: &str, last: u64) -> Flow {
    let source = Arc::new(End::Container { name: name.to_owned(), workload: None });
    let destination = Arc::new(End::Node { name: "a".to_owned(), address: None });
    let key = FlowKey { source, destination, protocol: Protocol::Udp, port: 53, denied_by: None };
    Flow {
        key,
        connections: 7,
        first: NOW - 3 * 86_400,
        last,
        nodes: ["a".to_owned()].into(),
        has_late_replies: false,
    }
}

#[test]
fn flows_are_printed_without_control_characters() {
    let mut denied = flow("x\n\u{1b}[2J", NOW - 7200);
    denied.key.denied_by = Some("NetworkPolicy shop/db".to_owned());
    let line = FollowColumns::default().line(&denied);
    assert_eq!(line, "2027/01/15 06:00:00 x??[2J -> node a UDP 53 denied by NetworkPolicy shop/db");
    let (oldest_start, newest_start) = (Some(NOW - RETENTION), Some(NOW - 90));
    let flows = vec![flow("web", NOW - 5), denied];
    let report = FlowReport { flows, answered: 2, gaps: Vec::new(), oldest_start, newest_start };
    let expected = "\
SOURCE DESTINATION PORT   CONNECTIONS FIRST  LAST   VERDICT
web    node a      UDP 53 7           3d ago 5s ago allowed
x??[2J node a      UDP 53 7           3d ago 2h ago denied by NetworkPolicy shop/db

The logs of 2 nodes reach back between 90s and 7d.
";
    assert_eq!(text::table(&report, None, NOW), expected);
}

#[test]
fn json_has_the_documented_fields() {
    let expected = concat!(
        r#"{"source":{"type":"container","name":"web"},"destination":{"type":"node","name":"a"},"protocol":"UDP","port":53,"#,
        r#""denied_by":null,"connections":7,"first":1799740800,"last":1800000000,"nodes":["a"],"allowed":true}"#
    );
    assert_eq!(text::json_line(&flow("web", NOW)).unwrap(), expected);
}

#[test]
fn follow_prints_a_flow_again_only_after_a_pause() {
    let mut known = KnownFlows::default();
    let printed = [0, 0, 30, 95, 200].map(|seconds| known.update(&[flow("web", NOW + seconds)]).len());
    assert_eq!(printed, [1, 0, 0, 0, 1]);
}

#[test]
fn invalid_periods_and_networks_are_refused() {
    let seconds = |text| parse_since(text).unwrap().seconds_ago;
    assert_eq!(["90s", " 10m ", "7d", "1w"].map(seconds), [90, 600, RETENTION, RETENTION]);
    for text in ["", "10", "0s", "8d", "-1h", "2001-01-01", "99999999999999999999d"] {
        assert!(parse_since(text).is_err(), "{text}");
    }
    let folder = tempfile::tempdir().unwrap();
    let is_valid =
        |text: &str| parse_name(text).is_ok() && check_network(&AgentClient::at(folder.path()), text).is_ok();
    assert!(["shop/web", "10.0.0.0/8", "fd00::1"].into_iter().all(is_valid));
    assert!(![" ", "10.0.0.0/33", &"x".repeat(400)].into_iter().any(is_valid));
}
