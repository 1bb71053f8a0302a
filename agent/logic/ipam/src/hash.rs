//! Encodes states and statements for hashing and signing. The encoding never changes.
//!
//! Peers sign these bytes ([`crate::signature`]). The ID of a universe is the first 8 bytes of the SHA-256 of
//! its range and first split, so nobody can create another universe with the same ID. States are compared by
//! a faster hash, FNV-1a with 64 bits, although an attacker can find collisions. If two different states have
//! the same hash, the peers notice the difference after the next change.

use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest as hash_of};
use weave_proto::peer::UniverseId;
use weave_proto::peer::checkpoint::{Base, Checkpoint, Stance};
use weave_proto::peer::ipam::{
    Ballot, Candidacy, Electorate, Founding, IpamPhase, IpamState, Removal, UniverseState, Vote,
};
use weave_proto::{Cidr, PeerName};

// The encoding of each phase begins with its own tag, so that the states of two phases differ.
const TAG_ELECTING: u64 = 1;
const TAG_FOUNDED: u64 = 2;
const TAG_CHECKPOINTED: u64 = 3;

/// Returns the ID of the universe that `founding` made of `range`: the first 8 bytes of SHA-256.
pub fn universe_id(range: Cidr, founding: &Founding) -> UniverseId {
    let mut text = Bytes::default();
    text.cidr(range);
    text.founding(founding);
    let hash = hash_of(&SHA256, &text.0);
    UniverseId(u64::from_be_bytes(std::array::from_fn(|at| hash.as_ref()[at])))
}

/// Returns a hash of the state, to compare it with that of another peer.
pub fn digest(state: &IpamState) -> u64 {
    let mut text = Bytes::default();
    text.cidr(state.universe);
    match &state.phase {
        IpamPhase::Electing(candidacies) => {
            text.number(TAG_ELECTING);
            for (peer, candidacy) in candidacies {
                text.peer(*peer);
                text.candidacy(candidacy);
            }
        }
        IpamPhase::Founded(founded) => {
            text.number(TAG_FOUNDED);
            text.universe(founded);
        }
        IpamPhase::Checkpointed(state) => {
            text.number(TAG_CHECKPOINTED);
            text.universe(&state.universe);
            text.base(&state.base);
            for (peer, opinion) in &state.opinions {
                text.peer(*peer);
                text.bytes(&opinion.signature.r);
            }
        }
    }
    weave_proto::hash::fnv1a(text.0)
}

/// The encoded bytes. Each method appends one value.
#[derive(Default)]
pub(crate) struct Bytes(pub(crate) Vec<u8>);

impl Bytes {
    fn bytes(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    pub(crate) fn number(&mut self, number: u64) {
        self.bytes(&number.to_le_bytes());
    }

    pub(crate) fn peer(&mut self, peer: PeerName) {
        self.bytes(&peer.mac());
    }

    fn peers<'a>(&mut self, peers: impl ExactSizeIterator<Item = &'a PeerName>) {
        self.number(peers.len() as u64);
        for peer in peers {
            self.peer(*peer);
        }
    }

    fn addr(&mut self, addr: IpAddr) {
        match addr {
            IpAddr::V4(v4) => self.bytes(&v4.octets()),
            IpAddr::V6(v6) => self.bytes(&v6.octets()),
        }
    }

    fn cidr(&mut self, cidr: Cidr) {
        self.addr(cidr.first());
        self.bytes(&[cidr.prefix()]);
    }

    fn founding(&mut self, founding: &Founding) {
        self.peers(founding.founders.iter());
        self.number(founding.nonce);
    }

    /// Encodes a donation without its signature.
    pub(crate) fn donation(&mut self, number: u64, giver: PeerName, block: Cidr, taker: PeerName) {
        self.number(number);
        self.peer(giver);
        self.cidr(block);
        self.peer(taker);
    }

    fn ballot(&mut self, ballot: Ballot) {
        self.number(ballot.round);
        self.peer(ballot.proposer);
    }

    fn vote<V>(&mut self, vote: &Vote<V>, value: impl FnOnce(&mut Self, &V)) {
        self.bytes(&[u8::from(vote.promised.is_some()), u8::from(vote.accepted.is_some())]);
        if let Some(promised) = vote.promised {
            self.ballot(promised);
        }
        if let Some(accepted) = &vote.accepted {
            self.ballot(accepted.ballot);
            value(self, &accepted.value);
        }
    }

    fn electorate(&mut self, electorate: &Electorate) {
        self.number(u64::from(electorate.attempt));
        self.peers(electorate.members.iter());
    }

    fn candidacy(&mut self, candidacy: &Candidacy) {
        self.number(candidacy.version);
        self.number(u64::from(candidacy.founders));
        self.number(u64::from(candidacy.attempt));
        self.number(u64::from(candidacy.lock.is_some()));
        if let Some(lock) = &candidacy.lock {
            self.electorate(lock);
        }
        self.number(candidacy.leaving.len() as u64);
        for left in &candidacy.leaving {
            self.electorate(left);
        }
        self.vote(&candidacy.vote, Self::founding);
    }

    /// Encodes the first split, the donations and the decided removals. Pending removals are left out,
    /// because this peer's own state has none.
    fn universe(&mut self, universe: &UniverseState) {
        self.founding(&universe.founding);
        for donation in &universe.donations {
            self.donation(donation.number, donation.giver, donation.block, donation.taker);
        }
        for (peer, removal) in &universe.removals {
            let Removal::Decided(decision) = removal else { continue };
            self.peer(*peer);
            self.peer(decision.heir);
            self.bytes(&[u8::from(decision.in_force)]);
            self.peers(decision.acknowledged.keys());
        }
    }

    /// Encodes the ring that the donations start from. A checkpoint's `evidence` is left out, because it may
    /// differ between peers.
    fn base(&mut self, base: &Base) {
        match base {
            Base::FirstSplit => {}
            Base::Imported(entries) => {
                for entry in entries {
                    self.addr(entry.token);
                    self.peer(entry.owner);
                    self.number(u64::from(entry.takeovers) << u32::BITS | u64::from(entry.version));
                }
            }
            Base::Checkpoint(signed) => {
                self.checkpoint(&signed.checkpoint);
                self.peers(signed.signatures.keys());
            }
        }
    }

    pub(crate) fn checkpoint(&mut self, checkpoint: &Checkpoint) {
        let Checkpoint { number, owners, entries, removed } = checkpoint;
        self.number(*number);
        self.peers(owners.iter().map(|owner| &owner.name));
        for owner in owners {
            self.number(owner.settled);
        }
        self.peers(entries.iter().map(|(_, owner)| owner));
        self.peers(removed.iter().map(|(peer, _)| peer));
        for (_, heir) in removed {
            self.peer(*heir);
        }
        for (token, _) in entries {
            self.addr(*token);
        }
    }

    /// Encodes a stance without its approval, which is a signature itself.
    pub(crate) fn stance(&mut self, stance: &Stance) {
        self.peers(stance.removes.iter());
        self.bytes(&[u8::from(stance.yields)]);
        self.vote(&stance.vote, Self::checkpoint);
    }
}

#[cfg(test)]
mod tests;
