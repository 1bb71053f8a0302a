//! Lets three admin nodes write, meet, and return from backups at random. Compares the result with plain sets that forget nothing.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::sample::Index;
use weave_proto::peer::members::Member;

use super::*;
use crate::{MAX_LISTS, Received};

const ADMINS: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Step {
    Invite,
    Join,
    Cancel,
    Revoke,
    Leave,
    Succeed,
    Set,
    Meet,
    Restore,
    OutliveWriters,
    SetClock,
}

fn any_steps() -> impl Strategy<Value = Vec<(usize, Step, Index)>> {
    let common = prop::sample::select(vec![Step::Invite, Step::Join, Step::Join, Step::Revoke, Step::Meet]);
    let rare = vec![Step::Cancel, Step::Leave, Step::Succeed, Step::Set, Step::Restore, Step::SetClock];
    let step = prop_oneof![30 => common, 18 => prop::sample::select(rare), 1 => Just(Step::OutliveWriters)];
    prop::collection::vec((0..ADMINS, step, any::<Index>()), 1..80)
}

/// Members are known by their nicknames, which their successors keep.
#[derive(Default)]
struct History {
    admins: Vec<Node>,
    /// The state of the acting node after each step.
    backups: Vec<Node>,
    restores: usize,
    admitted: BTreeSet<Nickname>,
    dropped: BTreeSet<Nickname>,
    /// The time at which each invitation was created.
    invitations: BTreeMap<u32, u64>,
}

impl History {
    fn new(steps: &[(usize, Step, Index)]) -> Self {
        let first = Node::locked(8);
        let mut history = Self {
            admins: (0..).take(ADMINS).map(|node| first.peer(node)).collect(),
            backups: vec![first],
            admitted: (0..8).map(nickname).collect(),
            ..Self::default()
        };
        for (number, &(admin, step, choice)) in (100..).zip(steps) {
            let mut node = history.admins[admin].clone();
            if node.list().admin_node.value != node.admin.signer.name_of(&node.admin.node) {
                node.change(Change::TakeOver).unwrap();
            }
            history.perform(&mut node, step, choice, number);
            history.backups.push(node.clone());
            history.admins[admin] = node;
        }
        history
    }

    /// Performs a step, if the node's list allows it. `number` is new in each step.
    fn perform(&mut self, node: &mut Node, step: Step, choice: Index, number: u32) -> Option<()> {
        let is_ordinary = |member: &&Member| (0..).take(ADMINS).all(|admin| member.name != name(admin));
        let member = choose(node.list().members.iter().filter(is_ordinary), choice).cloned();
        let invitation = choose(self.invitations.keys().rev().take(4), choice).copied();
        match step {
            Step::Invite => {
                node.invite(number, *choice.get(&[1, 2, 9])).unwrap();
                self.invitations.insert(number, node.now);
            }
            Step::Join => {
                node.join(number, invitation?).ok()?;
                let created_at = self.invitations[&invitation?];
                assert!((created_at..created_at + DAY).contains(&node.now));
                self.admitted.insert(nickname(number));
            }
            Step::Cancel => drop(node.change(Change::Cancel(id(invitation?)))),
            Step::Revoke => {
                node.change(Change::Revoke { peers: vec![member.as_ref()?.name], keep_invitation: false })
                    .unwrap();
                self.dropped.insert(member?.nickname);
            }
            Step::Leave => {
                node.request(MemberAction::Leave, member.as_ref()?.name).unwrap();
                self.dropped.insert(member?.nickname);
            }
            Step::Succeed => {
                drop(node.request(MemberAction::Succeed { key: key(number) }, member?.name).unwrap())
            }
            Step::Set => drop(node.change(set("mtu", &number.to_string())).unwrap()),
            Step::Meet => node.learn_from(choice.get(&self.backups)),
            Step::Restore if ADMINS + self.restores == MAX_LISTS => {}
            Step::Restore => {
                self.restores += 1;
                *node = choice.get(&self.backups).restarted(number.into());
            }
            Step::OutliveWriters => node.outlive_writers(),
            Step::SetClock => {
                node.now = *choice.get(&[node.now - 2 * DAY, node.now + DAY / 2, node.now + 2 * DAY])
            }
        }
        Some(())
    }
}

fn choose<T>(items: impl Iterator<Item = T>, choice: Index) -> Option<T> {
    let mut items: Vec<_> = items.collect();
    (!items.is_empty()).then(|| items.swap_remove(choice.index(items.len())))
}

fn informed_by<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Node {
    let mut informed = Node::new(0).restarted(0);
    nodes.into_iter().for_each(|node| informed.learn_from(node));
    informed
}

proptest! {
    #[test]
    fn merge_does_not_depend_on_order_grouping_or_repetition(steps in any_steps(), cut in any::<Index>()) {
        let backups = History::new(&steps).backups;
        let mut forwards = informed_by(&backups);
        let (early, late) = backups.split_at(cut.index(backups.len()));

        for other in [informed_by(backups.iter().rev()), informed_by(&[informed_by(late), informed_by(early)])] {
            prop_assert_eq!(other.list(), forwards.list());
            prop_assert_eq!(other.lists.signed().len(), forwards.lists.signed().len());
        }
        let mut signed_merge = forwards.clone();
        signed_merge.change(Change::TakeOver).unwrap();
        for signed in backups.iter().flat_map(|node| node.lists.signed()) {
            prop_assert_eq!(forwards.lists.receive(signed.clone()), Ok(Received::Known));
            prop_assert_eq!(signed_merge.lists.receive(signed.clone()), Ok(Received::Known));
        }
    }

    #[test]
    fn no_revoked_key_or_ended_invitation_returns(steps in any_steps()) {
        let History { backups, admitted, dropped, .. } = History::new(&steps);
        let informed = informed_by(&backups);
        let list = informed.list();
        let members: BTreeSet<_> = list.members.iter().map(|member| member.nickname.clone()).collect();

        prop_assert_eq!(members.len(), list.members.len(), "a member has two successors");
        prop_assert!(members.is_subset(&(&admitted - &dropped)));
        for earlier in backups.iter().map(Node::list) {
            prop_assert!(earlier.ended.iter().all(|ended| list.invitations.iter().all(|open| open.id() != ended.id)));
            for member in earlier.members.iter().filter(|member| member.stamp.number > list.seen.floor) {
                prop_assert!(members.contains(&member.nickname) || dropped.contains(&member.nickname));
            }
        }
    }
}
