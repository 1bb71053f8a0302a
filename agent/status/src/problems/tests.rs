//! Breaks a healthy status in one way after the other, and checks the reported problem.

use std::sync::Arc;

use weave_node::firewall::DropReason;
use weave_proto::local::status::{
    ConnectionState, ConnectionStatus, InvitationState, InvitationStatus, LossStatus, MembershipStatus,
    MethodName, MethodStatus, Obstacle, PeerStatus, ProblemCategory, ProblemStatus, RejectedMethod,
    RevokedStatus, Severity, ShareStatus, Status, TargetStatus,
};
use weave_reporting::notes::ProblemKind;

use super::*;
use crate::samples::{connection, nickname, peer, sample};

const START: u64 = 1_795_250_000;
const NO_ANSWER: &str = "no answer";

/// Returns the status of a node that is connected to one other peer.
fn healthy() -> Status {
    let mut status = sample();
    status.problems.clear();
    status.router.connections.retain(|connection| connection.state == ConnectionState::Established);
    status.router.peers.truncate(2);
    status.router.peers[1].method = status.router.connections[0].method.clone();
    status.ipam.as_mut().unwrap().shares.truncate(2);
    status
}

impl ProblemTracker {
    fn lines(&mut self, status: &Status, now: u64) -> Vec<ProblemStatus> {
        let mut status = status.clone();
        self.update(&mut status, Vec::new(), now);
        status.problems
    }
}

fn let_allocator_wait(status: &mut Status, state: &str) {
    let ipam = status.ipam.as_mut().unwrap();
    (ipam.ready, ipam.state) = (false, state.to_owned());
}

/// Adds a peer that owns addresses.
fn add_owner(status: &mut Status, peer: PeerStatus) {
    let shares = &mut status.ipam.as_mut().unwrap().shares;
    shares.push(ShareStatus { peer: peer.name, reachable: peer.reachable, ..shares[1].clone() });
    status.router.peers.push(peer);
}

/// Returns the problems of a healthy status after a change, as `kind: summary: detail`.
fn problems_after(change: impl FnOnce(&mut Status)) -> Vec<String> {
    let mut status = healthy();
    change(&mut status);
    let text = |ProblemStatus { category, summary, detail, .. }: ProblemStatus| {
        let detail = detail.map(|detail| format!(": {detail}")).unwrap_or_default();
        format!("{}: {summary}{detail}", category.name())
    };
    ProblemTracker::default().lines(&status, START).into_iter().map(text).collect()
}

#[test]
fn healthy_status_has_no_problems() {
    assert_eq!(problems_after(|_| {}), [""; 0]);
}

#[test]
fn joiner_with_another_secret_needs_a_new_invitation() {
    for (admin, other_secret, expected) in
        [(None, true, true), (None, false, false), (Some(peer(2)), true, false)]
    {
        let mut status = healthy();
        status.membership =
            Some(Arc::new(MembershipStatus { locked: true, admin, ..MembershipStatus::default() }));
        let dial = connection(8, ConnectionState::Retrying, "refused");
        status.router.connections.push(ConnectionStatus { outbound: true, peer: None, other_secret, ..dial });
        let lines = ProblemTracker::default().lines(&status, START);
        let mut remedies = lines.iter().filter_map(|line| line.remedy.as_ref());
        assert_eq!(remedies.any(|remedy| remedy.contains("new invitation")), expected, "{lines:?}");
    }
}

/// Returns a locked mesh from which one node was reset.
fn mesh_after_reset() -> MembershipStatus {
    let used =
        InvitationStatus { id: "1".to_owned(), state: InvitationState::Used, uses_left: 0, expires_at: None };
    MembershipStatus { locked: true, invitations: vec![used], ..MembershipStatus::default() }
}

/// Returns the status of a member with this number of targets, one of which fails.
fn with_failing_target(mesh: &MembershipStatus, info: &str, targets: usize) -> Status {
    let mut status = healthy();
    status.membership = Some(Arc::new(mesh.clone()));
    status.router.targets =
        (0..targets).map(|it| TargetStatus { target: it.to_string(), problem: None }).collect();
    let dial = connection(9, ConnectionState::Retrying, info);
    status.router.connections.push(ConnectionStatus {
        unanswered: info == NO_ANSWER,
        revoked: info.ends_with("was revoked"),
        ..dial
    });
    status
}

#[test]
fn former_member_is_no_problem_unless_it_is_the_only_target() {
    let whole = MembershipStatus { locked: true, ..MembershipStatus::default() };
    let reset = mesh_after_reset();
    let old = RevokedStatus { name: peer(9), nickname: nickname(9) };
    let revoked = MembershipStatus { revoked: vec![old], ..mesh_after_reset() };
    let refusal = format!("peer {}(old) was revoked", peer(9));
    for (mesh, info, targets, expected) in [
        (&whole, NO_ANSWER, 2, 1),
        (&reset, NO_ANSWER, 2, 0),
        (&reset, NO_ANSWER, 1, 1),
        (&revoked, refusal.as_str(), 2, 0),
        (&revoked, refusal.as_str(), 1, 1),
        (&revoked, &format!("peer {}(old) was revoked", peer(10)), 2, 0),
        (&revoked, "another version", 2, 1),
    ] {
        let found = ProblemTracker::default().lines(&with_failing_target(mesh, info, targets), START);
        assert_eq!(found.len(), expected, "{info} with {targets} targets: {found:?}");
    }
}

#[test]
fn revoked_node_with_a_new_name_is_no_problem() {
    for (revoked, expected) in [(true, 0), (false, 1)] {
        let mut status = healthy();
        let refused = connection(9, ConnectionState::Failed, "refused");
        status.router.connections.push(ConnectionStatus {
            outbound: false,
            peer: Some(peer(9)),
            revoked,
            ..refused
        });
        assert_eq!(ProblemTracker::default().lines(&status, START).len(), expected, "{revoked}");
    }
}

#[test]
fn former_member_does_not_excuse_a_new_target() {
    let mut tracker = ProblemTracker::default();
    for (targets, expected) in [(2, 0), (3, 1), (2, 0)] {
        let status = with_failing_target(&mesh_after_reset(), NO_ANSWER, targets);
        assert_eq!(tracker.lines(&status, START).len(), expected, "{targets} targets");
    }
}

#[test]
fn each_fault_is_reported_once() {
    let found = problems_after(|status| {
        let text = "cannot create weave-vx: no VXLAN".to_owned();
        let_allocator_wait(status, "waiting for founders");
        status.node.problems = vec![text];
    });
    let expected = [
        "not_ready: no pod can be attached: waiting for founders",
        "node_not_configured: the node is not fully configured: cannot create weave-vx: no VXLAN",
    ];
    assert_eq!(found, expected);

    let found = problems_after(|status| {
        let ipam = status.ipam.as_mut().unwrap();
        ipam.lost = vec![ipam.allocations[0].clone()];
        ipam.free = Some(52_000);
    });
    let expected = [
        "lost_containers: containers have no connectivity, because their addresses now belong to another peer: \
         default/web-1 (10.32.0.3)",
        "few_addresses: few addresses are free: 52000 of 1048576 on the reachable peers",
    ];
    assert_eq!(found, expected);

    let found = problems_after(|status| status.node.warnings = vec!["the disk is full".to_owned()]);
    assert_eq!(found, ["warning: the disk is full"]);
}

#[test]
fn unreachable_peer_is_named_with_its_last_error_although_it_is_no_longer_listed() {
    let mut failed = connection(2, ConnectionState::Retrying, "no answer");
    failed.peer = Some(peer(2));
    let found = problems_after(|status| {
        status.router.peers.truncate(1);
        status.router.connections = vec![failed];
        status.ipam.as_mut().unwrap().shares[1].reachable = false;
    });
    assert_eq!(found, ["unreachable_peers: 1 of 1 peers unreachable: node2 (last error: no answer)"]);
}

#[test]
fn deleted_node_is_no_problem_and_gets_no_query() {
    for listed_peers in [2, 1] {
        let found = problems_after(|status| {
            status.router.peers[1].reachable = false;
            status.router.peers.truncate(listed_peers);
            let dial = connection(2, ConnectionState::Retrying, NO_ANSWER);
            status.router.connections =
                vec![ConnectionStatus { peer: Some(peer(2)), outbound: true, unanswered: true, ..dial }];
            let share = &mut status.ipam.as_mut().unwrap().shares[1];
            share.reachable = false;
            share.node_deleted = true;
            assert_eq!(Vec::from_iter(crate::peers::expected_nodes(status).into_keys()), [peer(1)]);
        });
        assert_eq!(found, [""; 0]);
    }
}

#[test]
fn owner_that_has_never_proved_its_key_is_named() {
    for (outside, also) in [(false, ""), (true, "outside the cluster, keeps its addresses; ")] {
        let found = problems_after(|status| {
            status.router.peers.truncate(1);
            status.router.connections.clear();
            let share = &mut status.ipam.as_mut().unwrap().shares[1];
            (share.reachable, share.nickname, share.outside) = (false, None, outside);
            share.key_unproved = true;
        });
        let named = format!("{} ({also}has never proved its key to this agent)", peer(2));
        assert_eq!(found, [format!("unreachable_peers: 1 of 1 peers unreachable: {named}")]);
    }
}

#[test]
fn peer_that_has_left_is_no_problem_unless_its_node_refuses() {
    let after_leaving = |error: &str, is_listed: bool| {
        problems_after(|status| {
            status.ipam.as_mut().unwrap().shares.truncate(1);
            status.router.peers[1].reachable = false;
            status.router.peers.truncate(1 + usize::from(is_listed));
            let dial = connection(2, ConnectionState::Retrying, error);
            status.router.connections = vec![ConnectionStatus {
                peer: Some(peer(2)),
                outbound: true,
                unanswered: error == NO_ANSWER,
                ..dial
            }];
        })
    };
    assert_eq!(after_leaving("the other side is stopping", true), [""; 0]);
    assert_eq!(after_leaving(NO_ANSWER, false), [""; 0]);
    assert_eq!(after_leaving("another mesh secret", false).len(), 1);
}

#[test]
fn failing_connection_is_reported_between_attempts_but_not_that_to_the_peer_itself() {
    for state in [ConnectionState::Retrying, ConnectionState::Connecting] {
        let found = problems_after(|status| {
            status.router.connections.push(connection(9, state, "connection refused"));
            status.router.connections.push(connection(
                3,
                ConnectionState::Failed,
                "cannot connect to ourself",
            ));
            status.router.connections.push(connection(8, ConnectionState::Failed, "another mesh secret"));
        });
        let expected = "failed_connections: connections fail: 10.0.0.9:6783 (connection refused), from 10.0.0.8 (another \
                        mesh secret)";
        assert_eq!(found, [expected]);
    }
}

#[test]
fn path_is_a_problem_if_there_is_none_or_a_faster_one_is_blocked() {
    let with_method = |change: fn(&mut MethodStatus)| {
        problems_after(|status| change(status.router.peers[1].method.as_mut().unwrap()))
    };
    let found = with_method(|method| {
        method.name = MethodName::None;
        "no reply".clone_into(&mut method.reason);
    });
    assert_eq!(found, ["no_path: packets do not reach the pods of 1 of 1 peers: node2 (no reply)"]);
    let found = with_method(|method| {
        method.name = MethodName::Quic;
        method.blocked = vec![MethodName::FastDp, MethodName::Sleeve];
    });
    let expected =
        "slow_path: packets to 1 of 1 peers take a slower path: node2 (quic, no reply on fastdp and sleeve)";
    assert_eq!(found, [expected]);
    // Encryption is required, so `sleeve` is the fastest method.
    let found = with_method(|method| {
        method.name = MethodName::Sleeve;
        method.rejected = vec![RejectedMethod {
            name: "fastdp".to_owned(),
            reason: "unencrypted".to_owned(),
            is_silent: false,
        }];
    });
    assert_eq!(found, [""; 0]);
}

#[test]
fn packet_loss_is_a_problem_only_if_it_is_sustained() {
    let mut status = healthy();
    let mut problems_with = |sustained| {
        let loss = LossStatus { probes: 600, lost: 31, sustained };
        status.router.peers[1].method.as_mut().unwrap().loss = Some(loss);
        ProblemTracker::default().lines(&status, START)
    };
    assert!(problems_with(false).is_empty());
    let [problem] = problems_with(true).try_into().unwrap();
    assert_eq!(
        (problem.category, problem.detail.as_deref()),
        (ProblemCategory::PacketLoss, Some("node2 (5 %)"))
    );
}

#[test]
fn missing_path_has_a_next_step() {
    let mut status = healthy();
    status.router.peers[1].method.as_mut().unwrap().name = MethodName::None;
    let [problem] = ProblemTracker::default().lines(&status, START).try_into().unwrap();
    assert!(problem.remedy.as_ref().unwrap().starts_with("run `weave check`"), "{problem:?}");
}

#[test]
fn advice_for_a_slow_path_names_only_the_blocked_port() {
    let mut status = healthy();
    status.router.peers[1].method.as_mut().unwrap().blocked = vec![MethodName::FastDp];
    let [problem] = ProblemTracker::default().lines(&status, START).try_into().unwrap();
    assert!(problem.remedy.as_ref().unwrap().starts_with("open UDP 6784 in both directions"), "{problem:?}");
}

#[test]
fn path_too_narrow_for_a_restart_is_reported_once_it_is_measured() {
    let count = |pod_mtu, path_mtu, is_measuring| {
        let found = problems_after(|status| {
            status.node.mtu = Some(pod_mtu);
            let method = status.router.peers[1].method.as_mut().unwrap();
            method.mtu = Some(path_mtu);
            method.measuring_mtu = is_measuring;
        });
        found.len()
    };
    assert_eq!(count(1450, 1100, false), 1);
    assert_eq!(count(1450, 1100, true), 0);
    assert_eq!(count(1450, 1230, false), 0);
    assert_eq!(count(1000, 1000, false), 0, "the operator has chosen this MTU");
}

#[test]
fn problem_keeps_the_time_when_it_began() {
    let mut tracker = ProblemTracker::default();
    let mut status = healthy();
    let mut since = |status: &Status, now| {
        let problems = tracker.lines(status, START + now);
        problems.iter().map(|problem| (problem.since - START, problem.detail.clone())).collect::<Vec<_>>()
    };
    let_allocator_wait(&mut status, "waiting for founders");
    assert_eq!(
        since(&status, 5),
        [(0, Some("waiting for founders".to_owned()))],
        "it may be older than the agent"
    );
    let_allocator_wait(&mut status, "waiting for an address");
    assert_eq!(
        since(&status, 9),
        [(0, Some("waiting for an address".to_owned()))],
        "only the reason changed"
    );
    status.ipam.as_mut().unwrap().ready = true;
    assert_eq!(since(&status, 10), []);

    status.router.peers[1].reachable = false;
    assert_eq!(since(&status, 600), [(600, Some("node2".to_owned()))]);
    let mut other = status.router.peers[1].clone();
    (other.name, other.nickname) = (peer(3), nickname(3));
    add_owner(&mut status, other);
    let later = "node2, node3 (since 2026/11/21 08:53:20)";
    assert_eq!(since(&status, 1200), [(600, Some(later.to_owned()))]);
    status.router.peers[1].reachable = true;
    assert_eq!(since(&status, 1300), [(1200, Some("node3".to_owned()))]);
}

#[test]
fn dropped_packets_are_a_problem_only_while_they_continue() {
    let mut tracker = ProblemTracker::default();
    let mut status = healthy();
    let mut packets = |count: u64, now| {
        status.node.drops.insert(DropReason::AroundOverlay.name().to_owned(), count);
        tracker.lines(&status, START + now).first().map(|problem| problem.since - START)
    };
    assert_eq!([packets(10, 0), packets(10, 40)], [None, None], "a single burst");
    assert_eq!([packets(11, 200), packets(12, 210), packets(13, 220)], [None, None, None]);
    assert_eq!([packets(14, 230), packets(14, 290)], [Some(200), Some(200)]);
    assert_eq!(packets(14, 291), None);
    assert!(!tracker.awaits_end_of_drops());
}

#[test]
fn pods_whose_packets_the_guard_drops_are_named() {
    for (reason, text) in
        [(DropReason::ForgedAddress, "source address"), (DropReason::ForgedMac, "MAC address")]
    {
        let (mut tracker, mut status) = (ProblemTracker::default(), healthy());
        status.node.dropped_pods.insert(reason.name().to_owned(), vec!["shop/vpn at 10.32.0.7".to_owned()]);
        let mut problems = |count: u64, now| {
            status.node.drops.insert(reason.name().to_owned(), count);
            tracker.lines(&status, START + now)
        };
        assert_eq!(problems(1, 100), []);
        let [problem] = problems(2, 130).try_into().unwrap();
        assert!(problem.summary.contains(text), "{problem:?}");
        assert_eq!((problem.detail.as_deref(), problem.since), (Some("shop/vpn at 10.32.0.7"), START + 100));
    }
}

#[test]
fn the_worst_problem_comes_first_and_a_long_list_is_cut() {
    let mut status = healthy();
    status.node.warnings = vec!["the disk is full".to_owned()];
    let_allocator_wait(&mut status, "waiting");
    for number in 3..10 {
        let mut other = status.router.peers[1].clone();
        (other.name, other.nickname, other.reachable) = (peer(number), nickname(number), false);
        add_owner(&mut status, other);
    }
    let problems = ProblemTracker::default().lines(&status, START);
    let severities: Vec<_> = problems.iter().map(|problem| problem.severity).collect();
    assert_eq!(severities, [Severity::Error, Severity::Warning, Severity::Warning]);
    assert_eq!(problems[1].detail.as_deref(), Some("node3, node4, node5, node6, node7, 2 more"));
}

#[test]
fn problems_of_5000_peers_are_short_and_keep_their_times() {
    let mut status = crate::samples::large::mesh_with_faults();
    let linked = &mut status.router.peers[1];
    linked.method.as_mut().unwrap().name = MethodName::None;
    status.router.connections[0].method = linked.method.clone();
    let mut brief = status.clone();
    brief.router.peers.clear();
    let (mut tracker, start) = (ProblemTracker::default(), status.started_at);
    tracker.update_brief(&mut brief, Vec::new(), start);
    tracker.lines(&status, start + 100);
    tracker.update_brief(&mut brief, Vec::new(), start + 200);
    let problems = tracker.lines(&status, start + 300);
    let times: Vec<_> = problems.iter().map(|problem| (problem.category, problem.since - start)).collect();
    // Only the complete status shows the slow paths, because their peers have no connection.
    assert_eq!(
        times,
        [
            (ProblemCategory::NoPath, 0),
            (ProblemCategory::UnreachablePeers, 0),
            (ProblemCategory::SlowPath, 100)
        ]
    );
    assert!(problems.iter().all(|problem| problem.detail.as_ref().unwrap().len() < 500), "{problems:?}");
}

#[test]
fn obstacle_explains_only_the_methods_that_it_rules_out() {
    let kinds = |obstacle, blocked: &[MethodName], is_relayed: bool| {
        let problems = problems_after(|status| {
            let method = status.router.peers[1].method.as_mut().unwrap();
            method.obstacle = obstacle;
            method.blocked = blocked.to_vec();
            if is_relayed {
                method.via = Some(peer(3));
                let dial = connection(3, ConnectionState::Retrying, NO_ANSWER);
                status.router.connections = vec![ConnectionStatus { peer: Some(peer(2)), ..dial }];
            }
        });
        problems.iter().filter_map(|it| it.split(':').next()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(kinds(None, &[MethodName::FastDp], false), "slow_path");
    assert_eq!(kinds(Some(Obstacle::Nat), &[MethodName::FastDp], false), "");
    // A node behind NAT reaches a public one by all other methods, unless a firewall drops them.
    assert_eq!(kinds(Some(Obstacle::Nat), &[MethodName::FastDp, MethodName::Sleeve], false), "slow_path");
    assert_eq!(kinds(Some(Obstacle::Nat), &[MethodName::FastDp], true), "failed_connections slow_path");
    for obstacle in [Obstacle::TwoNats, Obstacle::NoUdp] {
        assert_eq!(kinds(Some(obstacle), &[MethodName::FastDp, MethodName::Sleeve], true), "");
    }
}

#[test]
fn unanswered_dial_is_the_cause_whatever_its_text_says() {
    let mut status = healthy();
    let_allocator_wait(&mut status, "waiting");
    status.node.problems = vec!["no VXLAN".to_owned()];
    let dial = connection(9, ConnectionState::Retrying, "any text");
    status.router.connections.push(ConnectionStatus { unanswered: true, ..dial });
    let raised =
        vec![Problem::new(ProblemKind::Store, "full disk"), Problem::new(ProblemKind::Resolvers, "no DNS")];
    ProblemTracker::default().update(&mut status, raised, START);
    assert_eq!(status.waiting_for, ["waiting", "no VXLAN", "full disk"]);
    assert_eq!(status.warnings, ["no DNS"]);
    let ProblemStatus { detail, remedy, .. } = status.problems.remove(0);
    assert_eq!(detail.unwrap(), "no answer on UDP 6783 from 10.0.0.9; waiting; full disk");
    assert!(remedy.unwrap().starts_with("open UDP 6783"));
}

#[test]
fn overdue_keys_are_named_with_their_age_and_reason() {
    use weave_proto::local::status::{OverdueKeys, TunnelStatus};

    for (age_minutes, age) in [(61, "61 minutes"), (179, "2 hours"), (3 * 24 * 60, "3 days")] {
        let mut nickname = String::new();
        let problems = problems_after(|status| {
            let peer = &status.router.peers[1];
            nickname = peer.nickname.to_string();
            let overdue_keys =
                [(peer.name, OverdueKeys { age_minutes, reason: NO_ANSWER.to_owned() })].into();
            status.tunnels = Some(TunnelStatus { overdue_keys, ..TunnelStatus::default() });
        });
        let [problem] = &problems[..] else { panic!("{problems:?}") };
        assert!(
            problem.ends_with(&format!("overdue for renewal: {nickname} (keys are {age} old: no answer)")),
            "{problem}"
        );
    }
}
