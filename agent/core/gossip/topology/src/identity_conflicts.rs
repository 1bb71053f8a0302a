//! Finds out whether another agent uses this peer's identity.
//!
//! Advertisements are ordered by their *UID*, which grows with each start of an agent. An advertisement with
//! this peer's key that is newer than this peer's own has one of three sources:
//!
//! * *An earlier start of this agent,* if its store was restored from a backup. This peer takes a larger UID,
//!   which replaces that advertisement everywhere.
//! * *An invention of another peer.* Impossibly large numbers are ignored ([`peers::outranks`]). The
//!   neighbours prefer the advertisement that this peer sends them itself.
//! * *Another running agent with the same identity.* It answers each new UID with a larger one. After
//!   [`MAX_CONFLICTS`] within [`CONFLICT_WINDOW`], this peer stops and reports a duplicate identity. The
//!   *clone*, which is the agent that came later, has only new links and stops first:
//!   [`MAX_CLONE_CONFLICTS`]. Usually a neighbour of the original refuses the clone even sooner:
//!   [`IdentityConflicts::note_duplicate`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use weave_proto::PeerUid;
use weave_proto::peer::Advertisement;

use crate::links::LinkAge;
use crate::peers;

/// The number of conflicting advertisements that this peer answers. One answer replaces an old advertisement.
/// More may be needed if the old advertisement also arrives over longer paths.
const MAX_CONFLICTS: usize = 8;
/// Replaces [`MAX_CONFLICTS`] if all links are new, or a duplicate identity is reported. A clone must give up
/// before the original.
const MAX_CLONE_CONFLICTS: usize = 4;
/// The time in which [`MAX_CONFLICTS`] are counted, and after which a reported duplicate identity expires.
const CONFLICT_WINDOW: Duration = Duration::from_secs(60);

/// What to do about a conflicting advertisement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConflictAction {
    /// Publish the own advertisement with this larger UID.
    Publish(PeerUid),
    /// Report another running agent.
    GiveUp,
    Ignore,
}

#[derive(Debug, Default)]
pub(crate) struct IdentityConflicts {
    /// When this peer has answered conflicting advertisements, the oldest first.
    answered: VecDeque<Instant>,
    duplicate: Option<Duplicate>,
}

/// Another running agent with this peer's identity.
#[derive(Debug)]
struct Duplicate {
    /// Describes the agent for the operator.
    text: String,
    expires_at: Instant,
}

impl IdentityConflicts {
    /// Decides what to do about an advertisement with this peer's key that another peer has sent. Each
    /// [`ConflictAction::Publish`] counts against the limit of answers.
    pub(crate) fn on_received(
        &mut self,
        received: &Advertisement,
        own: &Advertisement,
        oldest_link: LinkAge,
        now: Instant,
    ) -> ConflictAction {
        if !peers::outranks(received, own) {
            return ConflictAction::Ignore;
        }

        while self.answered.front().is_some_and(|&first| now >= first + CONFLICT_WINDOW) {
            self.answered.pop_front();
        }
        let may_be_clone = oldest_link == LinkAge::New || self.duplicate_text(now).is_some();
        let limit = if may_be_clone { MAX_CLONE_CONFLICTS } else { MAX_CONFLICTS };
        if self.answered.len() >= limit {
            return ConflictAction::GiveUp;
        }

        self.answered.push_back(now);
        ConflictAction::Publish(PeerUid(received.uid.0.saturating_add(1)))
    }

    /// Notes that another agent has this peer's identity. Returns whether this was unknown.
    ///
    /// A refused agent connects again within [`CONFLICT_WINDOW`], so this is repeated while both run.
    pub(crate) fn note_duplicate(&mut self, text: String, now: Instant) -> bool {
        let is_new = self.duplicate_text(now).is_none();
        self.duplicate = Some(Duplicate { text, expires_at: now + CONFLICT_WINDOW });
        is_new
    }

    /// Returns a text for the operator if another agent has this peer's identity.
    pub(crate) fn duplicate_text(&self, now: Instant) -> Option<&str> {
        let duplicate = self.duplicate.as_ref()?;
        if now < duplicate.expires_at { Some(&duplicate.text) } else { None }
    }

    pub(crate) fn duplicate_expires_at(&self) -> Option<Instant> {
        self.duplicate.as_ref().map(|duplicate| duplicate.expires_at)
    }

    /// Forgets the other agent if it has not been reported for [`CONFLICT_WINDOW`]. Returns whether it did.
    pub(crate) fn expire_duplicate(&mut self, now: Instant) -> bool {
        self.duplicate.take_if(|duplicate| duplicate.expires_at <= now).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::ConflictAction::{GiveUp, Ignore, Publish};
    use super::*;
    use crate::testing::{advertisement, now};

    #[test]
    fn newer_advertisement_is_outbid_unless_its_uid_is_impossible() {
        let (mut conflicts, own) = (IdentityConflicts::default(), advertisement(1, 5, 1, &[]));
        let mut judge = |uid, version| {
            conflicts.on_received(&advertisement(1, uid, version, &[]), &own, LinkAge::Settled, now())
        };
        assert_eq!(judge(4, 900), Ignore);
        assert_eq!(judge(5, 900), Publish(PeerUid(6)));
        assert_eq!(judge(8, 3), Publish(PeerUid(9)));
        assert_eq!(judge(u64::MAX, u64::MAX), Ignore);
        assert_eq!(judge(5, u64::MAX), Publish(PeerUid(6)));
    }

    #[test]
    fn another_running_agent_is_reported_and_no_longer_answered() {
        let (own, other) = (advertisement(1, 5, 1, &[]), advertisement(1, 10, 1000, &[]));
        for (age, answers) in [(LinkAge::Settled, MAX_CONFLICTS), (LinkAge::New, MAX_CLONE_CONFLICTS)] {
            let (mut conflicts, start) = (IdentityConflicts::default(), now());
            for _ in 0..answers {
                assert_eq!(conflicts.on_received(&other, &own, age, start), Publish(PeerUid(11)));
            }
            assert_eq!(conflicts.on_received(&other, &own, age, start), GiveUp);
            conflicts.note_duplicate("there".to_owned(), start);
            assert_eq!(conflicts.on_received(&other, &own, LinkAge::Settled, start), GiveUp);
            let later = start + CONFLICT_WINDOW;
            assert_eq!(conflicts.on_received(&other, &own, age, later), Publish(PeerUid(11)));
        }
    }

    #[test]
    fn duplicate_holder_is_reported_once_and_expires() {
        let (mut conflicts, start) = (IdentityConflicts::default(), now());
        assert_eq!(conflicts.duplicate_text(start), None);
        assert!(conflicts.note_duplicate("there".to_owned(), start));
        assert!(!conflicts.note_duplicate("still there".to_owned(), start + CONFLICT_WINDOW / 2));
        assert_eq!(conflicts.duplicate_text(start + CONFLICT_WINDOW), Some("still there"));

        let end = conflicts.duplicate_expires_at().unwrap();
        assert_eq!(end, start + CONFLICT_WINDOW * 3 / 2);
        assert_eq!(conflicts.duplicate_text(end), None);
        assert!(!conflicts.expire_duplicate(start + CONFLICT_WINDOW));
        assert!(conflicts.expire_duplicate(end));
        assert!(!conflicts.expire_duplicate(end), "it expires only once");
        assert!(conflicts.note_duplicate("again".to_owned(), end));
    }
}
