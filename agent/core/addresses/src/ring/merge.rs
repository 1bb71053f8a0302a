//! Merges the donations that another peer knows into the ring.
//!
//! A ring keeps at most one donation per giver and block: the one with the highest number, which is also the
//! greater one when two are compared. It keeps a donation only while that has an *effect*, which means that
//! it is a step on the way from an address's owner at the last checkpoint to its present owner.
//!
//! [`Ring::merge`] takes all donations that another peer knows. [`Ring::add`] takes only those that were made
//! since an earlier state. Both compute a copy of the ring with the new donations, and keep the copy only if
//! it is not too large and the signatures are valid.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::peer::ipam::{Donation, MAX_DONATIONS};
use weave_proto::{Cidr, PeerName};

use super::Ring;
use crate::signature::Notary;

/// Honest owners stop donating this far below `MAX_DONATIONS`. Several owners can give addresses away at the
/// same time, and the ring must still fit into a message.
const MARGIN: usize = 64;

/// The result of [`Ring::merge`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Merged {
    /// The ring of this peer has changed.
    pub changed_here: bool,
    /// The other peer lacks a donation.
    pub peer_is_behind: bool,
    /// The first fault in the message. [`Ring::merge`] says when the other donations still count.
    pub refused: Option<Refused>,
}

/// What has become of donations that a peer sent in place of its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Added {
    /// They have changed the ring.
    New,
    /// The ring had all of them.
    Known,
    /// A donation is outdated, or depends on something that this ring lacks. The two peers must exchange
    /// their states.
    Unusable,
}

/// Why a donation of another peer was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains its fields")]
pub enum Refused {
    #[error("the signature of {giver} on its donation of {block} to {taker} is wrong")]
    Forged { giver: PeerName, block: Cidr, taker: PeerName },
    #[error("{giver} has given {block} to {taker}, but did not own it")]
    NotOwned { giver: PeerName, block: Cidr, taker: PeerName },
    #[error("the ring would have more than {MAX_DONATIONS} donations")]
    Large,
}

impl Ring {
    /// Adds the donations that another peer knows. A donation that one peer accepts is accepted by all
    /// others, also after a restart and by peers that join later.
    ///
    /// Only donations with an effect are kept. Honest peers verify what they pass on. So the whole message is
    /// ignored if one of these is forged, or if the ring would be too large. A donation whose giver did not
    /// own the block is reported, and the others are still added.
    pub fn merge(&mut self, theirs: &[Donation], notary: &Notary) -> Merged {
        let theirs: BTreeSet<&Donation> = theirs.iter().collect();
        let new: Vec<Donation> =
            theirs.iter().copied().filter(|donation| self.is_new(donation)).copied().collect();

        let mut changed_here = false;
        let mut refused = None;
        if !new.is_empty() {
            let merged = self.with_donations(&new);
            match merged.verify(&new, notary) {
                Ok(()) => {
                    changed_here = merged.donations != self.donations;
                    refused = merged.refusal_of_non_owner(&new, notary);
                    *self = merged;
                }
                Err(reason) => refused = Some(reason),
            }
        }

        // Two peers whose donations do not fit into one ring must not send them to each other again and
        // again.
        let peer_is_behind =
            refused != Some(Refused::Large) && self.donations.values().any(|ours| !theirs.contains(ours));
        Merged { changed_here, peer_is_behind, refused }
    }

    /// As [`Self::merge`], for a ring that is not in force yet. Nobody is blamed for what such a ring refuses.
    pub(crate) fn merge_valid(&mut self, donations: &[Donation], notary: &Notary) {
        self.merge(donations, notary);
    }

    /// Returns the refusal of the first of the `new` donations whose giver did not own its block.
    fn refusal_of_non_owner(&self, new: &[Donation], notary: &Notary) -> Option<Refused> {
        let donation = new.iter().find(|donation| self.is_from_non_owner(donation))?;
        // The giver is blamed only if it has signed the donation.
        if !notary.verify_donation(donation) {
            return Some(Refused::forged(donation));
        }
        let Donation { giver, block, taker, .. } = *donation;
        Some(Refused::NotOwned { giver, block, taker })
    }

    /// Adds the result of another peer's [`Self::donations_since`], either completely or not at all.
    ///
    /// A ring must not have a giver's later donation without the earlier ones. A checkpoint notes for each
    /// peer the highest number that it has seen, and donations up to that number have no effect afterwards.
    /// So an earlier one that was missing would be lost.
    pub(crate) fn add(&mut self, theirs: &[Donation], notary: &Notary) -> Result<Added, Refused> {
        let new: Vec<Donation> = theirs.iter().copied().filter(|donation| !self.has(donation)).collect();
        if new.is_empty() {
            return Ok(Added::Known);
        }

        let merged = self.with_donations(&new);
        if new.iter().any(|donation| self.has_replaced(donation) || !merged.has(donation)) {
            return Ok(Added::Unusable);
        }
        merged.verify(&new, notary)?;
        *self = merged;
        Ok(Added::New)
    }

    /// Returns what a peer with the `known` donations needs for `add`. If it lacks one donation of a giver,
    /// it gets all of that giver's. It also gets all donations of their takers, and so on, because the number
    /// that a checkpoint notes for a taker includes the donations that the taker has received.
    pub(crate) fn donations_since(&self, known: &[Donation]) -> Vec<Donation> {
        let known: BTreeSet<&Donation> = known.iter().collect();
        let mut by_giver = BTreeMap::<PeerName, Vec<Donation>>::new();
        let mut givers = Vec::new();
        for donation in self.donations() {
            by_giver.entry(donation.giver).or_default().push(*donation);
            if !known.contains(donation) {
                givers.push(donation.giver);
            }
        }

        let mut donations = Vec::new();
        while let Some(giver) = givers.pop() {
            let given = by_giver.remove(&giver).unwrap_or_default();
            givers.extend(given.iter().map(|donation| donation.taker));
            donations.extend(given);
        }
        donations
    }

    fn has(&self, donation: &Donation) -> bool {
        self.donations.get(&key(donation)) == Some(donation)
    }

    /// Returns true if this ring has neither the donation nor a later one of the same giver and block.
    fn is_new(&self, donation: &Donation) -> bool {
        self.donations.get(&key(donation)).is_none_or(|known| known < donation)
    }

    /// Returns true if this ring has a later donation of the same giver and block.
    fn has_replaced(&self, donation: &Donation) -> bool {
        self.donations.get(&key(donation)).is_some_and(|known| known > donation)
    }

    /// Returns a copy of this ring with more donations. The copy drops all donations that have no effect.
    pub(super) fn with_donations(&self, new: &[Donation]) -> Self {
        let mut merged = self.clone();
        merged.donations.extend(new.iter().map(|donation| (key(donation), *donation)));
        merged.compute();
        merged
    }

    /// Checks the size of this ring, and the signatures of those `new` donations that it has kept.
    fn verify(&self, new: &[Donation], notary: &Notary) -> Result<(), Refused> {
        if self.donations.len() > MAX_DONATIONS {
            return Err(Refused::Large);
        }
        match new.iter().find(|donation| self.has(donation) && !notary.verify_donation(donation)) {
            Some(forged) => Err(Refused::forged(forged)),
            None => Ok(()),
        }
    }

    /// Returns true if honest owners make no more donations.
    pub(super) fn is_full(&self) -> bool {
        self.donations.len() > MAX_DONATIONS - MARGIN
    }

    /// Returns true if the donation has no effect although it is later than all others of its block: the
    /// giver did not own the block. If an owner of the block was removed, or the giver, other peers may
    /// rightly compute another owner.
    fn is_from_non_owner(&self, donation: &Donation) -> bool {
        let Donation { number, giver, block, .. } = *donation;
        let was_dropped = !self.donations.contains_key(&(giver, block));
        let is_giver_removed = self.heirs.contains_key(&giver);
        // `holder` differs from `owner` if the peer that received the addresses was removed, and its heir has
        // them now.
        let is_latest_and_no_owner_removed =
            self.entries_in(block).all(|entry| entry.number < number && entry.holder == entry.owner);
        was_dropped && !is_giver_removed && is_latest_and_no_owner_removed
    }
}

impl Refused {
    const fn forged(donation: &Donation) -> Self {
        let Donation { giver, block, taker, .. } = *donation;
        Self::Forged { giver, block, taker }
    }
}

const fn key(donation: &Donation) -> (PeerName, Cidr) {
    (donation.giver, donation.block)
}
