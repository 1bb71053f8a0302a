//! Handles messages from other peers: gossiped states and donations, and requests for addresses with their
//! answers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use weave_proto::peer::checkpoint::{Base, CheckpointState};
use weave_proto::peer::ipam::{Candidacy, Donation, IpamPhase, IpamState, SpaceNeed};
use weave_proto::peer::{SpaceMessage, UniverseId};
use weave_proto::{Cidr, PeerName};

use super::{Ipam, Phase};
use crate::api::{Mode, Notice, Output};
use crate::donation;
use crate::hash;
use crate::rejection::{MergedCopy, RejectedUpdate, Rejection};
use crate::ring::{Added, GrantError};
use crate::universe::{self, Universe};

/// How a request for addresses is answered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Response {
    /// With this peer's state, which shows who owns the addresses now.
    State,
    Denial,
}

impl Ipam {
    /// Merges the state that `from` has sent.
    ///
    /// # Errors
    /// Returns an error if the state contradicts this peer's. Then the part that contradicts is ignored. The
    /// error is counted and shown in the status. The connection can stay open.
    pub fn handle_gossip(
        &mut self,
        from: PeerName,
        state: IpamState,
        now: Instant,
    ) -> Result<(), RejectedUpdate> {
        let result = self.merge_state(state, now);
        self.process(Some(from), now);
        result.map_err(|reason| self.reject(from, reason))
    }

    /// Merges the copy of a state that a Kubernetes cluster keeps. It is not applied if it is of another
    /// universe, has a checkpoint that this peer does not adopt, or would take addresses from this peer.
    pub fn handle_copy(&mut self, state: IpamState, now: Instant) -> MergedCopy {
        let ignored = MergedCopy { is_applied: false, rejection: None };
        if !self.is_same_universe(&state) {
            return ignored;
        }
        let theirs = match state.phase {
            IpamPhase::Electing(_) => return ignored,
            IpamPhase::Founded(founded) => universe::expand_short_form(*founded),
            IpamPhase::Checkpointed(theirs) => *theirs,
        };
        self.update_presence(now);
        let Phase::Founded(ours) = &mut self.phase else { return ignored };
        // Opinions are the votes of connected peers, so they are not taken from a stored copy.
        let merged = ours.merge_copy(CheckpointState { opinions: BTreeMap::new(), ..theirs });
        self.process(None, now);
        merged
    }

    /// Returns true if the state has the same first split as this peer.
    pub fn is_same_universe(&self, state: &IpamState) -> bool {
        let Some(founded) = state.universe_state() else { return false };
        self.universe_id() == Some(hash::universe_id(state.range, &founded.founding))
    }

    /// Adds the donations that `from` has sent in place of its state.
    ///
    /// # Errors
    /// As [`handle_gossip`](Self::handle_gossip).
    pub fn handle_donations(
        &mut self,
        from: PeerName,
        donations: &[Donation],
        now: Instant,
    ) -> Result<Added, RejectedUpdate> {
        let Phase::Founded(founded) = &mut self.phase else { return Ok(Added::Unusable) };
        let result = founded.ring.add(donations, &founded.notary);
        if result == Ok(Added::New) {
            founded.effects.note_learned_ring();
            self.process(Some(from), now);
        }
        result.map_err(|refused| self.reject(from, refused.into()))
    }

    /// Returns what a peer with the `earlier` state lacks, for its
    /// [`handle_donations`](Self::handle_donations). `None` if it needs the whole state.
    pub fn donations_since(&self, earlier: &IpamState) -> Option<Vec<Donation>> {
        self.founded()?.donations_since(&earlier.phase)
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
            SpaceMessage::Request { token, universe, want } => {
                let result = self.check_universe(universe);
                let answer = match result {
                    Ok(()) => self.answer_space_request(from, token, want, now),
                    Err(_) => SpaceMessage::Denied { token },
                };
                self.send(from, answer);
                result
            }
            SpaceMessage::Granted { state, .. } => {
                let result = self.merge_state(*state, now);
                // The sender may be no neighbour. Its own neighbours send it what it lacks.
                self.effects_mut().peer_is_behind = false;
                result
            }
            SpaceMessage::Denied { token } => {
                self.space_requester.on_denied(from, token, now);
                self.on_claim_denied(from, token);
                Ok(())
            }
        };
        self.process(Some(from), now);
        result.map_err(|reason| self.reject(from, reason))
    }

    pub(super) fn send(&mut self, to: PeerName, body: SpaceMessage) {
        self.effects_mut().outputs.push(Output::Directed { to, body });
    }

    /// Counts a rejection for the status, and returns it as an error.
    pub(super) fn reject(&mut self, from: PeerName, reason: Rejection) -> RejectedUpdate {
        let rejected = RejectedUpdate { from, reason };
        self.rejections.record(&rejected);
        rejected
    }

    fn merge_state(&mut self, state: IpamState, now: Instant) -> Result<(), Rejection> {
        if state.range != self.config.range {
            return Err(Rejection::Range { theirs: state.range, ours: self.config.range });
        }
        let theirs = match state.phase {
            IpamPhase::Electing(candidacies) => return self.merge_candidacies(candidacies),
            IpamPhase::Founded(founded) => universe::expand_short_form(*founded),
            IpamPhase::Checkpointed(theirs) => *theirs,
        };
        let id = hash::universe_id(self.config.range, &theirs.universe.founding);
        self.check_universe(id)?;

        if self.founded().is_none() {
            self.join_universe_of(&theirs, id, now)?;
        }

        self.confirm_departure(&theirs);
        self.catch_up.on_neighbour_state();
        self.update_presence(now);

        let Phase::Founded(ours) = &mut self.phase else { return Ok(()) };
        let their_checkpoint = match &theirs.base {
            Base::Checkpoint(signed) => signed.checkpoint.number,
            Base::FirstSplit | Base::Imported(_) => 0,
        };
        let result = ours.merge(theirs);
        if their_checkpoint <= ours.checkpoint_number() {
            self.note_current_ring();
        }
        result
    }

    /// Joins the universe `id` of another peer's state, unless this peer's join token names another one.
    fn join_universe_of(
        &mut self,
        theirs: &CheckpointState,
        id: UniverseId,
        now: Instant,
    ) -> Result<(), Rejection> {
        let founded =
            Universe::new(&self.config, theirs.universe.founding.clone(), theirs.base.clone(), now)?;
        if let Mode::Join(wanted) = self.config.mode
            && wanted != id
        {
            return Err(Rejection::Unwanted { theirs: id, wanted });
        }
        self.join_universe(founded);
        self.catch_up.await_routes(now);
        self.effects_mut().learned = true;
        Ok(())
    }

    /// Merges the state of a peer that knows no first split.
    fn merge_candidacies(&mut self, theirs: BTreeMap<PeerName, Candidacy>) -> Result<(), Rejection> {
        match &mut self.phase {
            // The universe of a join token exists already, so no election concerns this peer.
            Phase::Electing(_) if matches!(self.config.mode, Mode::Join(_)) => {}
            Phase::Electing(election) => election.merge(theirs)?,
            Phase::Founded(ours) => ours.effects.peer_is_behind = true,
        }
        Ok(())
    }

    fn check_universe(&self, theirs: UniverseId) -> Result<(), Rejection> {
        match self.universe_id() {
            Some(ours) if ours != theirs => Err(Rejection::Universe { theirs, ours }),
            Some(_) | None => Ok(()),
        }
    }

    /// Gives addresses to `from` if this peer can, and returns the answer to its request.
    fn answer_space_request(
        &mut self,
        from: PeerName,
        token: u64,
        want: SpaceNeed,
        now: Instant,
    ) -> SpaceMessage {
        let response = match want {
            SpaceNeed::Address(address) => self.grant_address(from, address, now),
            SpaceNeed::Share | SpaceNeed::Leftover | SpaceNeed::Balance { .. } => {
                self.grant_once(from, token, want, now)
            }
        };
        match response {
            Response::State => SpaceMessage::Granted { token, state: Box::new(self.state()) },
            Response::Denial => SpaceMessage::Denied { token },
        }
    }

    /// Gives one address to `to`, if this peer owns it and can spare it.
    fn grant_address(&mut self, to: PeerName, address: IpAddr, now: Instant) -> Response {
        // If this peer is not the owner, its state tells the sender who is. This also answers a repeated
        // request.
        if !self.allocations.space.owns(address) {
            return Response::State;
        }
        if !self.may_move(address) {
            return Response::Denial;
        }
        self.grant_space(to, SpaceNeed::Address(address), now)
    }

    /// As [`Self::grant_space`], but a repeated request, which has the same `token`, gets no more addresses.
    fn grant_once(&mut self, to: PeerName, token: u64, want: SpaceNeed, now: Instant) -> Response {
        if self.granted_tokens.get(&to) == Some(&token) {
            return Response::State;
        }
        let response = self.grant_space(to, want, now);
        if response == Response::State {
            self.granted_tokens.insert(to, token);
        }
        response
    }

    /// Gives a part of this peer's free addresses to `to`, if it can spare any.
    fn grant_space(&mut self, to: PeerName, want: SpaceNeed, now: Instant) -> Response {
        let is_refused = to == self.config.me || self.removed_peers().contains(&to);
        // This peer's own waiting containers come first. And it must be sure that it owns what it gives.
        if is_refused || self.wants_address() || self.is_in_doubt() {
            return Response::Denial;
        }

        let offered = donation::block_to_donate(&self.allocations.space, want, self.mesh_counts(), now);
        let Some(mut block) = offered else { return Response::Denial };
        if self.outside.contains(&to) {
            block = donation::part_for_outside_machine(block);
        }
        match self.donate(block, to) {
            Ok(_) => Response::State,
            // In each case, the ring is unchanged. The protocol has no field for the reason of a denial.
            Err(GrantError::Full | GrantError::NumbersUsedUp | GrantError::NotOwned) => Response::Denial,
        }
    }

    /// Gives `block` to another peer.
    pub(super) fn donate(&mut self, block: Cidr, to: PeerName) -> Result<Donation, GrantError> {
        let Phase::Founded(founded) = &mut self.phase else { return Err(GrantError::NotOwned) };
        let donation = founded.ring.grant(block, to, &founded.notary)?;
        founded.effects.changed = true;
        founded.effects.ring_changed = true;
        self.must_review_owners = true;
        founded.effects.notify(Notice::Donated { block, to });
        Ok(donation)
    }
}
