//! Handles messages from other peers.

use std::collections::BTreeMap;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::ipam::{Candidacy, IpamPhase, IpamState, Removal, SpaceNeed, UniverseState};
use weave_proto::peer::{SpaceMessage, UniverseId};

use super::{Ipam, Phase, Universe};
use crate::api::{Mode, Notice, Output};
use crate::donation::{self, Donor};
use crate::hash;
use crate::reclaim::ReclaimView;
use crate::rejection::{RejectedUpdate, Rejection};
use crate::ring::Refused;

impl Ipam {
    /// Merges the state that `from` has sent.
    ///
    /// # Errors
    /// Returns an error if the state contradicts this peer's. Then the part that contradicts is ignored. The error is
    /// counted and shown in the status. The connection can stay open.
    pub fn handle_gossip(
        &mut self,
        from: PeerName,
        state: IpamState,
        now: Instant,
    ) -> Result<(), RejectedUpdate> {
        let result = self.merge_state(from, state, now);
        self.process(now);
        result.map_err(|reason| self.reject(from, reason))
    }

    /// Handles a message from `from` to this peer alone.
    ///
    /// # Errors
    /// As [`handle_gossip`](Self::handle_gossip).
    pub fn handle_directed(
        &mut self,
        from: PeerName,
        body: SpaceMessage,
        now: Instant,
    ) -> Result<(), RejectedUpdate> {
        let result = match body {
            SpaceMessage::SpaceRequest { token, universe, want } => {
                let result = self.check_universe(universe);
                let is_granted = result.is_ok() && self.answer_space_request(from, token, want, now);
                let body = if is_granted {
                    SpaceMessage::SpaceGranted { token, state: Box::new(self.state()) }
                } else {
                    SpaceMessage::SpaceDenied { token }
                };
                self.outputs.push(Output::Directed { to: from, body });
                result
            }
            SpaceMessage::SpaceGranted { state, .. } => {
                let result = self.merge_state(from, *state, now);
                self.outputs.skip_state_to(from);
                result
            }
            SpaceMessage::SpaceDenied { token } => {
                self.space_requester.on_denied(from, token, now);
                self.on_claim_denied(from, token);
                Ok(())
            }
        };
        self.process(now);
        result.map_err(|reason| self.reject(from, reason))
    }

    pub(super) fn reject(&mut self, from: PeerName, reason: Rejection) -> RejectedUpdate {
        let rejected = RejectedUpdate { from, reason };
        self.rejections.count(&rejected);
        rejected
    }

    fn merge_state(&mut self, from: PeerName, state: IpamState, now: Instant) -> Result<(), Rejection> {
        if state.universe != self.config.universe {
            return Err(Rejection::Range { theirs: state.universe, ours: self.config.universe });
        }
        match (&self.phase, state.phase) {
            // The universe of the join token exists already.
            (Phase::Electing(_), IpamPhase::Electing(_)) if matches!(self.config.mode, Mode::Join(_)) => {
                Ok(())
            }
            (Phase::Electing(_), IpamPhase::Electing(theirs)) => self.merge_candidacies(from, theirs),
            (Phase::Founded(_), IpamPhase::Electing(_)) => {
                self.outputs.send_state_to(from);
                Ok(())
            }
            (Phase::Electing(_), IpamPhase::Founded(state)) => {
                let universe = Universe::new(&self.config, state.founding.clone())?;
                let theirs = universe.id(self.config.universe);
                if let Mode::Join(wanted) = self.config.mode
                    && wanted != theirs
                {
                    return Err(Rejection::Unwanted { theirs, wanted });
                }
                self.outputs.merged_from(from);
                self.join_universe(universe, now);
                self.merge_universe(from, *state, now)
            }
            (Phase::Founded(_), IpamPhase::Founded(state)) => self.merge_universe(from, *state, now),
        }
    }

    fn merge_candidacies(
        &mut self,
        from: PeerName,
        theirs: BTreeMap<PeerName, Candidacy>,
    ) -> Result<(), Rejection> {
        let Phase::Electing(election) = &mut self.phase else { return Ok(()) };
        let merged = election.merge(theirs);
        let ours = election.expected();
        if merged.changed_here {
            self.outputs.merged_from(from);
        }
        if merged.peer_is_behind {
            self.outputs.send_state_to(from);
        }
        if merged.has_old_store {
            return Err(Rejection::OldStore);
        }
        if merged.is_full {
            return Err(Rejection::TooManyCandidates);
        }
        match (merged.differing.first_key_value(), ours) {
            (Some((peer, theirs)), Some(ours)) => {
                Err(Rejection::Founders { peer: *peer, theirs: *theirs, ours })
            }
            (Some(_) | None, _) => Ok(()),
        }
    }

    fn merge_universe(
        &mut self,
        from: PeerName,
        theirs: UniverseState,
        now: Instant,
    ) -> Result<(), Rejection> {
        self.check_universe(hash::universe_id(self.config.universe, &theirs.founding))?;
        let before = self.own_ranges();
        let reachable = self.reachable();
        let Phase::Founded(ours) = &mut self.phase else { return Ok(()) };
        // Removals are merged between two merges of the donations: they depend on the owners, and an heir's donations on the
        // removals.
        let first = ours.ring.merge(&theirs.donations, &ours.notary);
        let owners = ours.ring.members();
        let view = ReclaimView { owners: &owners, reachable: &reachable, now };
        let is_decided =
            |(peer, removal): (&PeerName, &Removal)| matches!(removal, Removal::Decided(_)).then_some(*peer);
        let decided: Vec<PeerName> = theirs.removals.iter().filter_map(is_decided).collect();
        let removals = ours.reclaim.merge_removals(theirs.removals, view);
        if removals.changed_here {
            self.apply_removals(now);
        }
        let Phase::Founded(ours) = &mut self.phase else { return Ok(()) };
        let donations = match removals.changed_here {
            true => ours.ring.merge(&theirs.donations, &ours.notary),
            false => first.clone(),
        };
        // An heir may give away inherited addresses before its inheritance is proven here.
        let is_settled = decided.iter().all(|peer| ours.reclaim.is_removed(*peer));
        if removals.changed_here || first.changed_here || donations.changed_here {
            self.outputs.merged_from(from);
            self.on_ring_changed(before, now);
        }
        if removals.peer_is_behind || donations.peer_is_behind {
            self.outputs.send_state_to(from);
        }
        let is_wrong = |refused: &Refused| is_settled || !matches!(refused, Refused::NotOwned { .. });
        let refused = donations.refused.filter(is_wrong).map(Rejection::from);
        refused.or_else(|| removals.refused.map(Rejection::from)).map_or(Ok(()), Err)
    }

    fn check_universe(&self, theirs: UniverseId) -> Result<(), Rejection> {
        match self.universe_id() {
            Some(ours) if ours != theirs => Err(Rejection::Universe { theirs, ours }),
            Some(_) | None => Ok(()),
        }
    }

    /// Gives addresses to `from`, once per token. Returns false if the request must be denied.
    fn answer_space_request(&mut self, from: PeerName, token: u64, want: SpaceNeed, now: Instant) -> bool {
        if let SpaceNeed::Address(address) = want {
            // If this peer is not the owner, its state tells the sender who is. This also answers a repeated request.
            return !self.allocations.space().owns(address)
                || (self.may_move(address) && self.grant_space(from, want, now));
        }
        let is_granted = self.granted.get(&from) == Some(&token) || self.grant_space(from, want, now);
        if is_granted {
            self.granted.insert(from, token);
        }
        is_granted
    }

    /// Gives a part of this peer's free addresses to `to`. Returns false if it cannot.
    fn grant_space(&mut self, to: PeerName, want: SpaceNeed, now: Instant) -> bool {
        let me = self.config.me;
        let before = self.own_ranges();
        let needs_itself = self.pending.wants_address();
        let Phase::Founded(universe) = &mut self.phase else { return false };
        if needs_itself || to == me || universe.reclaim.is_removed(to) || universe.reclaim.is_removed(me) {
            return false;
        }
        let Some(block) = donation::block_to_donate(self.allocations.space(), want, now) else {
            return false;
        };
        if universe.ring.grant(block, to, &universe.notary).is_err() {
            return false;
        }
        self.allocations.clear(block);
        self.outputs.state_changed();
        self.outputs.push(Output::Notify(Notice::Donated { block, to }));
        self.on_ring_changed(before, now);
        true
    }

    /// Returns the reachable owners that are not removed.
    pub(crate) fn donors(&self) -> BTreeMap<PeerName, Donor> {
        let Some(founded) = self.founded() else { return BTreeMap::new() };
        let sizes = founded.ring.sizes();
        let donor = |(peer, reachable): (&PeerName, &super::ReachablePeer)| {
            let owned = sizes.get(peer).copied().filter(|_| !founded.reclaim.is_removed(*peer))?;
            Some((*peer, Donor { owned, free: reachable.free }))
        };
        self.peers.iter().filter_map(donor).collect()
    }
}
