//! Signs statements of this peer, and verifies those of others, which any peer may pass on.
//!
//! Each signed text begins with its kind and its universe. So a signature is valid for nothing else. The
//! kinds are part of the protocol:
//!
//! * "donation": an owner gives a block to another peer.
//! * "checkpoint": a peer approves a checkpoint.
//! * "stance": the content of a peer's *opinion*, which has its requests for removals and its vote on the
//!   next checkpoint.
//! * "removal": an owner acknowledges that an *heir* takes over a removed peer's addresses. Only stores from
//!   before 0.1.0 have it.

use std::sync::Arc;

use weave_proto::peer::checkpoint::{Checkpoint, Opinion, Stance};
use weave_proto::peer::ipam::{Donation, Signature};
use weave_proto::peer::{Signer, UniverseId};
use weave_proto::{Cidr, PeerName};

use crate::encoder::Encoder;

/// Signs and verifies the statements of one universe.
#[derive(Debug, Clone)]
pub struct Notary {
    /// This peer's name.
    pub me: PeerName,
    /// All statements are signed for this universe.
    pub universe: UniverseId,
    /// Holds the key.
    pub signer: Arc<dyn Signer>,
}

impl Notary {
    /// Returns a signed donation of `block` from this peer to `taker`.
    pub fn donate(&self, number: u64, block: Cidr, taker: PeerName) -> Donation {
        let giver = self.me;
        let signature = self.signer.sign(&self.donation_text(number, giver, block, taker));
        Donation { number, giver, block, taker, signature }
    }

    /// Returns true if the giver has signed the donation.
    pub fn verify_donation(&self, donation: &Donation) -> bool {
        let Donation { number, giver, block, taker, signature } = donation;
        self.signer.verify(*giver, &self.donation_text(*number, *giver, *block, *taker), signature)
    }

    /// Returns this peer's signature on the decision that `heir` inherits from `removed`.
    pub fn acknowledge(&self, removed: PeerName, heir: PeerName) -> Signature {
        self.signer.sign(&self.removal_text(removed, heir))
    }

    /// Returns true if `peer` has signed the decision that `heir` inherits from `removed`.
    pub fn verify_acknowledgement(
        &self,
        peer: PeerName,
        removed: PeerName,
        heir: PeerName,
        signature: &Signature,
    ) -> bool {
        self.signer.verify(peer, &self.removal_text(removed, heir), signature)
    }

    /// Returns this peer's signature of the checkpoint.
    pub fn approve(&self, checkpoint: &Checkpoint) -> Signature {
        self.signer.sign(&self.checkpoint_text(checkpoint))
    }

    /// Returns true if `peer` has signed the checkpoint.
    pub fn verify_approval(&self, peer: PeerName, checkpoint: &Checkpoint, signature: &Signature) -> bool {
        self.signer.verify(peer, &self.checkpoint_text(checkpoint), signature)
    }

    /// Returns this peer's signed opinion on the checkpoint that follows the one with the number `base`.
    /// `version` orders the opinions of this peer. `stance.approval` is replaced with this peer's signature
    /// of the checkpoint that the stance accepts, if any.
    pub fn sign_opinion(&self, base: u64, version: u64, mut stance: Stance) -> Opinion {
        stance.approval = stance.vote.accepted.as_ref().map(|accepted| self.approve(&accepted.value));
        Opinion { version, signature: self.signer.sign(&self.stance_text(base, version, &stance)), stance }
    }

    /// Returns true if `peer` has signed this opinion after the checkpoint `base`, and the checkpoint that it
    /// accepts.
    pub fn verify_opinion(&self, peer: PeerName, base: u64, opinion: &Opinion) -> bool {
        let Opinion { version, stance, signature } = opinion;
        if !self.signer.verify(peer, &self.stance_text(base, *version, stance), signature) {
            return false;
        }
        let Some(accepted) = &stance.vote.accepted else { return true };
        stance.approval.is_some_and(|approval| self.verify_approval(peer, &accepted.value, &approval))
    }

    fn donation_text(&self, number: u64, giver: PeerName, block: Cidr, taker: PeerName) -> Vec<u8> {
        let mut text = self.text_with_header(b"weave donation");
        text.put_donation(number, giver, block, taker);
        text.into_bytes()
    }

    fn removal_text(&self, removed: PeerName, heir: PeerName) -> Vec<u8> {
        let mut text = self.text_with_header(b"weave removal");
        text.put_peer(removed);
        text.put_peer(heir);
        text.into_bytes()
    }

    fn checkpoint_text(&self, checkpoint: &Checkpoint) -> Vec<u8> {
        let mut text = self.text_with_header(b"weave checkpoint");
        text.put_checkpoint(checkpoint);
        text.into_bytes()
    }

    fn stance_text(&self, base: u64, version: u64, stance: &Stance) -> Vec<u8> {
        let mut text = self.text_with_header(b"weave stance");
        text.put_number(base);
        text.put_number(version);
        text.put_stance(stance);
        text.into_bytes()
    }

    fn text_with_header(&self, kind: &[u8]) -> Encoder {
        let mut text = Encoder::default();
        text.put_bytes(kind);
        text.put_number(self.universe.0);
        text
    }
}
