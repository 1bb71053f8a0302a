use weave_proto::local::status::{AbsentPeer, MemberStatus, MembershipStatus};
use weave_status::samples::{nickname, peer, sample};

use super::*;

/// Returns the status of the admin node 1. The nodes 8 and 9 may be absent for 100 s.
fn mesh(nodes: &[u8]) -> Status {
    let member = |&number: &u8| MemberStatus {
        name: peer(number),
        nickname: nickname(number),
        admitted_at: 0,
        invitation: (number >= 8).then(|| "5e1f09c2".to_owned()),
        has_admin_key: number == 1,
    };
    let mesh = MembershipStatus {
        locked: true,
        members: nodes.iter().map(member).collect(),
        settings: [(TEMPORARY.name.to_owned(), "5e1f09c2:100".to_owned())].into(),
        ..MembershipStatus::default()
    };
    Status { membership: Some(mesh.into()), ..sample() }
}

/// Returns the second in which node 9 is revoked. A period has its seconds and the reachable nodes.
fn revoked_at(status: &Status, periods: &[(u32, &[u8])]) -> Option<usize> {
    let mut absences = Absences::default();
    let mut rounds =
        periods.iter().flat_map(|&(seconds, nodes)| (0..seconds / ROUND_SECS).map(move |_| nodes));
    let round = rounds.position(|nodes| {
        let due = absences.count_round(status, &nodes.iter().copied().map(peer).collect());
        assert!(due.iter().all(|name| *name == peer(9)), "{due:?}");
        !due.is_empty()
    });
    Some(round? * ROUND_SECS as usize)
}

#[test]
fn temporary_node_is_revoked_after_an_unbroken_absence() {
    let status = mesh(&[1, 2, 3, 9]);
    assert_eq!(revoked_at(&status, &[(999, &[1, 2])]), Some(100));
    assert_eq!(revoked_at(&status, &[(95, &[1, 2]), (5, &[1, 2, 9]), (999, &[1, 2])]), Some(200));
    assert_eq!(revoked_at(&mesh(&[1, 8, 9]), &[(999, &[1, 8])]), Some(100));
}

#[test]
fn admin_node_that_is_cut_off_revokes_no_node() {
    assert_eq!(revoked_at(&mesh(&[1, 9]), &[(999, &[1])]), None);
    assert_eq!(revoked_at(&mesh(&[1, 2, 3, 4, 9]), &[(999, &[1, 2])]), None);
    let mut status = mesh(&[1, 2, 9]);
    assert_eq!(revoked_at(&status, &[(100, &[1, 2]), (900, &[1]), (55, &[1, 2])]), None);

    let underlay = "203.0.113.9".parse().ok();
    status.router.absent_peers.push(AbsentPeer { name: peer(9), overlay: None, underlay, last_seen: None });
    assert_eq!(revoked_at(&status, &[(999, &[1, 2])]), None);
    status.router.connections[0].address = "203.0.113.2:6783".parse().unwrap();
    assert_eq!(revoked_at(&status, &[(999, &[1, 2])]), Some(100));
}
