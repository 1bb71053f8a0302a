//! Ends an event: queues its outputs in a safe order, and computes the next timeout.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::ipam::IpamState;

use super::{Ipam, Phase, saturate};
use crate::api::{Notice, Output, StoreOp};
use crate::effects::{Effects, Inheritance};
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
    ///
    /// `from` is the peer whose message has caused the event, or `None` for a local event.
    pub(super) fn flush(&mut self, from: Option<PeerName>) {
        let effects = std::mem::take(self.effects_mut());

        let mut new_state = None;
        if effects.changed || effects.learned {
            let state = Box::new(self.state());
            self.digest = hash::digest(&state);
            new_state = Some(state);
        }
        self.queue_persist(&effects, new_state.clone());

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

    /// Queues all changes for the store, if there are any.
    fn queue_persist(&mut self, effects: &Effects, new_state: Option<Box<IpamState>>) {
        let mut changes = self.allocations.take_changes();
        if let Some(&Inheritance { heir, .. }) = effects.removed.get(&self.config.me) {
            changes.push(StoreOp::PutRemoved { peer: self.config.me, heir });
        }
        if effects.unsaved_changed {
            changes.push(StoreOp::PutUnsaved(self.unsaved.clone()));
        }
        if let Some(state) = new_state {
            changes.push(StoreOp::PutState(state));
        }

        if !changes.is_empty() {
            self.outputs.push_back(Output::Persist(changes));
        }
    }

    /// Reports the number of free addresses, unless the last report is still good enough.
    pub(super) fn publish_free_hint(&mut self) {
        let free = saturate(self.allocations.space.free_count());
        if self.last_free_hint.is_none_or(|reported| self.is_hint_outdated(reported, free)) {
            self.last_free_hint = Some(free);
            self.effects_mut().outputs.push(Output::FreeHint(free));
        }
    }

    /// Returns true if `free` differs much from the `reported` number, or has crossed zero or the number that
    /// a donor keeps for its own pods.
    fn is_hint_outdated(&self, reported: u64, free: u64) -> bool {
        // Other peers cut the reported number down to what this one owns, so a donation rarely needs a new
        // report.
        let believed = reported.min(saturate(self.allocations.space.owned_count()));
        let has_changed_much = free.abs_diff(believed) > believed / FREE_HINT_DIVISOR;
        has_changed_much
            || crosses(believed, free, 0)
            || crosses(believed, free, self.mesh_counts().reserve())
    }

    /// Returns the earliest timeout, with its reason for the log.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<(Instant, &'static str)> {
        let (election, universe) = match &self.phase {
            Phase::Electing(election) => (election.deadline(now), None),
            Phase::Founded(founded) => (None, founded.deadline()),
        };
        let quarantine =
            if self.wants_address() { self.allocations.space.next_quarantine_end(now) } else { None };
        let request_timeout = self.pending.iter().map(|waiting| waiting.until).min();
        let open_requests = self.pending.iter().filter_map(|waiting| waiting.asked);
        // A request to a peer out of reach is not repeated. Its past deadline must not wake this peer again.
        let retry = open_requests.map(|request| request.until).filter(|until| *until > now).min();

        let reasons = [
            (request_timeout, "a request times out"),
            (election, "the election continues"),
            (universe, "a removal or a checkpoint continues"),
            (self.catch_up.state_deadline(), "no neighbour has sent its state"),
            (self.catch_up.routes_deadline(), "few owners are in reach"),
            (self.space_requester.deadline(), "a donor is asked"),
            (retry, "an owner or an heir is asked again"),
            (quarantine, "a quarantine ends"),
        ];
        reasons.into_iter().filter_map(|(deadline, reason)| Some((deadline?, reason))).min()
    }
}

/// Returns true if only one of the numbers `before` and `after` exceeds `limit`.
fn crosses(before: u64, after: u64, limit: u128) -> bool {
    (u128::from(before) > limit) != (u128::from(after) > limit)
}
