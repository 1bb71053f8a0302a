use weave_proto::local::status::AbsentPeer;
use weave_status::samples::{peer, sample};

use super::columns::{path_text, rounded_age};
use super::*;

#[test]
fn table_is_the_one_in_the_manual() {
    let mut status = sample();
    let mut method = status.router.connections[0].method.clone().unwrap();
    (method.name, method.encrypted, method.round_trip_us) = (MethodName::Sleeve, true, Some(12_340));
    method.loss = Some(LossStatus { probes: 400, lost: 2, sustained: false });
    status.router.peers[1].method = Some(method);
    status.router.peers.pop();
    let absent =
        AbsentPeer { name: peer(3), overlay: "10.32.0.3".parse().ok(), underlay: None, last_seen: Some(0) };
    status.router.absent_peers.push(absent);
    let answer = |version: &str| NodeHealth::Answered {
        version: version.to_owned(),
        problems: status.problems.clone(),
    };
    let health = [(peer(1), answer("0.7.0")), (peer(2), answer("0.6.0"))].into();

    let printed = table(&list_nodes(&status, &health), 11_000).to_string();
    let page = include_str!("../../../../docs/reference/cli.md");
    assert!(page.contains(&format!("# weave nodes\n{printed}```")), "{printed}");
}

#[test]
fn online_node_without_a_path_says_so() {
    let nodes = list_nodes(&sample(), &BTreeMap::new());
    assert_eq!(Vec::from_iter(nodes.iter().map(path_text)), [None, Some("none".to_owned()), None]);
}

#[test]
fn ages_have_one_unit() {
    assert_eq!([0, 119, 120, 7200, 172_800].map(rounded_age), ["0 s", "119 s", "2 min", "2 h", "2 days"]);
}
