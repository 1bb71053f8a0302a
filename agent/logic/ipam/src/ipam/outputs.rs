//! Ends an event: queues its outputs in a safe order, and computes the next timeout.

use std::time::Instant;

use weave_proto::PeerName;

use super::{Ipam, Phase, saturate};
use crate::api::{Notice, Output, StoreOp};
use crate::effects::Inheritance;
use crate::hash;

/// The number of free addresses is reported again when it has changed by more than the last report divided by
/// this. So an allocation rarely causes a message.
const FREE_HINT_DIVISOR: u64 = 8;

impl Ipam {
    /// Turns the effects of an event into outputs, in a safe order.
    ///
    /// All changes for the store leave as one [`Output::Persist`]. Replies and messages follow it. So nothing
    /// is sent before the state that it depends on is stored, and one event costs at most one write to the
    /// disk.
    pub(super) fn flush(&mut self, from: Option<PeerName>) {
        let effects = std::mem::take(self.effects_mut());

        let mut changes = self.allocations.take_changes();
        if let Some(&Inheritance { heir, .. }) = effects.removed.get(&self.config.me) {
            changes.push(StoreOp::PutRemoved { peer: self.config.me, heir });
        }
        if effects.unsaved_changed {
            changes.push(StoreOp::PutUnsaved(self.unsaved.clone()));
        }
        let new_state = if effects.changed || effects.learned { Some(Box::new(self.state())) } else { None };
        if let Some(state) = &new_state {
            self.digest = hash::digest(state);
            changes.push(StoreOp::PutState(state.clone()));
        }
        if !changes.is_empty() {
            self.outputs.push_back(Output::Persist(changes));
        }

        if effects.ring_changed {
            self.outputs.push_back(Output::RangesChanged);
        }
        for (peer, Inheritance { heir, .. }) in effects.removed {
            self.outputs.push_back(Output::Notify(Notice::Removed { peer, heir }));
        }
        self.outputs.extend(effects.outputs);

        // A change of this peer goes to all neighbours, so the sender needs no answer of its own.
        let received_from = if effects.changed { None } else { from };
        if let Some(state) = new_state {
            self.outputs.push_back(Output::Gossip { state, digest: self.digest, received_from });
        }
        if effects.peer_is_behind
            && let Some(peer) = received_from
        {
            self.outputs.push_back(Output::GossipTo { peer, state: Box::new(self.state()) });
        }
    }

    /// Reports the number of free addresses if it has changed much, or has crossed zero or the reserve.
    pub(super) fn publish_free_hint(&mut self) {
        let free = saturate(self.allocations.space.free());
        // Other peers cut the reported number down to what this one owns, so a donation rarely needs a new
        // report.
        let believed = self.last_free_hint.unwrap_or(0).min(saturate(self.allocations.space.owned()));
        let has_changed_much = free.abs_diff(believed) > believed / FREE_HINT_DIVISOR;
        let is_outdated = has_changed_much
            || crosses(believed, free, 0)
            || crosses(believed, free, self.mesh_counts().reserve());
        if is_outdated || self.last_free_hint.is_none() {
            self.last_free_hint = Some(free);
            self.effects_mut().outputs.push(Output::FreeHint(free));
        }
    }

    /// Returns the earliest timeout, with its reason for the log.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<(Instant, &'static str)> {
        let (election, universe) = match &self.phase {
            Phase::Electing(election) => (election.deadline(now), None),
            Phase::Founded(founded) => (None, founded.deadline()),
        };
        let quarantine = if self.wants_address() { self.allocations.space.next_release(now) } else { None };
        let repetitions = self.pending.iter().filter_map(|waiting| Some(waiting.asked?.until));

        let reasons = [
            (self.pending.iter().map(|waiting| waiting.until).min(), "a request times out"),
            (election, "the election continues"),
            (universe, "a removal or a checkpoint continues"),
            (self.catch_up.state_deadline(), "no neighbour has sent its state"),
            (self.catch_up.routes_deadline(), "few owners are in reach"),
            (self.space_requester.deadline(), "a donor is asked"),
            (repetitions.filter(|at| *at > now).min(), "an owner or an heir is asked again"),
            (quarantine, "a quarantine ends"),
        ];
        reasons.into_iter().filter_map(|(deadline, reason)| Some((deadline?, reason))).min()
    }
}

/// Returns true if only one of the numbers `before` and `after` exceeds `limit`.
fn crosses(before: u64, after: u64, limit: u128) -> bool {
    (u128::from(before) > limit) != (u128::from(after) > limit)
}
