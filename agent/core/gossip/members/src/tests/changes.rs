//! Tests each change with one admin node.

use weave_proto::peer::members::{MAX_INVITATIONS, MAX_SETTINGS_BYTES, PolicyBundle};

use super::*;
use crate::policy_hash;

#[test]
fn lock_admits_only_the_whole_keys_that_it_names() {
    let mut admin = Node::new(0);
    assert!(admin.admits(2));
    assert_eq!(admin.invite(1, 1), Err(ChangeError::NotLocked));

    admin.change(lock([1])).unwrap();

    assert_eq!([0, 1, 2].map(|node| admin.admits(node)), [true, true, false]);
    assert!(!admin.lists.admits(name(1), &key(2)));
    assert_eq!(admin.change(lock([2])), Err(ChangeError::AlreadyLocked));
}

#[test]
fn second_lock_keeps_revocations_but_no_invitations() {
    let mut admin = Node::locked(4);
    admin.revoke(3).unwrap();
    admin.invite(1, 1).unwrap();
    assert_eq!(admin.change(Change::Unlock).unwrap().cancelled, [id(1)]);
    assert!(admin.admits(9) && !admin.lists.is_locked());
    assert_eq!(admin.revoke(1), Err(ChangeError::NotLocked));
    let mut absent = admin.peer(1);

    assert_eq!(admin.change(lock([1, 3, 4])).unwrap().revoked[0].name, name(3));

    absent.learn_from(&admin);
    assert_eq!([1, 2, 3, 4].map(|node| absent.admits(node)), [true, false, false, true]);
}

#[test]
fn list_without_the_admin_keys_signature_is_ignored() {
    let admin = Node::locked(3);
    let mut changed = admin.lists.signed()[0].clone();
    changed.list.locked.value = false;
    let mut other = Node::new(2);
    other.use_admin_key(2);
    other.change(lock([])).unwrap();
    let mut invited = Node::new(1);
    invited.lists.trust(key(ADMIN_KEY));

    for mut node in [admin.peer(1), invited] {
        assert_eq!(node.lists.receive(changed.clone()), Err(ListError::Invalid));
        assert_eq!(
            node.lists.receive(other.lists.signed()[0].clone()),
            Err(ListError::OtherAdminKey(key(2)))
        );
        assert!(!node.admits(9));
    }
}

#[test]
fn only_a_member_with_the_admin_key_takes_over() {
    let mut admin = Node::locked(3);
    let mut member = admin.peer(1);
    assert_eq!(member.invite(1, 1), Err(ChangeError::NotAdminNode("worker-00000".to_owned())));
    assert_eq!(admin.peer(9).change(Change::TakeOver), Err(ChangeError::AuthorNotMember(Denial::NotMember)));
    member.use_admin_key(1);
    assert_eq!(member.change(Change::TakeOver), Err(ChangeError::WrongKey(key(ADMIN_KEY))));

    member.use_admin_key(ADMIN_KEY);
    member.change(Change::TakeOver).unwrap();

    admin.learn_from(&member);
    assert!(admin.list().members.iter().map(|member| member.has_admin_key).eq([true, true, false]));
    assert_eq!(admin.revoke(2), Err(ChangeError::NotAdminNode("worker-00001".to_owned())));
    assert_eq!(member.revoke(1), Err(ChangeError::RevokesAdminNode));
    member.request(MemberAction::Leave, name(1)).unwrap();
    assert_eq!(member.peer(2).invite(1, 1), Err(ChangeError::AdminNodeGone));
}

#[test]
fn ended_invitation_is_refused_with_its_reason() {
    let mut admin = Node::locked(1);
    for invitation in 1..=3 {
        admin.invite(invitation, 2).unwrap();
    }
    assert_eq!([1, 1, 2, 2].map(|node| admin.join(node, 1).unwrap().is_new), [true, false, true, false]);
    admin.change(Change::Cancel(id(2))).unwrap();
    admin.now += DAY;

    assert_eq!(admin.join(3, 1), denied(Denial::InvitationUsed));
    assert_eq!(admin.join(3, 2), denied(Denial::InvitationCancelled));
    assert_eq!(admin.join(3, 3), denied(Denial::InvitationExpired));
    assert_eq!(admin.join(3, 4), denied(Denial::InvitationUnknown));
    assert_eq!(admin.change(Change::Cancel(id(1))), Err(ChangeError::InvitationUsed(id(1))));
    assert_eq!(admin.change(Change::Cancel(id(4))), Err(ChangeError::UnknownInvitation(id(4))));
}

#[test]
fn empty_repeated_and_excess_invitations_are_refused() {
    let mut admin = Node::locked(1);
    let mut restored = admin.restarted(1);
    assert_eq!(admin.invite(0, 0), Err(ChangeError::EmptyInvitation));
    restored.invite(9999, 1).unwrap();
    assert_eq!(restored.invite(9999, 1), Err(ChangeError::DuplicateInvitation(id(9999))));
    for invitation in (0..).take(MAX_INVITATIONS) {
        admin.invite(invitation, 1).unwrap();
    }
    assert_eq!(admin.invite(9998, 1), Err(ChangeError::TooManyInvitations));

    admin.learn_from(&restored);
    assert_eq!(admin.change(Change::Refresh).unwrap().cancelled.len(), 1);
}

#[test]
fn forwarder_cannot_use_a_request_for_another_key() {
    let mut admin = Node::locked(1);
    admin.invite(0, 1).unwrap();
    let join = |node| MemberAction::Join { key: key(node), nickname: nickname(1) };
    let mut request = sign_request(join(1), &Named(name(FIRST_INVITATION)));
    request.action = join(2);

    assert_eq!(admin.change(Change::Request(request)), denied(Denial::BadSignature));
}

#[test]
fn clock_that_jumps_affects_only_invitations() {
    let mut admin = Node::locked(2);
    let today = admin.now;
    admin.invite(1, 9).unwrap();

    admin.now = 0;
    assert_eq!(admin.join(2, 1), denied(Denial::ClockBehind));
    admin.revoke(1).unwrap();
    admin.now = today - 10;
    admin.join(2, 1).unwrap();

    admin.now = u64::MAX;
    assert!(admin.lists.needs_refresh(admin.now));
    admin.change(Change::Refresh).unwrap();
    admin.now = today;
    assert_eq!(admin.join(3, 1), denied(Denial::InvitationExpired));
    assert_eq!([1, 2].map(|node| admin.admits(node)), [false, true]);
}

#[test]
fn revoked_node_cannot_return_with_its_key_or_its_invitation() {
    let mut admin = Node::locked(1);
    admin.invite(1, 9).unwrap();
    admin.join(1, 1).unwrap();

    assert_eq!(admin.revoke(1).unwrap().cancelled, [id(1)]);

    assert_eq!(admin.join(1, 1), denied(Denial::Revoked));
    assert_eq!(admin.join(2, 1), denied(Denial::InvitationCancelled));
    assert_eq!(admin.succeed(1, 2), denied(Denial::Revoked));
    assert!(!admin.revoke(1).unwrap().is_new);
}

#[test]
fn invitation_can_be_kept_or_revoked_with_its_nodes() {
    let mut admin = Node::locked(2);
    admin.invite(1, 9).unwrap();
    admin.join(2, 1).unwrap();
    admin.change(Change::Revoke { peers: vec![name(2)], keep_invitation: true }).unwrap();
    admin.join(3, 1).unwrap();
    admin.succeed(3, 4).unwrap();

    // These are the steps of `weave revoke --invitation`.
    assert_eq!(admin.change(Change::Cancel(id(1))).unwrap().cancelled, [id(1)]);
    assert_eq!(admin.join(5, 1), denied(Denial::InvitationCancelled));
    let invited = admin.list().members.iter().filter(|member| member.invitation == Some(id(1)));
    let peers = invited.map(|member| member.name).collect();
    admin.change(Change::Revoke { peers, keep_invitation: false }).unwrap();

    assert_eq!([1, 2, 3, 4].map(|node| admin.admits(node)), [true, false, false, false]);
}

#[test]
fn member_has_one_successor_which_its_revocation_covers() {
    let mut admin = Node::locked(3);
    assert_eq!(admin.succeed(1, 2).map(|outcome| outcome.is_new), Ok(false));
    admin.succeed(1, 5).unwrap();
    assert_eq!(admin.succeed(1, 6), denied(Denial::NotMember));
    assert_eq!(admin.succeed(5, 1), denied(Denial::NameTaken));
    assert_eq!([1, 5].map(|node| admin.admits(node)), [false, true]);

    admin.revoke(1).unwrap();

    assert!(!admin.admits(5));
}

#[test]
fn successor_of_the_admin_node_admits_itself() {
    let mut successor = Node::locked(2).peer(5);
    assert!(matches!(successor.succeed(1, 5), Err(ChangeError::NotAdminNode(_))));

    successor.succeed(0, 5).unwrap();

    assert_eq!(successor.list().admin_node.value, name(5));
    assert!(!successor.succeed(0, 5).unwrap().is_new);
}

#[test]
fn revoked_peer_is_named_while_the_ring_has_it() {
    let mut admin = Node::locked(100);
    admin.change(Change::Revoke { peers: (1..100).map(name).collect(), keep_invitation: false }).unwrap();
    let forget = Change::ForgetRevoked { in_ring: [name(1)].into() };

    admin.change(forget.clone()).unwrap();

    assert_eq!([1, 2, 99].map(|node| admin.list().is_revoked(name(node))), [true, false, true]);
    assert_eq!(admin.list().revoked.len(), MAX_HISTORY + 1);
    assert!(!admin.change(forget).unwrap().is_new);
}

#[test]
fn settings_and_policies_get_a_version_only_if_they_change() {
    let mut admin = Node::locked(2);
    let bundle = PolicyBundle { files: [("a.yaml".to_owned(), String::new())].into() };
    assert_ne!(policy_hash(&bundle), policy_hash(&PolicyBundle::default()));

    for change in
        [set("mtu", "1300"), set("later", "1"), set("mtu", ""), Change::Policies(Some(policy_hash(&bundle)))]
    {
        let before = admin.peer(1);
        let version = admin.change(change.clone()).unwrap().version;
        assert!(!before.list().includes(&version) && admin.list().includes(&version));
        assert!(!admin.change(change).unwrap().is_new);
    }
    assert_eq!(
        admin.change(set("long", &"x".repeat(MAX_SETTINGS_BYTES))),
        Err(ChangeError::SettingsTooLarge)
    );
    assert!(admin.list().settings.value.keys().eq(["later"]));
}

#[test]
fn new_key_replaces_the_lists_of_a_thief() {
    let mut thief = Node::locked(3);
    thief.invite(1, 9).unwrap();
    let mut admin = thief.peer(1);
    thief.join(9, 1).unwrap();
    thief.outlive_writers();
    let mut member = thief.peer(2);
    assert_eq!(admin.change(Change::NewKey), Err(ChangeError::SameKey));

    admin.use_admin_key(ADMIN_KEY + 1);
    let outcome = admin.change(Change::NewKey).unwrap();
    assert!(admin.list().members.iter().map(|member| member.has_admin_key).eq([false, true, false]));
    admin.revoke(0).unwrap();
    assert_eq!(outcome.cancelled, [id(1)]);
    assert!(member.lists.trust(admin.admin.key));
    member = member.restarted(1);
    assert!(member.admits(1) && !member.list().includes(&outcome.version));
    assert_eq!(member.change(Change::TakeOver), Err(ChangeError::NoList));
    member.learn_from(&admin);

    assert_eq!([0, 1, 2, 9].map(|node| member.admits(node)), [false, true, true, false]);
    assert!(member.lists.receive(thief.lists.signed()[0].clone()).is_err());
}
