//! Merges the checkpoints of other peers, and adopts a later one.
//!
//! A checkpoint is adopted once it has all the [consent](super::consent) that it needs. Until then, it is
//! kept as an *offer*.
//!
//! A peer that has just returned is not [steady](super::presence), and cannot judge who was away. It
//! *yields*: it tells the others that it does not object to the later checkpoint.
//!
//! Peers that knew only the first split may have removed all its owners while they were cut off from the real
//! mesh. Their checkpoint can be the later one. The side with more owners never adopts it, but *overtakes* it
//! with a still later one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::checkpoint::{Base, Checkpoint, MAX_SIGNATURES, SignedCheckpoint};
use weave_proto::peer::ipam::{Donation, Signature};

use super::consent::Judgement;
use super::merge::TheirBase;
use super::presence::{MIN_ABSENCE, RETURN_PERIOD};
use super::vote::FORCED_SKIP;
use super::{BaseChange, Universe, VOTERS};
use crate::effects::Inheritance;
use crate::paxos::Proposer;
use crate::rejection::{Rejection, Statement};
use crate::ring::Ring;

/// How far a checkpoint's number may be ahead of this peer's. Otherwise malicious voters could use up all
/// numbers at once.
const MAX_LEAD: u64 = 1 << 24;

/// How far the checkpoint number of a smaller mesh may be ahead for this one to overtake it. Otherwise a
/// malicious member could cause endless votes.
const MAX_LEAD_TO_OVERTAKE: u64 = 4 * FORCED_SKIP;

/// How long a checkpoint must have been offered before its refusal is reported. By then this peer, too, has
/// missed a removed peer for [`MIN_ABSENCE`].
const CONFLICT_DELAY: Duration = MIN_ABSENCE.saturating_mul(2);

/// A later checkpoint that this peer has not adopted yet.
#[derive(Debug, Clone)]
pub(super) struct Offer {
    signed: SignedCheckpoint,
    /// The ring after its adoption.
    ring: Ring,
    /// Since when this peer has been offered later checkpoints.
    since: Instant,
    /// When it was last received.
    received: Instant,
}

impl Universe {
    /// Merges another peer's checkpoint, which is not earlier than this one's. Returns how the two relate
    /// afterwards. Fails, and changes nothing, if the checkpoint is forged or malformed.
    pub(super) fn merge_checkpoint(
        &mut self,
        mut theirs: SignedCheckpoint,
        donations: &[Donation],
    ) -> Result<TheirBase, Rejection> {
        let number = theirs.checkpoint.number;
        // The number 0 is reserved for the first split.
        if number == 0 || number.saturating_sub(self.checkpoint_number()) > MAX_LEAD {
            return Err(Rejection::CheckpointNumber(number));
        }

        let known = self.verified_signatures(&theirs.checkpoint);
        self.verify_new_signatures(&theirs, &known)?;

        let received = theirs.signatures.clone();
        theirs.signatures.extend(known);
        self.prune_and_countersign(&mut theirs);
        if let Base::Checkpoint(ours) = &mut self.base
            && ours.checkpoint == theirs.checkpoint
        {
            self.effects.learned |= ours.signatures != theirs.signatures;
            self.effects.peer_is_behind |= !received.keys().eq(theirs.signatures.keys());
            ours.signatures = theirs.signatures;
            return Ok(TheirBase::Same);
        }

        let mut offered_ring = self.ring.rebased(theirs.checkpoint.clone())?;
        offered_ring.merge_valid(donations, &self.notary);
        // The evidence may be older than this peer's base, so its refusal is no fault.
        self.merge_donations(&theirs.evidence);
        Ok(self.adopt_or_keep(theirs, offered_ring))
    }

    /// Verifies the signatures of a checkpoint, except the `known` ones.
    fn verify_new_signatures(
        &self,
        signed: &SignedCheckpoint,
        known: &BTreeMap<PeerName, Signature>,
    ) -> Result<(), Rejection> {
        for (&by, signature) in &signed.signatures {
            let is_verified = known.get(&by) == Some(signature);
            if !is_verified && !self.notary.verify_approval(by, &signed.checkpoint, signature) {
                return Err(Rejection::Forged { by, statement: Statement::Checkpoint });
            }
        }
        Ok(())
    }

    /// Returns the signatures of the checkpoint that this peer has already, in its base or its offer.
    fn verified_signatures(&self, checkpoint: &Checkpoint) -> BTreeMap<PeerName, Signature> {
        match (&self.base, &self.offer) {
            (Base::Checkpoint(ours), _) if ours.checkpoint == *checkpoint => ours.signatures.clone(),
            (_, Some(Offer { signed, .. })) if signed.checkpoint == *checkpoint => signed.signatures.clone(),
            _ => BTreeMap::new(),
        }
    }

    /// Adopts a later checkpoint with its `ring`, or keeps it in place of the present offer.
    fn adopt_or_keep(&mut self, signed: SignedCheckpoint, ring: Ring) -> TheirBase {
        if self.judge(&signed, &ring).is_acceptable() {
            self.adopt(signed, ring);
            self.effects.learned = true;
            return TheirBase::Same;
        }

        let now = self.presence.now;
        let since = self.offer.as_ref().map_or(now, |offer| offer.since);
        self.offer = Some(Offer { signed, ring, since, received: now });
        TheirBase::Offered
    }

    /// Returns why this peer refuses the checkpoint of others. For some seconds that is normal: it may not
    /// have missed a removed peer for as long as the voters have.
    pub(crate) fn conflict(&self) -> Option<Rejection> {
        let Offer { signed, ring, since, received } = self.offer.as_ref()?;
        if *received < *since + CONFLICT_DELAY {
            return None;
        }
        let Judgement::Opposed(objectors) = self.judge(signed, ring) else { return None };
        Some(Rejection::Checkpoint { number: signed.checkpoint.number, objectors })
    }

    /// Applies the rules to the offer again, because peers come and go. Forgets an offer that no neighbour
    /// repeats.
    pub(super) fn review_offer(&mut self) -> BaseChange {
        let Some(mut offer) = self.offer.take() else { return BaseChange::Kept };
        if offer.received + RETURN_PERIOD <= self.presence.now {
            return BaseChange::Kept;
        }

        let donations: Vec<Donation> = self.ring.donations().copied().collect();
        offer.ring.merge_valid(&donations, &self.notary);
        if !self.judge(&offer.signed, &offer.ring).is_acceptable() {
            self.offer = Some(offer);
            return BaseChange::Kept;
        }
        self.adopt(offer.signed, offer.ring);
        self.effects.changed = true;
        BaseChange::Replaced
    }

    /// Returns true if this peer has just returned and has seen a later checkpoint, except that of a smaller
    /// mesh.
    pub(super) fn yields(&self) -> bool {
        !self.presence.is_steady() && self.offer.as_ref().is_some_and(|offer| !self.outnumbers(&offer.ring))
    }

    /// Returns true if this peer's mesh must make a checkpoint that is later than that of a smaller mesh.
    pub(super) fn must_overtake(&self) -> bool {
        let Some(offer) = &self.offer else { return false };
        let is_near = offer.signed.checkpoint.number <= self.checkpoint_number() + MAX_LEAD_TO_OVERTAKE;
        is_near && self.outnumbers(&offer.ring) && self.conflict().is_some()
    }

    /// Returns true if this peer yields to a checkpoint that takes addresses from it, and has not adopted it
    /// yet.
    pub(crate) fn may_have_lost_addresses(&self) -> bool {
        let Some(offer) = &self.offer else { return false };
        self.yields() && self.ring.losers(&offer.ring).contains(&self.notary.me)
    }

    /// Makes the checkpoint the base. `ring` is its ring.
    pub(super) fn adopt(&mut self, mut signed: SignedCheckpoint, ring: Ring) {
        self.note_removals(&signed.checkpoint, &ring);
        self.ring = ring;

        let known = signed.signatures.len();
        self.prune_and_countersign(&mut signed);
        self.effects.changed |= signed.signatures.len() > known;
        self.effects.ring_changed = true;

        // Keep the offer of a still later checkpoint. If it came again only after this peer is steady, this
        // peer would refuse it.
        self.offer.take_if(|offer| offer.signed.checkpoint <= signed.checkpoint);
        self.base = Base::Checkpoint(signed);
        self.proposer = Proposer::default();
        self.opinions.clear();
        self.decisions.clear();
    }

    /// Notes the present owners that own nothing in `next`, the ring of the checkpoint, because it removes
    /// them.
    fn note_removals(&mut self, checkpoint: &Checkpoint, next: &Ring) {
        let me = self.notary.me;
        let sizes = self.ring.sizes();
        let mut heirs: BTreeMap<PeerName, PeerName> = checkpoint.removed.iter().copied().collect();
        // A checkpoint no longer lists a peer that was removed long ago. Its heir, which took over its
        // addresses, is the new owner of its first address.
        if let Some(first_range) = self.ring.ranges_of(me).first()
            && let Some(successor) = next.owner_of(first_range.first())
        {
            heirs.entry(me).or_insert(successor);
        }

        for (peer, heir) in heirs.into_iter().filter(|(peer, _)| !next.owners().contains(peer)) {
            if let Some(&addresses) = sizes.get(&peer) {
                self.effects.removed.insert(peer, Inheritance { heir, addresses });
            } else if peer == me {
                // This peer owns nothing any more, because a former owner has given the same addresses to
                // another peer. It must still learn that it is removed.
                self.effects.removed.entry(me).or_insert(Inheritance { heir, addresses: 0 });
            }
        }
    }

    /// Drops all signatures except those that others need: of the voters, and of the removed peers, who
    /// consent by signing. If this peer is one of these and has adopted the checkpoint, adds its own.
    fn prune_and_countersign(&self, signed: &mut SignedCheckpoint) {
        let SignedCheckpoint { checkpoint, signatures, .. } = signed;
        let voters = checkpoint.owners.iter().take(VOTERS).map(|owner| owner.name);
        let removed = checkpoint.removed.iter().map(|(peer, _)| *peer);
        let needed: BTreeSet<PeerName> = voters.chain(removed).take(MAX_SIGNATURES).collect();
        signatures.retain(|by, _| needed.contains(by));
        if needed.contains(&self.notary.me) && checkpoint == self.ring.base() {
            signatures.entry(self.notary.me).or_insert_with(|| self.notary.approve(checkpoint));
        }
    }
}
