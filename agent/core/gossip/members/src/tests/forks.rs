//! Tests the lists of an admin node and of its restored backup, which write without knowledge of each other.

use super::*;
use crate::{MAX_LISTS, Received};

/// Exchanges the lists, and lets `admin` sign their merge.
fn reunite(admin: &mut Node, restored: &mut Node) {
    restored.learn_from(admin);
    admin.learn_from(restored);
    assert_eq!(admin.list(), restored.list());
    assert!(admin.lists.needs_refresh(admin.now));
    admin.change(Change::Refresh).unwrap();
    assert_eq!(admin.list().members, restored.list().members);
    restored.learn_from(admin);
    assert_eq!(admin.lists.stored(), restored.lists.stored());
}

#[test]
fn backup_cannot_restore_what_the_list_has_long_forgotten() {
    let mut admin = Node::locked(2);
    admin.invite(1, 1).unwrap();
    let mut restored = admin.restarted(1);
    admin.join(500, 1).unwrap();
    for node in 1..100 {
        admin.replace(node, node + 1);
    }
    admin.outlive_writers();
    assert!(!admin.list().is_revoked(name(1)));
    restored.succeed(1, 600).unwrap();
    while restored.list().seen.latest() < admin.list().seen.latest() {
        restored.change(Change::TakeOver).unwrap();
    }

    reunite(&mut admin, &mut restored);

    assert_eq!([1, 600, 100, 500].map(|node| admin.admits(node)), [false, false, true, true]);
    assert_eq!(admin.join(501, 1), denied(Denial::InvitationUnknown));
}

#[test]
fn fork_below_the_floor_keeps_revocations_and_loses_admissions() {
    let mut admin = Node::locked(2);
    admin.invite(1, 9).unwrap();
    let mut restored = admin.restarted(1);
    restored.revoke(1).unwrap();
    restored.join(2, 1).unwrap();
    admin.outlive_writers();
    admin.outlive_writers();
    assert!(admin.list().seen.floor > restored.list().seen.latest().number);

    reunite(&mut admin, &mut restored);

    assert_eq!([1, 2].map(|node| admin.admits(node)), [false, false]);
}

#[test]
fn revocation_wins_over_a_second_admission_of_the_key() {
    let mut admin = Node::locked(1);
    admin.invite(1, 9).unwrap();
    let mut restored = admin.restarted(1);
    for node in 1..=3 {
        admin.join(node, 1).unwrap();
        restored.join(node, 1).unwrap();
    }
    restored.succeed(2, 4).unwrap();
    admin.revoke(1).unwrap();
    admin.revoke(2).unwrap();

    reunite(&mut admin, &mut restored);

    assert!(admin.list().members.iter().map(|member| member.name).eq([0, 3].map(name)));
}

#[test]
fn invitation_used_on_both_sides_keeps_both_nodes_and_ends() {
    for uses in [1, 2] {
        let mut admin = Node::locked(1);
        admin.invite(1, uses).unwrap();
        let mut restored = admin.restarted(1);
        admin.join(1, 1).unwrap();
        restored.join(2, 1).unwrap();

        reunite(&mut admin, &mut restored);

        assert!(admin.admits(1) && admin.admits(2));
        assert_eq!(admin.join(3, 1), denied(Denial::InvitationUsed));
    }
}

/// A snapshot of a running virtual machine repeats the writer.
#[test]
fn revocations_with_the_same_stamp_both_hold() {
    let mut admin = Node::locked(3);
    let mut snapshot = admin.clone();
    assert_eq!(admin.revoke(1).unwrap().version, snapshot.revoke(2).unwrap().version);

    reunite(&mut admin, &mut snapshot);

    assert_eq!(admin.list().members.len(), 1);
}

#[test]
fn excess_fork_is_accepted_after_the_others_are_merged() {
    let backup = Node::locked(1);
    let fork = |start: u32| {
        let mut restored = backup.restarted(start.into());
        restored.invite(start, 1).unwrap();
        restored.lists.signed()[0].clone()
    };
    let mut admin = backup.clone();
    for start in (1..).take(MAX_LISTS) {
        assert_eq!(admin.lists.receive(fork(start)), Ok(Received::New));
    }
    assert_eq!(admin.lists.receive(fork(0)), Err(ListError::TooMany));

    admin.change(Change::Refresh).unwrap();

    assert_eq!(admin.lists.receive(fork(0)), Ok(Received::New));
    assert_eq!(admin.list().invitations.len(), MAX_LISTS + 1);
}
