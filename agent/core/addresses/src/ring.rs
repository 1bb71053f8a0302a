//! The ring: which peer owns which addresses.
//!
//! ```text
//!                                        the owner of each address, from the first to the last
//!   after the first split                aaaaaaaa bbbbbbbb cccccccc
//!   after donation 1, of four from b     aaaaaaaa bbccccbb cccccccc
//!   after donation 2, of two from c      aaaaaaaa bbaaccbb cccccccc
//! ```
//!
//! Each peer computes the ring from a base and the donations since. The base is the first split, or the last
//! [`Checkpoint`].
//!
//! * For each address, begin with its owner in the base. If that peer has given the address away since it got
//!   it, continue with the taker, and so on. If it has given the address away several times, its donation
//!   with the highest number counts.
//! * A [`Donation`] is signed by its giver. So only the owner can give an address away, and peers with the
//!   same base and donations have the same ring. Every ring covers the range exactly: each entry reaches from
//!   its first address, the *token*, to the next.
//! * **Merging** is the union of the donations of both sides. Peers send all of them, or all of some givers.
//!   So a peer that knows a donation knows the giver's earlier ones. Donations without an effect are
//!   forgotten.
//! * **A checkpoint need not contain every donation.** The numbers of one giver's donations increase. For
//!   each owner, the checkpoint records the number up to which they are *settled*. Later ones still apply. So
//!   owners go on giving while others vote, or while they are cut off.
//! * **Heirs** are the peers that take over the addresses of removed ones. A checkpoint lists them as owners.
//!   Only a store from before 0.1.0 has separate heirs, which the computation applies until the first
//!   checkpoint.
//! * **A malicious owner** can give the same addresses to two peers, one after the other. It cannot take
//!   addresses from others.

mod base;
mod imported;
mod merge;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_proto::addr::{address_at, position};
use weave_proto::peer::checkpoint::Checkpoint;
use weave_proto::peer::ipam::{Donation, MAX_DONATIONS};
use weave_proto::{AddressRange, Cidr, PeerName};

pub use base::MalformedRing;
pub(crate) use imported::merge_imported;
pub use merge::{Added, Merged, Refused};

use crate::signature::Notary;

/// How many donation numbers are available between two checkpoints. After checkpoint n, they begin above n
/// times this value.
const NUMBERS_PER_CHECKPOINT: u64 = 1 << 16;

/// The owners of all addresses of one range. Never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring {
    range: Cidr,
    /// The ring before the donations. The first split has the checkpoint number 0.
    base: Checkpoint,
    /// The last donation of each owner that the base contains.
    settled: BTreeMap<PeerName, u64>,
    /// The donations since the base, by giver and block.
    donations: BTreeMap<(PeerName, Cidr), Donation>,
    /// The heir of each peer that a store from before 0.1.0 has removed.
    heirs: BTreeMap<PeerName, PeerName>,
    /// The ring itself, by token. [`Self::compute`] derives this field and the next two from those above.
    entries: BTreeMap<IpAddr, Entry>,
    owners: BTreeSet<PeerName>,
    /// The removed peers that would own addresses if they were not removed.
    removed_owners: BTreeSet<PeerName>,
}

/// The donations and removals that lead to the present owners.
#[derive(Default)]
struct UsedSteps {
    donations: BTreeSet<(PeerName, Cidr)>,
    removed: BTreeSet<PeerName>,
}

/// The owner of the addresses from one token to the next. `holder` and `owner` differ only with a store from
/// before 0.1.0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// The peer that last received the addresses.
    pub holder: PeerName,
    /// The holder, or its heir if the holder was removed.
    pub owner: PeerName,
    /// The number of the donation to the holder. In the base, the holder's
    /// [`settled`](weave_proto::peer::checkpoint::Owner::settled).
    pub number: u64,
}

/// One peer's last donation of the addresses from each token to the next. `None` if it has never given them
/// away.
type Given = BTreeMap<IpAddr, Option<Donation>>;

/// Why a block cannot be given to another peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum GrantError {
    /// The giver does not own the whole block.
    NotOwned,
    /// The ring has the maximum number of donations.
    Full,
    /// A former owner has used the highest number that a donation can have before the next checkpoint.
    NumbersUsedUp,
}

impl Ring {
    /// Returns the donations that have an effect.
    pub fn donations(&self) -> impl ExactSizeIterator<Item = &Donation> {
        self.donations.values()
    }

    /// Returns the owner of `address`, or `None` if it is not in the range.
    pub fn owner_of(&self, address: IpAddr) -> Option<PeerName> {
        if !self.range.contains(address) {
            return None;
        }
        self.entries.range(..=address).next_back().map(|(_, entry)| entry.owner)
    }

    /// Returns every entry with its addresses, in ascending order.
    pub fn spans(&self) -> impl Iterator<Item = (AddressRange, &Entry)> {
        // The tokens ascend, so each end is at or after its token, and no entry is left out.
        let ends = self.entries.keys().skip(1).map(|next| before(*next)).chain([self.range.last()]);
        self.entries
            .iter()
            .zip(ends)
            .filter_map(|((token, entry), end)| Some((AddressRange::new(*token, end)?, entry)))
    }

    /// Returns the ranges of each owner. Adjacent ranges are joined.
    pub(crate) fn ranges(&self) -> BTreeMap<PeerName, Vec<AddressRange>> {
        ranges_by_owner(self.spans())
    }

    /// Returns the ranges of `peer`. Adjacent ranges are joined.
    pub(crate) fn ranges_of(&self, peer: PeerName) -> Vec<AddressRange> {
        let owned = self.spans().filter(|(_, entry)| entry.owner == peer);
        ranges_by_owner(owned).remove(&peer).unwrap_or_default()
    }

    /// Returns the number of addresses of each owner.
    pub(crate) fn sizes(&self) -> BTreeMap<PeerName, u128> {
        let mut sizes = BTreeMap::new();
        for (span, entry) in self.spans() {
            *sizes.entry(entry.owner).or_default() += span.len();
        }
        sizes
    }

    /// Returns every peer that owns addresses, and every removed peer that would own some if it were not
    /// removed.
    pub(crate) fn owners_and_removed(&self) -> BTreeSet<PeerName> {
        &self.owners | &self.removed_owners
    }

    /// Returns every peer that owns addresses.
    pub(crate) const fn owners(&self) -> &BTreeSet<PeerName> {
        &self.owners
    }

    /// Gives `block` from this peer to `taker`. After an error, the ring is unchanged.
    pub(crate) fn grant(
        &mut self,
        block: Cidr,
        taker: PeerName,
        notary: &Notary,
    ) -> Result<Donation, GrantError> {
        let giver = notary.me;
        let inside = self.range.contains(block.first()) && self.range.contains(block.last());
        if !inside || self.entries_in(block).any(|entry| entry.owner != giver) {
            return Err(GrantError::NotOwned);
        }

        let number = self.next_number(giver, block)?;
        let donation = notary.donate(number, block, taker);
        let granted = self.with_donations(&[donation]);
        if granted.is_full() {
            return Err(GrantError::Full);
        }
        *self = granted;
        Ok(donation)
    }

    /// Returns the number for a new donation of `block`.
    ///
    /// To take effect, the donation's number must exceed those by which this peer got `block`, and those of
    /// its own earlier donations. It also exceeds the other known numbers, except *unusual* ones: those in
    /// the upper half of the numbers for this checkpoint, which counting by one does not reach. So a
    /// malicious owner that jumps to the last number blocks only addresses that it owned itself, until the
    /// next checkpoint.
    fn next_number(&self, giver: PeerName, block: Cidr) -> Result<u64, GrantError> {
        // `Self::new` has refused a base for which this overflows.
        let base_number = self.base.number * NUMBERS_PER_CHECKPOINT;
        let mut highest = base_number;
        for entry in self.entries_in(block) {
            highest = highest.max(entry.number);
        }
        for known in self.donations() {
            if known.giver == giver || self.is_usual_number(known.number) {
                highest = highest.max(known.number);
            }
        }

        if highest - base_number >= NUMBERS_PER_CHECKPOINT - 1 {
            return Err(GrantError::NumbersUsedUp);
        }
        Ok(highest + 1)
    }

    /// Returns the entries that overlap with `block`.
    fn entries_in(&self, block: Cidr) -> impl Iterator<Item = &Entry> {
        let containing = self.entries.range(..=block.first()).next_back();
        let first = containing.map_or_else(|| block.first(), |(token, _)| *token);
        self.entries.range(first..=block.last()).map(|(_, entry)| entry)
    }

    /// Returns the heir of each removed peer.
    pub const fn heirs(&self) -> &BTreeMap<PeerName, PeerName> {
        &self.heirs
    }

    /// Sets the heir of each removed peer. Returns true if this changes the ring's heirs.
    pub fn set_heirs(&mut self, heirs: BTreeMap<PeerName, PeerName>) -> bool {
        let is_new = self.heirs != heirs;
        if is_new {
            self.heirs = heirs;
            self.compute();
        }
        is_new
    }

    /// Computes the entries, and forgets donations without an effect.
    fn compute(&mut self) {
        let given = self.last_donations_by_giver();
        let mut tokens: BTreeSet<IpAddr> = self.base.entries.iter().map(|(token, _)| *token).collect();
        tokens.extend(given.values().flat_map(BTreeMap::keys));

        // The owner can change only at these tokens. Neighbouring ones with the same result become one entry.
        let mut used = UsedSteps::default();
        let mut entries = Vec::new();
        for token in tokens {
            if let Some(entry) = self.trace_owner(token, &given, &mut used) {
                entries.push((token, entry));
            }
        }
        entries.dedup_by_key(|(_, entry)| *entry);

        self.owners = entries.iter().map(|(_, entry)| entry.owner).collect();
        self.entries = entries.into_iter().collect();
        self.donations.retain(|key, _| used.donations.contains(key));
        self.removed_owners = used.removed;
    }

    /// Returns each peer's last donation of each address that it ever gave away.
    fn last_donations_by_giver(&self) -> BTreeMap<PeerName, Given> {
        let mut donations: Vec<Donation> = self.donations.values().copied().collect();
        donations.retain(|donation| self.range.contains(donation.block.first()));
        // In the order of their numbers, each donation overwrites the earlier ones of its giver.
        donations.sort_unstable_by_key(|donation| (donation.number, *donation));

        let mut by_giver = BTreeMap::<PeerName, Given>::new();
        for donation in donations {
            let block = donation.block;
            let given = by_giver.entry(donation.giver).or_default();
            if block.last() < self.range.last() {
                // The addresses behind the block keep their last donation.
                let behind = after(block.last());
                given.insert(behind, last_donation(given, behind));
            }
            given.extract_if(block.first()..=block.last(), |_, _| true).for_each(drop);
            given.insert(block.first(), Some(donation));
        }
        by_giver
    }

    /// Follows `address` from its owner in the base to its present one. Adds the steps on the way to `used`.
    ///
    /// In each step, the owner so far has either given the address away, or was removed and has left it to
    /// its heir. If neither is the case, it still owns the address.
    ///
    /// Returns `None` only for an address before the range, because [`Self::new`] has validated the base.
    fn trace_owner(
        &self,
        address: IpAddr,
        given: &BTreeMap<PeerName, Given>,
        used: &mut UsedSteps,
    ) -> Option<Entry> {
        let index = self.base.entries.partition_point(|(token, _)| *token <= address).checked_sub(1)?;
        let &(_, base_owner) = self.base.entries.get(index)?;
        let mut entry =
            Entry { holder: base_owner, owner: base_owner, number: *self.settled.get(&base_owner)? };
        let mut heirs = heirs_of(&self.heirs, base_owner);

        loop {
            let last = given.get(&entry.owner).and_then(|given| last_donation(given, address));
            // A donation counts only if the owner made it after it received the address.
            if let Some(Donation { number, giver, block, taker, .. }) = last
                && number > entry.number
            {
                used.donations.insert((giver, block));
                entry = Entry { holder: taker, owner: taker, number };
                heirs = heirs_of(&self.heirs, taker);
            } else if let Some(heir) = heirs.next() {
                used.removed.insert(entry.owner);
                entry.owner = heir;
            } else {
                return Some(entry);
            }
        }
    }

    /// Panics unless the ring covers the range exactly. For tests.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.entries.keys().next(), Some(&self.range.first()), "the ring begins with the range");
        assert!(self.entries.keys().all(|token| self.range.contains(*token)), "every token is in the range");
        assert!(self.donations.len() <= MAX_DONATIONS, "the ring fits into a message");
        let covered: u128 = self.spans().map(|(span, _)| span.len()).sum();
        assert_eq!(covered, self.range.len(), "the ring covers the range exactly");
    }
}

fn last_donation(given: &Given, address: IpAddr) -> Option<Donation> {
    given.range(..=address).next_back().and_then(|(_, last)| *last)
}

/// Sorts ascending spans by their owners, and joins adjacent ones.
fn ranges_by_owner<'a>(
    spans: impl Iterator<Item = (AddressRange, &'a Entry)>,
) -> BTreeMap<PeerName, Vec<AddressRange>> {
    let mut ranges = BTreeMap::<PeerName, Vec<AddressRange>>::new();
    for (span, entry) in spans {
        let owned = ranges.entry(entry.owner).or_default();
        if let Some(previous) = owned.last_mut()
            && after(previous.last()) == span.first()
            && let Some(joined) = AddressRange::new(previous.first(), span.last())
        {
            *previous = joined;
        } else {
            owned.push(span);
        }
    }
    ranges
}

/// Returns the heir of `peer`, the heir's heir, and so on. Returns nothing if `peer` was not removed, or if
/// the removed peers are each other's heirs.
pub(crate) fn heirs_of(
    heirs: &BTreeMap<PeerName, PeerName>,
    peer: PeerName,
) -> impl Iterator<Item = PeerName> {
    let line = std::iter::successors(heirs.get(&peer), |heir| heirs.get(heir)).copied();
    // A line with more steps than there are removed peers has come back to one of them, and never ends.
    let is_cycle = line.clone().nth(heirs.len()).is_some();
    let max_steps = if is_cycle { 0 } else { heirs.len() };
    line.take(max_steps)
}

/// Returns the address after `address`, which must not be the last of the range.
pub(crate) fn after(address: IpAddr) -> IpAddr {
    address_at(position(address).wrapping_add(1), address)
}

/// Returns the address before `address`, which must not be the first of the range.
pub(crate) fn before(address: IpAddr) -> IpAddr {
    address_at(position(address).wrapping_sub(1), address)
}

#[cfg(test)]
mod tests;
