//! Remembers which settings the operator has named on this node, and which changes are lost. None of it
//! leaves the node.
//!
//! A *fork* is a set of lists, its *sides*, that were signed without knowledge of each other. A list has one
//! [stamp](crate::stamps) for all settings. So when the admin node signs the merge of a fork, it takes the
//! other side's settings, and repeats its own *edits* on them. Each value that the merge drops is a *loss*,
//! which the status names.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_proto::peer::members::{Change, MemberList, Stamp, Stamped};
use weave_proto::{PeerName, routes};

use crate::changes::{Draft, LAST_INHERITED_NUMBER};
use crate::differences::{LOCKED, POLICIES, differing_keys, stamp_of, value_or_empty, values};
use crate::merge::{PROTECTIONS, Values, heads, safest_settings};

/// The last change of one setting. As in `weave set`, an empty value means that the setting is not set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Edit {
    stamp: Stamp,
    old: String,
    new: String,
}

/// A value that a merge or a new admin key has replaced.
///
/// The released format of the store fixes this shape: `key` is that of a setting, [`POLICIES`] or [`LOCKED`],
/// and an empty value means that the key was not set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Loss {
    key: String,
    value: String,
    /// The value that the list of a new admin key had instead. `None` after a merge.
    ///
    /// Members see only lists, and not the operator's commands. So they take any later change of this value
    /// as the operator's decision, which ends the loss.
    inherited: Option<String>,
}

impl Loss {
    /// Returns the loss of the value that `key` has on one `side` of a fork.
    fn by_merge(key: &str, side: &Values) -> Self {
        Self { key: key.to_owned(), value: value_or_empty(side, key).to_owned(), inherited: None }
    }

    /// Returns whether the value is still lost, now that its key has the value `present`.
    fn persists(&self, present: &str) -> bool {
        self.value != present && self.inherited.as_ref().is_none_or(|inherited| inherited == present)
    }
}

/// The settings that the operator has changed on this node, in a form that a merge can repeat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct EditLog {
    /// The stamp of the settings before the `edits`.
    base: Stamp,
    /// The stamp of the settings after the `edits`.
    last: Stamp,
    /// At least all that has changed between `base` and `last`, by the key of the setting.
    edits: BTreeMap<String, Edit>,
}

impl EditLog {
    /// Notes that the operator has set the `named` values, which gave the settings `before` a new `stamp`.
    fn record(&mut self, named: &Values, before: &Stamped<Values>, stamp: Stamp) {
        // The settings have changed since the last edit on this node, so the edits no longer lead to them.
        if before.stamp != self.last {
            self.base = before.stamp;
            self.edits.clear();
        }

        self.last = stamp;
        for (key, new) in named {
            let old = value_or_empty(&before.value, key).to_owned();
            self.edits.insert(key.clone(), Edit { stamp, old, new: new.clone() });
        }
    }

    /// Gives `draft` the settings of the other sides of a fork, with the edits repeated on them. Returns the
    /// values that this drops.
    fn rebase(&mut self, sides: &[&MemberList], draft: &mut Draft<'_>) -> Vec<Loss> {
        // Without a side that has this node's last settings, the edits describe none of the sides.
        if sides.iter().all(|side| side.settings.stamp != self.last) {
            self.edits.clear();
        }
        let onto = self.without_repeatable_side(sides);
        // An edit that all sides have seen is part of their settings, or was replaced knowingly.
        self.edits.retain(|_, edit| onto.iter().any(|side| !side.seen.contains(edit.stamp)));

        let merged = self.repeat_on(safest_settings(&onto));
        let losses = onto.iter().flat_map(|side| self.losses_of(&side.settings.value, &merged)).collect();

        self.last = draft.replace_settings(merged);
        // With one other side, the new settings are that side's plus the edits. With more, they become the
        // base themselves.
        self.base = if let [other] = onto[..] { other.settings.stamp } else { self.last };
        losses
    }

    /// Leaves out this node's side of a fork if the edits are all that it adds to the others.
    fn without_repeatable_side<'a>(&self, sides: &[&'a MemberList]) -> Vec<&'a MemberList> {
        let others = Vec::from_iter(sides.iter().copied().filter(|side| side.settings.stamp != self.last));
        let is_repeatable = !others.is_empty() && others.iter().all(|side| side.seen.contains(self.base));
        if is_repeatable { others } else { sides.to_vec() }
    }

    fn repeat_on(&self, mut settings: Values) -> Values {
        settings.extend(self.edits.iter().map(|(key, edit)| (key.clone(), edit.new.clone())));
        settings.retain(|_, value| !value.is_empty());
        settings
    }

    /// Returns a loss for each setting of one side that the merge changes, unless the operator has replaced
    /// that very value.
    fn losses_of(&self, side: &Values, merged: &Values) -> Vec<Loss> {
        let mut losses = Vec::new();
        for key in differing_keys(side, merged) {
            let is_intended = self.edits.get(key).is_some_and(|edit| edit.old == value_or_empty(side, key));
            if !is_intended {
                losses.push(Loss::by_merge(key, side));
            }
        }
        losses
    }
}

/// What one node stores next to its lists.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Journal {
    #[serde(flatten)]
    edit_log: EditLog,
    losses: BTreeSet<Loss>,
    /// The revoked peers that a new admin key has made members again.
    returned: BTreeSet<PeerName>,
    /// True from the restore of a backup until a [`MembersCommand::Accept`](crate::MembersCommand::Accept).
    pub is_restored: bool,
}

impl Journal {
    /// Decides the settings of a draft that merges these lists, and notes what the merge drops.
    pub(crate) fn resolve_fork(&mut self, lists: &[&MemberList], draft: &mut Draft<'_>) {
        let merged = values(draft.list());
        self.note_dropped_values(POLICIES, &heads(lists, |list| &list.policies), &merged);
        self.note_dropped_values(LOCKED, &heads(lists, |list| &list.locked), &merged);

        let sides = heads(lists, |list| &list.settings);
        let is_forked = sides.windows(2).any(|pair| pair[0].settings != pair[1].settings);
        if is_forked {
            let losses = self.edit_log.rebase(&sides, draft);
            self.losses.extend(losses);
        }
    }

    /// Notes a loss for each side of a fork whose value of `key` is not the merged one.
    fn note_dropped_values(&mut self, key: &str, sides: &[&MemberList], merged: &Values) {
        for side in sides {
            let side_values = values(side);
            if side_values.get(key) != merged.get(key) {
                self.losses.insert(Loss::by_merge(key, &side_values));
            }
        }
    }

    /// Notes a change that has turned the settings `before` into those of `list`. It ends the losses of the
    /// keys that it names.
    pub(crate) fn note_change(&mut self, change: &Change, before: &Stamped<Values>, list: &MemberList) {
        if let Change::Policies(_) = change {
            self.losses.retain(|loss| loss.key != POLICIES);
        }

        let Change::Set(named) = change else { return };
        self.edit_log.record(named, before, list.settings.stamp);
        self.losses.retain(|loss| !named.contains_key(&loss.key));
    }

    /// Notes what the list of a new admin key undoes. A value that the operator has set with the new key is
    /// no loss, unless it turns one of the [`PROTECTIONS`] off.
    pub(crate) fn note_new_key(&mut self, former: &MemberList, list: &MemberList) {
        // `end_losses` keeps only those of them that are members in the new list.
        self.returned.extend(former.revoked.iter().map(|peer| peer.name));

        let old = values(former);
        let new = values(list);
        for key in differing_keys(&old, &new) {
            // A new key renumbers all stamps, so a value that was not set since has one of the first numbers.
            let is_inherited = stamp_of(list, key).number <= LAST_INHERITED_NUMBER;
            let was_protection = PROTECTIONS.contains(&(key.as_str(), value_or_empty(&old, key)));
            if is_inherited || was_protection {
                self.losses.insert(Loss {
                    key: key.clone(),
                    value: value_or_empty(&old, key).to_owned(),
                    inherited: Some(value_or_empty(&new, key).to_owned()),
                });
            }
        }
    }

    /// Ends the losses that do not persist in this list, and forgets returned peers that it does not have.
    pub(crate) fn end_losses(&mut self, list: &MemberList) {
        self.returned.retain(|peer| list.member(*peer).is_some());
        let values = values(list);
        self.losses.retain(|loss| loss.persists(value_or_empty(&values, &loss.key)));
    }

    /// Ends all warnings.
    pub(crate) fn accept(&mut self) {
        self.losses.clear();
        self.returned.clear();
        self.is_restored = false;
    }

    /// Returns a text for each loss.
    pub(crate) fn describe(&self, list: &MemberList) -> Vec<String> {
        let mut texts = Vec::new();
        for member in self.returned.iter().filter_map(|peer| list.member(*peer)) {
            texts.push(format!("{} was revoked and is a member again", member.nickname));
        }
        let present = values(list);
        for Loss { key, value: lost, .. } in &self.losses {
            if key == POLICIES && lost.is_empty() {
                texts.push("policies apply, although there were none".to_owned());
            } else if key == POLICIES {
                texts.push(format!("the policies {lost} were replaced"));
            } else if key == routes::SETTING {
                texts.push("a change of the routes is undone, so check `weave route list`".to_owned());
            } else {
                texts.push(format!("{key}={lost} became {key}={}", value_or_empty(&present, key)));
            }
        }
        texts
    }
}
