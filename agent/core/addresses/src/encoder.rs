//! Encodes states and statements for [hashing](crate::hash) and [signing](crate::signature).
//!
//! Peers of all versions hash and sign these bytes, so the encoding never changes. Nothing decodes it. A
//! number has 8 bytes in little-endian order, and an address is in network order.

use std::net::IpAddr;

use weave_proto::peer::checkpoint::{Base, Checkpoint, Stance};
use weave_proto::peer::ipam::{Ballot, Candidacy, Electorate, Founding, Removal, UniverseState, Vote};
use weave_proto::{Cidr, PeerName};

/// Appends values to a buffer.
#[derive(Default)]
pub(crate) struct Encoder {
    buffer: Vec<u8>,
}

impl Encoder {
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.buffer
    }

    pub(crate) fn put_bytes(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    pub(crate) fn put_number(&mut self, number: u64) {
        self.put_bytes(&number.to_le_bytes());
    }

    pub(crate) fn put_peer(&mut self, peer: PeerName) {
        self.put_bytes(&peer.mac());
    }

    /// Appends a flag as one byte.
    fn put_flag(&mut self, flag: bool) {
        self.buffer.push(u8::from(flag));
    }

    /// Appends the number of peers, and then their names.
    fn put_peers<'a>(&mut self, peers: impl ExactSizeIterator<Item = &'a PeerName>) {
        self.put_number(peers.len() as u64);
        for peer in peers {
            self.put_peer(*peer);
        }
    }

    fn put_addr(&mut self, addr: IpAddr) {
        match addr {
            IpAddr::V4(v4) => self.put_bytes(&v4.octets()),
            IpAddr::V6(v6) => self.put_bytes(&v6.octets()),
        }
    }

    pub(crate) fn put_cidr(&mut self, cidr: Cidr) {
        self.put_addr(cidr.first());
        self.put_bytes(&[cidr.prefix()]);
    }

    pub(crate) fn put_founding(&mut self, founding: &Founding) {
        self.put_peers(founding.founders.iter());
        self.put_number(founding.nonce);
    }

    /// Encodes a donation without its signature.
    pub(crate) fn put_donation(&mut self, number: u64, giver: PeerName, block: Cidr, taker: PeerName) {
        self.put_number(number);
        self.put_peer(giver);
        self.put_cidr(block);
        self.put_peer(taker);
    }

    fn put_ballot(&mut self, ballot: Ballot) {
        self.put_number(ballot.round);
        self.put_peer(ballot.proposer);
    }

    fn put_vote<V>(&mut self, vote: &Vote<V>, put_value: impl FnOnce(&mut Self, &V)) {
        self.put_flag(vote.promised.is_some());
        self.put_flag(vote.accepted.is_some());
        if let Some(promised) = vote.promised {
            self.put_ballot(promised);
        }
        if let Some(accepted) = &vote.accepted {
            self.put_ballot(accepted.ballot);
            put_value(self, &accepted.value);
        }
    }

    fn put_electorate(&mut self, electorate: &Electorate) {
        self.put_number(u64::from(electorate.attempt));
        self.put_peers(electorate.members.iter());
    }

    pub(crate) fn put_candidacy(&mut self, candidacy: &Candidacy) {
        self.put_number(candidacy.version);
        self.put_number(u64::from(candidacy.founders));
        self.put_number(u64::from(candidacy.attempt));
        // Unlike the other flags, this one takes a whole number. Released peers hash it in this form.
        self.put_number(u64::from(candidacy.lock.is_some()));
        if let Some(lock) = &candidacy.lock {
            self.put_electorate(lock);
        }
        self.put_number(candidacy.leaving.len() as u64);
        for left in &candidacy.leaving {
            self.put_electorate(left);
        }
        self.put_vote(&candidacy.vote, Self::put_founding);
    }

    /// Encodes the first split, the donations and the decided removals. Pending removals are left out,
    /// because this peer's own state has none.
    pub(crate) fn put_universe(&mut self, universe: &UniverseState) {
        self.put_founding(&universe.founding);
        for donation in &universe.donations {
            self.put_donation(donation.number, donation.giver, donation.block, donation.taker);
        }
        for (peer, removal) in &universe.removals {
            let Removal::Decided(decision) = removal else { continue };
            self.put_peer(*peer);
            self.put_peer(decision.heir);
            self.put_flag(decision.in_force);
            self.put_peers(decision.acknowledged.keys());
        }
    }

    /// Encodes the ring that the donations start from. A checkpoint's `evidence` is left out, because it may
    /// differ between peers.
    pub(crate) fn put_base(&mut self, base: &Base) {
        match base {
            Base::FirstSplit => {}
            Base::Imported(entries) => {
                for entry in entries {
                    self.put_addr(entry.token);
                    self.put_peer(entry.owner);
                    // The two counters share one number, with the takeovers in its upper half.
                    let counters = (u64::from(entry.takeovers) << u32::BITS) | u64::from(entry.version);
                    self.put_number(counters);
                }
            }
            Base::Checkpoint(signed) => {
                self.put_checkpoint(&signed.checkpoint);
                self.put_peers(signed.signatures.keys());
            }
        }
    }

    /// Encodes each list by columns: first the peers, with their count, and later the other halves of the
    /// pairs. Stored signatures depend on this order, in which the addresses of the entries come last.
    pub(crate) fn put_checkpoint(&mut self, checkpoint: &Checkpoint) {
        let Checkpoint { number, owners, entries, removed } = checkpoint;
        self.put_number(*number);
        self.put_peers(owners.iter().map(|owner| &owner.name));
        for owner in owners {
            self.put_number(owner.settled);
        }
        self.put_peers(entries.iter().map(|(_, owner)| owner));
        self.put_peers(removed.iter().map(|(peer, _)| peer));
        for (_, heir) in removed {
            self.put_peer(*heir);
        }
        for (token, _) in entries {
            self.put_addr(*token);
        }
    }

    /// Encodes a stance without its approval, which is a signature itself.
    pub(crate) fn put_stance(&mut self, stance: &Stance) {
        self.put_peers(stance.removes.iter());
        self.put_flag(stance.yields);
        self.put_vote(&stance.vote, Self::put_checkpoint);
    }
}
