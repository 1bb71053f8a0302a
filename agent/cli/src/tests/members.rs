//! The commands of a locked mesh. In the sample, node1 is this node, node2 is online and node3 is offline.

use std::sync::Arc;

use serde_json::{Value, json};
use weave_api::control::fake::ADMIN_KEY;
use weave_proto::PeerKey;
use weave_proto::local::members::{LockCandidate, LockPreview};
use weave_proto::local::status::{
    InvitationState, InvitationStatus, MemberStatus, MembershipStatus, NatKind, NatStatus, Obstacle,
};
use weave_status::samples::{nickname, peer};

use super::*;

const INVITATION: &str = "5e1f09c2";

/// Returns the admin node. An open invitation has admitted node3 and node4, which is offline and owns nothing.
pub(super) fn locked_node() -> Node {
    let member = |number: u8| MemberStatus {
        name: peer(number),
        nickname: nickname(number),
        admitted_at: 1_798_761_600,
        invitation: (number > 2).then(|| INVITATION.to_owned()),
        has_admin_key: number == 1,
    };
    let invitation = InvitationStatus {
        id: INVITATION.to_owned(),
        state: InvitationState::Open,
        uses_left: 8,
        expires_at: Some(1_798_848_000),
    };
    let node = node();
    node.agent.change_list(|list| {
        *list = MembershipStatus {
            locked: true,
            admin: Some(peer(1)),
            admin_nickname: Some(nickname(1)),
            members: (1..=4).map(member).collect(),
            invitations: vec![invitation],
            ..MembershipStatus::default()
        };
    });
    node
}

pub(super) fn unlocked_node(change: impl FnOnce(&mut LockPreview)) -> Node {
    let candidate = |number: u8| LockCandidate {
        name: peer(number),
        nickname: Some(nickname(number)),
        key: (number < 4).then_some(PeerKey([number; 32])),
        reachable: number < 3,
        supported: number < 4,
    };
    let mut preview =
        LockPreview { kubernetes: false, gateway: true, peers: (1..=4).map(candidate).collect() };
    change(&mut preview);
    Node::serving(FakeAgent::new(sample()).with_preview(preview))
}

/// Runs a command, checks its exit status, and looks for each text in its output and its errors.
#[track_caller]
fn check(node: &Node, line: &str, exit: Exit, texts: &[&str]) -> Output {
    let output = node.weave(&Vec::from_iter(line.split(' ')));
    let all = format!("{}{}", output.out, output.err);
    assert_eq!(output.exit, exit, "{line}: {all}");
    assert_eq!(texts.iter().find(|text| !all.contains(**text)), None, "{line}: {all}");
    output
}

fn changes(node: &Node) -> Vec<Value> {
    let requests = node.agent.requests();
    requests.iter().filter_map(|line| line.strip_prefix("members ")?.parse().ok()).collect()
}

#[test]
fn lock_admits_exactly_the_peers_that_it_shows() {
    let node = unlocked_node(|_| {});
    let shown = [
        "00:03 offline   yes",
        "00:04 offline   no: its key is unknown",
        "unencrypted",
        "stays a gateway",
        "add --yes",
    ];
    check(&node, "lock", Exit::Usage, &shown);
    check(&node, "lock --yes", Exit::Done, &["The mesh is locked"]);
    check(&node, "lock --yes", Exit::Done, &["locked already"]);
    let keys = [1, 2, 3].map(|number| PeerKey([number; 32]));
    assert_eq!(changes(&node), [json!({ "action": "lock", "keys": keys })]);
}

#[test]
fn lock_names_the_agents_that_keep_no_member_list() {
    let node = unlocked_node(|preview| preview.peers[1..].iter_mut().for_each(|peer| peer.supported = false));
    check(&node, "lock --yes", Exit::Failed, &["agents of node2, node3 keep no member list"]);
    assert!(changes(&node).is_empty());
}

#[test]
fn lock_after_an_unlock_names_the_admin_node_before_it_asks() {
    let node = unlocked_node(|_| {});
    node.agent.change_list(|list| list.admin = Some(peer(2)));
    check(&node, "lock", Exit::Failed, &[&format!("only its admin node {} can lock it again", peer(2))]);
    node.agent.change_list(|list| list.admin = Some(peer(1)));
    check(&node, "lock --yes", Exit::Done, &["The mesh is locked"]);
}

#[test]
fn commands_on_the_wrong_node_say_what_to_do() {
    let in_kubernetes = unlocked_node(|preview| preview.kubernetes = true);
    for line in
        ["lock", "unlock", "invite", "invite --list", "revoke node2", "admin", "admin take-over missing"]
    {
        check(&in_kubernetes, line, Exit::Failed, &["`kubectl weave "]);
    }
    let (unlocked, member) = (unlocked_node(|_| {}), locked_node());
    member.agent.change_list(|list| (list.admin, list.admin_nickname) = (Some(peer(2)), Some(nickname(2))));
    for line in ["invite", "revoke --yes node3"] {
        check(&unlocked, line, Exit::Failed, &["`weave lock`"]);
        check(&member, line, Exit::Failed, &["only the admin node node2"]);
    }
    assert!([in_kubernetes, unlocked, member].iter().all(|node| changes(node).is_empty()));
}

#[test]
fn wrong_or_unconfirmed_commands_change_nothing() {
    let node = locked_node();
    node.agent.change_list(|list| list.members[3].nickname = nickname(2));
    for (line, exit, text) in [
        ("revoke node3", Exit::Usage, "add --yes"),
        ("unlock", Exit::Usage, "add --yes"),
        ("admin new-key", Exit::Usage, "add --yes"),
        ("revoke --yes node3,node1", Exit::Failed, "cannot revoke itself"),
        ("revoke --yes node3 shop", Exit::Failed, "no peer is called \"shop\""),
        ("revoke --yes node2", Exit::Failed, "node2 7a:3f:00:00:00:04 offline"),
        ("revoke --yes --invitation 00000000", Exit::Failed, "no invitation has the ID"),
        ("invite --cancel 5e1f", Exit::Usage, "eight hexadecimal digits"),
        ("invite --uses 0", Exit::Usage, "--uses"),
        ("invite --for 0s", Exit::Usage, "--for"),
        ("invite --list --uses 2", Exit::Usage, "--list"),
    ] {
        check(&node, line, exit, &[text]);
    }
    assert!(changes(&node).is_empty());
}

#[test]
fn revoke_names_uninformed_nodes_and_can_be_repeated() {
    let node = locked_node();
    for _ in 0..2 {
        let texts = ["Revoked node4.", "2 of 3 nodes know", "node3: offline", "addresses of node4 are free."];
        assert_eq!(check(&node, "revoke --yes node4", Exit::Done, &texts).err, "");
    }
    check(&node, "revoke --yes --no-wait node3", Exit::Done, &["All 2 nodes know", "node3 are not free yet"]);
    check(&node, "nodes", Exit::Done, &["revoked"]);
}

#[test]
fn revoke_prints_all_but_fails_without_a_connected_node() {
    let run = |line, texts: &[&str]| {
        let node = locked_node();
        node.agent.silence(peer(2));
        check(&node, line, Exit::NotReady, texts);
    };
    // Each command waits for five seconds.
    std::thread::scope(|scope| {
        scope.spawn(|| run("revoke --yes node4", &["node2: has not confirmed", "node4 are free."]));
        run("revoke --yes --json node4", &["pending", "addresses_free"]);
    });
}

#[test]
fn revoke_by_invitation_cancels_it_first() {
    let node = locked_node();
    let output = check(&node, "revoke --yes --no-wait --json --invitation 5E1F09C2", Exit::Done, &[]);
    let result: Value = output.out.parse().unwrap();
    assert_eq!(result["cancelled"], json!([INVITATION]));
    assert_eq!(result["revoked"][0], json!({ "name": "node3", "peer": peer(3), "addresses_free": false }));
    assert_eq!(result["nodes"][1], json!({ "name": "node2", "peer": peer(2), "state": "done" }));
    assert_eq!(changes(&node)[0]["action"], "cancel");
    assert_eq!(changes(&node)[1]["peers"], json!([peer(3), peer(4)]));
}

#[test]
fn revoke_warns_about_a_hub_and_a_former_admin() {
    let node = locked_node();
    node.agent.change_list(|list| list.members[1].has_admin_key = true);
    node.agent.change(|Status { router, .. }| {
        router.nat =
            Some(NatStatus { kind: NatKind::KeepsPorts, address: "192.0.2.1:6783".parse().unwrap() });
        for (index, obstacle, via) in [(1, Obstacle::Nat, None), (2, Obstacle::TwoNats, Some(peer(2)))] {
            let mut method = router.connections[0].method.clone().unwrap();
            (method.obstacle, method.via) = (Some(obstacle), via);
            (router.peers[index].method, router.peers[index].reachable) = (Some(method), true);
        }
        Arc::make_mut(&mut router.peers[1].links)[1].established = true;
    });
    check(
        &node,
        "revoke node2",
        Exit::Usage,
        &["node2 was the admin node", "public address", "cuts off node3."],
    );
    assert!(!check(&node, "revoke node3", Exit::Usage, &[]).err.contains("note"));
    node.agent.change(|Status { router, .. }| router.peers[0].links = router.peers[1].links.clone());
    check(&node, "revoke node2", Exit::Usage, &["packets to node3 lose their relay"]);
}

#[test]
fn lists_show_absent_members_and_their_invitations() {
    let node = locked_node();
    let table = check(&node, "nodes", Exit::Done, &["INVITATION"]).out;
    let last = table.lines().last().unwrap();
    assert!(last.starts_with("node4 ") && last.ends_with("2027/01/01 00:00:00 5e1f09c2   -"), "{table}");
    let printed = check(&node, "invite --list", Exit::Done, &[]).out;
    assert!(include_str!("../../../../docs/reference/cli.md").contains(&printed), "{printed}");
    check(&node, "invite --cancel 5e1f09c2", Exit::Done, &["Cancelled", "has admitted node3, node4"]);
    check(&node, "invite --cancel 5e1f09c2", Exit::Done, &["ended already"]);
}

#[test]
fn rmpeer_says_that_the_node_stays_a_member() {
    check(&locked_node(), "rmpeer --yes node3", Exit::Done, &["stays a member", "`weave revoke NODE`"]);
}

#[test]
fn backup_is_private_keeps_other_files_and_survives_editors() {
    let node = locked_node();
    let file = node.dir.path().join("backup");
    check(&node, &format!("admin backup {}", file.display()), Exit::Done, &[]);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    for bytes in weave_os::text::encodings(&fs::read_to_string(&file).unwrap()) {
        fs::write(&file, &bytes).unwrap();
        check(&node, &format!("admin backup {}", file.display()), Exit::Done, &["Nothing has changed"]);
        assert_eq!(fs::read(&file).unwrap(), bytes);
        check(&node, &format!("admin take-over {}", file.display()), Exit::Done, &["admin node now"]);
        assert_eq!(changes(&node).pop().unwrap()["key"], ADMIN_KEY.trim());
    }
    for (earlier, exit, kept) in
        [("another key", Exit::Failed, "another key"), ("first line\nold", Exit::Done, ADMIN_KEY)]
    {
        fs::write(&file, earlier).unwrap();
        check(&node, &format!("admin backup {}", file.display()), exit, &[]);
        assert_eq!(fs::read_to_string(&file).unwrap(), kept);
    }
}

#[test]
fn revoked_node_is_not_shown_as_often_off() {
    let node = locked_node();
    let marked = format!("{},{},{INVITATION}", peer(3), peer(4));
    node.agent.change_list(|list| list.settings = [("often-off".to_owned(), marked)].into());
    check(&node, "revoke --yes node4", Exit::Done, &[]);
    check(&node, "set", Exit::Done, &["node3,5e1f09c2"]);
}

#[test]
fn cut_off_admin_node_warns_before_it_revokes_all_members() {
    let node = locked_node();
    node.agent.change(|status| status.router.peers[1].reachable = false);
    check(&node, "revoke node2 node3 node4", Exit::Usage, &["may be out of date", "old snapshot"]);
    assert!(!check(&node, "revoke node2", Exit::Usage, &[]).err.contains("old snapshot"));
    assert!(changes(&node).is_empty());
}
