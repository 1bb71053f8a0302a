//! Handles messages from other peers.

use std::collections::BTreeMap;
use std::time::Instant;

use weave_proto::peer::checkpoint::CheckpointState;
use weave_proto::peer::ipam::{Candidacy, IpamState, SpaceNeed};
use weave_proto::peer::{SpaceMessage, UniverseId};
use weave_proto::{Cidr, PeerName};

use super::{Ipam, Phase};
use crate::api::{Mode, Notice, Output};
use crate::donation::{self, Donor};
use crate::hash;
use crate::rejection::{RejectedUpdate, Rejection};
use crate::universe::{self, Universe};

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
                let may_read = self.state_for(from).is_some();
                let is_granted =
                    result.is_ok() && may_read && self.answer_space_request(from, token, want, now);
                let body = match self.state_for(from).filter(|_| is_granted) {
                    Some(state) => SpaceMessage::SpaceGranted { token, state: Box::new(state) },
                    None => SpaceMessage::SpaceDenied { token },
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

    /// Returns the state in the form that `peer` reads, if there is one.
    pub(super) fn state_for(&self, peer: PeerName) -> Option<IpamState> {
        if self.outdated.contains(&peer) { self.outdated_state() } else { Some(self.state()) }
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
        match (&self.phase, universe::whole(state.phase)) {
            // The universe of the join token exists already.
            (Phase::Electing(_), Err(_)) if matches!(self.config.mode, Mode::Join(_)) => Ok(()),
            (Phase::Electing(_), Err(candidacies)) => self.merge_candidacies(from, candidacies),
            (Phase::Founded(_), Err(_)) => {
                self.outputs.send_state_to(from);
                Ok(())
            }
            (Phase::Electing(_), Ok(state)) => {
                let universe =
                    Universe::new(&self.config, state.universe.founding.clone(), state.base.clone(), now)?;
                let theirs = universe.notary.universe;
                if let Mode::Join(wanted) = self.config.mode
                    && wanted != theirs
                {
                    return Err(Rejection::Unwanted { theirs, wanted });
                }
                self.outputs.merged_from(from);
                self.join_universe(universe, now);
                self.merge_universe(from, state, now)
            }
            (Phase::Founded(_), Ok(state)) => self.merge_universe(from, state, now),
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
        theirs: CheckpointState,
        now: Instant,
    ) -> Result<(), Rejection> {
        self.check_universe(hash::universe_id(self.config.universe, &theirs.universe.founding))?;
        self.confirm_departure(&theirs);
        let reachable = self.reachable();
        let Phase::Founded(ours) = &mut self.phase else { return Ok(()) };
        ours.observe(reachable, &self.outdated, now);
        let result = ours.merge(theirs);
        self.catch_up_until = None;
        self.apply_effects(from, now);
        result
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
        let is_refused = to == self.config.me || self.removed_peers().contains(&to);
        if is_refused || self.pending.wants_address() || self.is_in_doubt() {
            return false;
        }
        let block = donation::block_to_donate(self.space(), want, self.crowd(), now);
        let is_granted = block.is_some_and(|block| self.donate(block, to));
        if is_granted {
            self.on_ring_changed(now);
        }
        is_granted
    }

    /// Gives `block` to another peer. Returns false if the ring does not permit it.
    pub(super) fn donate(&mut self, block: Cidr, to: PeerName) -> bool {
        let Phase::Founded(universe) = &mut self.phase else { return false };
        if universe.ring.grant(block, to, &universe.notary).is_err() {
            return false;
        }
        self.allocations.clear(block);
        self.outputs.state_changed();
        self.outputs.push(Output::Notify(Notice::Donated { block, to }));
        true
    }

    /// Returns the reachable owners.
    pub(crate) fn donors(&self) -> BTreeMap<PeerName, Donor> {
        let Some(founded) = self.founded() else { return BTreeMap::new() };
        let sizes = founded.ring.sizes();
        let donor = |(peer, reachable): (&PeerName, &super::ReachablePeer)| {
            Some((*peer, Donor { owned: *sizes.get(peer)?, free: reachable.free }))
        };
        self.peers.iter().filter_map(donor).collect()
    }
}
