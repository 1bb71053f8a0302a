//! Handles messages from other peers: gossiped states and donations, and requests for addresses with their
//! answers.

use std::collections::BTreeMap;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::checkpoint::{Base, CheckpointState};
use weave_proto::peer::ipam::{Candidacy, Donation, IpamPhase, IpamState};
use weave_proto::peer::{SpaceMessage, UniverseId};

use super::{Ipam, Phase};
use crate::api::{Mode, Output};
use crate::hash;
use crate::rejection::{MergedCopy, RejectedUpdate, Rejection};
use crate::ring::Added;
use crate::universe::{self, Universe};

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
        self.process_message(from, now);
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
        self.process(now);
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
            self.process_message(from, now);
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
        self.process_message(from, now);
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
}
