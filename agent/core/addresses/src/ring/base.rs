//! Makes a ring from its base, and the next base from a ring.
//!
//! The *base* is the ring before the donations: the first split or the last checkpoint. A *token* is the
//! first address of an entry. A checkpoint *settles* an owner's donations up to a number: these have no
//! effect on it afterwards. Each checkpoint has its own interval of donation numbers, which begins at its
//! number times `NUMBERS_PER_CHECKPOINT`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_proto::peer::checkpoint::{Checkpoint, Owner};
use weave_proto::{Cidr, PeerName};

use super::{Entry, NUMBERS_PER_CHECKPOINT, Ring};

/// The error for a base that is no ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum MalformedRing {
    #[error("its entries do not ascend from the first address of the range")]
    Entries,
    #[error("its list of owners does not match its entries")]
    Owners,
    #[error("the numbers of its donations do not fit its checkpoint number")]
    Numbers,
}

impl Ring {
    /// Returns the ring of a checkpoint, without donations.
    ///
    /// # Errors
    /// Returns an error if the checkpoint is no ring of this range.
    pub fn new(range: Cidr, base: Checkpoint) -> Result<Self, MalformedRing> {
        let tokens: Vec<IpAddr> = base.entries.iter().map(|(token, _)| *token).collect();
        if tokens.first() != Some(&range.first())
            || !tokens.is_sorted_by(|a, b| a < b)
            || !tokens.iter().all(|token| range.contains(*token))
        {
            return Err(MalformedRing::Entries);
        }

        let settled: BTreeMap<_, _> = base.owners.iter().map(|owner| (owner.name, owner.settled)).collect();
        let named: BTreeSet<_> = base.entries.iter().map(|(_, owner)| owner).collect();
        if settled.len() != base.owners.len() || !settled.keys().eq(named) {
            return Err(MalformedRing::Owners);
        }

        let base_number = base.number.checked_mul(NUMBERS_PER_CHECKPOINT).ok_or(MalformedRing::Numbers)?;
        if settled.values().any(|number| *number > base_number) {
            return Err(MalformedRing::Numbers);
        }

        let mut ring = Self {
            range,
            base,
            settled,
            donations: BTreeMap::new(),
            heirs: BTreeMap::new(),
            entries: BTreeMap::new(),
            owners: BTreeSet::new(),
            removed_owners: BTreeSet::new(),
        };
        ring.compute();
        Ok(ring)
    }

    /// Returns a ring without a checkpoint, from the first address of each share. Its oldest owners are the
    /// `founders`.
    ///
    /// # Errors
    /// Returns an error if the shares do not cover the range.
    pub fn of_shares(
        range: Cidr,
        entries: Vec<(IpAddr, PeerName)>,
        founders: &BTreeSet<PeerName>,
    ) -> Result<Self, MalformedRing> {
        let mut names: Vec<PeerName> = entries.iter().map(|(_, name)| *name).collect();
        names.sort_by_key(|name| (!founders.contains(name), *name));
        names.dedup();
        let owners = names.into_iter().map(|name| Owner { name, settled: 0 }).collect();
        Self::new(range, Checkpoint { number: 0, owners, entries, removed: Vec::new() })
    }

    /// Returns the ring before the donations.
    pub const fn base(&self) -> &Checkpoint {
        &self.base
    }

    /// Returns the ring of another base, with the donations of this one that it does not contain.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn rebased(&self, base: Checkpoint) -> Result<Self, MalformedRing> {
        let mut ring = Self::new(self.range, base)?;
        // Separate heirs exist only until the first checkpoint, which lists them as owners.
        if ring.base.number == 0 {
            ring.heirs = self.heirs.clone();
        }
        ring.donations = self.donations.clone();
        ring.compute();
        Ok(ring)
    }

    /// Returns the owners, the oldest first: those of the base in its order, then the others by their first
    /// donation.
    pub(crate) fn by_age(&self) -> Vec<PeerName> {
        let mut first_numbers = BTreeMap::new();
        for entry in self.entries.values() {
            let first = first_numbers.entry(entry.owner).or_insert(entry.number);
            *first = entry.number.min(*first);
        }

        let mut newer = Vec::new();
        for (name, first_number) in first_numbers {
            if !self.settled.contains_key(&name) {
                newer.push((first_number, name));
            }
        }
        newer.sort_unstable();

        let mut owners: Vec<PeerName> = self.base.owners.iter().map(|owner| owner.name).collect();
        owners.retain(|name| self.owners.contains(name));
        owners.extend(newer.into_iter().map(|(_, name)| name));
        owners
    }

    /// Returns this ring as a checkpoint with a higher `number`, without the removed peers. `heirs` maps each
    /// of these to the peer that takes over its addresses.
    pub fn checkpoint(&self, number: u64, heirs: &BTreeMap<PeerName, PeerName>) -> Checkpoint {
        let mut entries: Vec<_> =
            self.entries.iter().map(|(token, entry)| (*token, next_owner(entry, heirs))).collect();
        entries.dedup_by_key(|(_, owner)| *owner);

        // Owners keep their order of age. Heirs that owned nothing come last.
        let mut unlisted: BTreeSet<_> = entries.iter().map(|(_, owner)| *owner).collect();
        let last_numbers = self.last_numbers(heirs);
        // Higher numbers belong to donations after the new checkpoint, and `Ring::new` refuses to settle
        // them.
        let max_settled = number.saturating_mul(NUMBERS_PER_CHECKPOINT);
        let mut owners = Vec::new();
        for name in self.by_age().into_iter().chain(heirs.values().copied()) {
            let is_first_mention = unlisted.remove(&name);
            if is_first_mention {
                let last = last_numbers.get(&name).copied().unwrap_or(0);
                owners.push(Owner { name, settled: last.min(max_settled) });
            }
        }

        let removed = heirs.iter().map(|(peer, heir)| (*peer, *heir)).collect();
        Checkpoint { number, owners, entries, removed }
    }

    /// Returns the highest donation number of each peer that the next checkpoint settles.
    ///
    /// It settles all donations that an owner has given, and also those that the owner has received. The ring
    /// forgets donations that later ones have replaced, and they must not take effect again when another peer
    /// brings them back.
    fn last_numbers(&self, heirs: &BTreeMap<PeerName, PeerName>) -> BTreeMap<PeerName, u64> {
        let mut last_numbers = self.settled.clone();
        for donation in self.donations() {
            let last = last_numbers.entry(donation.giver).or_default();
            *last = donation.number.max(*last);
        }
        for entry in self.entries.values() {
            // An inflated number from a malicious giver would also settle the taker's next donations.
            if self.is_usual_number(entry.number) {
                let last = last_numbers.entry(next_owner(entry, heirs)).or_default();
                *last = entry.number.max(*last);
            }
        }
        last_numbers
    }

    /// Returns true if a donation's number is at most in the middle of the numbers for this base. Honest
    /// owners count up by one, so they exceed the middle only after a malicious owner has.
    pub(super) const fn is_usual_number(&self, number: u64) -> bool {
        number <= self.base.number * NUMBERS_PER_CHECKPOINT + NUMBERS_PER_CHECKPOINT / 2
    }

    /// Returns true if an owner has used a number so high that others may find no higher one before the next
    /// checkpoint.
    pub(crate) fn lacks_numbers(&self) -> bool {
        self.donations().any(|donation| !self.is_usual_number(donation.number))
    }

    /// Returns true if the `checkpoint` is later than this ring's base, and `owner` has received all its
    /// addresses after it.
    pub(crate) fn is_owner_only_since(&self, owner: PeerName, checkpoint: u64) -> bool {
        let mut owned = self.entries.values().filter(|entry| entry.owner == owner);
        checkpoint > self.base.number
            && owned.all(|entry| entry.number / NUMBERS_PER_CHECKPOINT >= checkpoint)
    }

    /// Returns the peers that own an address in this ring, and do not own it in the `next`.
    pub(crate) fn losers(&self, next: &Self) -> BTreeSet<PeerName> {
        let tokens = self.entries.keys().chain(next.entries.keys()).copied();
        let moved = tokens.filter(|&token| self.owner_of(token) != next.owner_of(token));
        moved.filter_map(|token| self.owner_of(token)).collect()
    }

    /// As [`Self::losers`], but ignores the addresses that one of the `givers` owns, or has given away since
    /// the base.
    pub(crate) fn losers_except_through(
        &self,
        givers: &BTreeSet<PeerName>,
        next: &Self,
    ) -> BTreeSet<PeerName> {
        if givers.is_empty() {
            return self.losers(next);
        }
        let mut undone = self.clone();
        undone.donations.retain(|(giver, _), _| !givers.contains(giver));
        undone.compute();

        let mut losers = BTreeSet::new();
        for &token in self.entries.keys().chain(next.entries.keys()).chain(undone.entries.keys()) {
            let Some(owner) = self.owner_of(token) else { continue };
            let is_through_giver = undone.owner_of(token).is_some_and(|earlier| givers.contains(&earlier));
            if next.owner_of(token) != Some(owner) && !is_through_giver {
                losers.insert(owner);
            }
        }
        losers
    }
}

/// Returns the owner of `entry` after the removed peers have been replaced by their `heirs`.
fn next_owner(entry: &Entry, heirs: &BTreeMap<PeerName, PeerName>) -> PeerName {
    heirs.get(&entry.owner).copied().unwrap_or(entry.owner)
}
