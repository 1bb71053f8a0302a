//! Tests that a command changes only what it names, and that each undone change is named.

use proptest::prelude::*;
use weave_proto::peer::members::PolicyHash;

use super::*;
use crate::differences::value_or_empty;

impl Node {
    fn command(&mut self, change: &Change) {
        self.lists.change_and_restamp(&self.admin, change, self.now).unwrap();
    }

    /// Returns a copy of this node that starts a day later.
    fn restored(&self, start: u64) -> Self {
        Self { now: self.now + DAY, ..self.restarted(start) }
    }

    fn merge_with(&mut self, other: &Self) {
        self.learn_from(other);
        self.change(Change::Refresh).unwrap();
    }

    fn setting(&self, key: &str) -> &str {
        value_or_empty(&self.list().settings.value, key)
    }

    fn losses(&self) -> Vec<String> {
        self.lists.stored().journal.describe(self.list())
    }
}

fn policies(byte: u8) -> Change {
    Change::Policies(Some(PolicyHash([byte; 32])))
}

#[test]
fn member_keeps_routes_that_a_restored_admin_node_never_saw() {
    let mut admin = Node::locked(2);
    let mut restored = admin.restored(1);
    admin.command(&set("routes", "first"));
    restored.command(&set("multicast", "true"));
    let mut member = admin.peer(1);

    member.learn_from(&restored);
    restored.merge_with(&member);

    for node in [member, restored] {
        assert_eq!([node.setting("routes"), node.setting("multicast")], ["first", "true"]);
    }
}

#[test]
fn member_keeps_encrypting_until_the_fork_is_signed() {
    let mut admin = Node::locked(2);
    let mut restored = admin.restored(1);
    admin.command(&set("encrypt", "true"));
    restored.command(&set("multicast", "true"));
    let mut member = admin.peer(1);

    member.learn_from(&restored);
    restored.merge_with(&member);

    for node in [member, restored] {
        assert_eq!([node.setting("encrypt"), node.setting("multicast")], ["true"; 2]);
        assert!(node.losses().is_empty());
    }
}

#[test]
fn changes_after_restoring_a_very_old_backup_hold() {
    let mut admin = Node::locked(2);
    admin.command(&policies(1));
    let mut restored = admin.restored(1);
    admin.command(&policies(2));
    admin.outlive_writers();
    admin.outlive_writers();
    restored.command(&policies(1));
    restored.invite(1, 1).unwrap();
    restored.join(5, 1).unwrap();

    restored.merge_with(&admin);

    assert!(restored.admits(5));
    assert_eq!(restored.list().policies.value, Some(PolicyHash([1; 32])));
    assert_eq!(restored.restarted(2).losses(), ["the policies 02020202 were replaced"]);
    restored.command(&policies(1));
    assert!(restored.losses().is_empty());
}

#[test]
fn policies_applied_seconds_after_a_burst_of_changes_win() {
    let mut admin = Node::locked(2);
    let mut restored = Node { now: admin.now + 5, ..admin.restarted(1) };
    (1..=20).for_each(|byte| admin.command(&policies(byte)));
    restored.command(&policies(0));

    restored.merge_with(&admin);

    assert_eq!(restored.list().policies.value, Some(PolicyHash([0; 32])));
}

#[test]
fn merge_of_two_foreign_forks_names_the_dropped_value() {
    let mut first = Node::locked(2);
    let mut second = first.restored(1);
    let mut third = second.restored(2);
    first.command(&set("mtu", "1300"));
    second.command(&set("mtu", "1400"));

    third.merge_with(&first);
    third.merge_with(&second);

    assert_eq!(third.losses(), ["mtu=1300 became mtu=1400"]);
    third.lists.journal_mut().accept();
    assert!(third.losses().is_empty());
}

#[test]
fn what_a_new_key_undoes_is_named_until_repeated() {
    let mut admin = Node::locked(4);
    let mut stale = admin.peer(1);
    admin.revoke(3).unwrap();
    admin.command(&set("encrypt", "true"));
    let mut member = admin.peer(2);
    stale.use_admin_key(ADMIN_KEY + 1);
    stale.command(&Change::NewKey);
    stale.command(&set("mtu", "1300"));

    member.lists.trust(stale.admin.key);
    member.learn_from(&stale);

    assert_eq!(
        member.losses(),
        ["worker-00003 was revoked and is a member again", "encrypt=true became encrypt="]
    );
    stale.revoke(3).unwrap();
    stale.command(&set("encrypt", "false"));
    member.learn_from(&stale);
    assert!(member.losses().is_empty());
}

fn any_commands() -> impl Strategy<Value = Vec<(&'static str, &'static str)>> {
    let keys = prop::sample::select(vec!["encrypt", "no-gateway", "multicast"]);
    prop::collection::vec((keys, prop::sample::select(vec!["", "true", "false"])), 0..5)
}

proptest! {
    #[test]
    fn restore_leaves_each_key_with_its_last_value(periods in prop::array::uniform4(any_commands())) {
        let mut expected = BTreeMap::new();
        let mut run = |node: &mut Node, period: usize| {
            for &(key, value) in &periods[period] {
                node.command(&set(key, value));
                expected.insert(key, value);
            }
        };
        let mut admin = Node::locked(2);
        run(&mut admin, 0);
        let mut restored = admin.restored(1);
        run(&mut admin, 1);
        let half_informed = admin.peer(1);
        run(&mut admin, 2);
        run(&mut restored, 3);

        restored.merge_with(&half_informed);
        restored.merge_with(&admin);

        for (key, value) in expected {
            prop_assert_eq!(restored.setting(key), value, "{}", key);
        }
    }
}
