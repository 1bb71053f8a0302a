//! Tracks the addresses that this peer owns: allocated, in quarantine or free.
//!
//! **Order.** The next address is the lowest one that is neither allocated nor in the list of freed
//! addresses. So the addresses of a node stay close together, and large aligned blocks stay free for other
//! peers. If there is none, the address that was freed first is next.
//!
//! **Quarantine.** A freed address is not used again for [`QUARANTINE`]. In this time caches, connections and
//! packets for its last holder expire. The quarantine ends early only if neither this peer nor a donor has
//! any other address, or if the operator requests this address. The last [`MIN_FREED_HISTORY`] freed
//! addresses stay in the list after their quarantine, so the address that was freed first is used first.
//!
//! **Reserved addresses** are never allocated: the network and broadcast addresses of an IPv4 range, and the
//! subnet-router anycast address of an IPv6 range (RFC 4291 section 2.6.1). The ring contains them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_proto::addr::family_bits;
use weave_proto::{AddressRange, Cidr};

use crate::api::{FreedAddress, StoreOp};
use crate::ring::{after, before};

/// How long a freed address is not used again. As long as a TCP connection stays in TIME_WAIT (60 s on
/// Linux), and longer than most neighbour and DNS entries.
pub(crate) const QUARANTINE: Duration = Duration::from_secs(60);

/// The number of freed addresses that are listed at least. A few times the pods of a large node.
pub(crate) const MIN_FREED_HISTORY: usize = 1024;

/// The addresses that this peer owns.
#[derive(Debug, Clone)]
pub(crate) struct Space {
    range: Cidr,
    /// In ascending order.
    pub(crate) own: Vec<AddressRange>,
    taken: BTreeSet<IpAddr>,
    freed: BTreeMap<IpAddr, FreedEntry>,
    /// The keys of `freed`, in the order in which they were freed.
    by_order: BTreeMap<u64, IpAddr>,
    /// The changes of the list of freed addresses that are not stored yet.
    pub(crate) changes: Vec<StoreOp>,
}

/// When an address was freed.
#[derive(Debug, Clone, Copy)]
struct FreedEntry {
    order: u64,
    /// The end of its quarantine.
    until: Instant,
}

impl Space {
    pub(crate) const fn new(range: Cidr) -> Self {
        Self {
            range,
            own: Vec::new(),
            taken: BTreeSet::new(),
            freed: BTreeMap::new(),
            by_order: BTreeMap::new(),
            changes: Vec::new(),
        }
    }

    /// Sets the ranges that this peer owns, and forgets the freed addresses outside them.
    /// Allocated addresses stay allocated until they are released.
    pub(crate) fn set_own(&mut self, own: Vec<AddressRange>) {
        self.own = own;
        let lost: Vec<IpAddr> = self.freed.keys().copied().filter(|address| !self.owns(*address)).collect();
        for address in lost {
            self.forget(address);
        }
    }

    pub(crate) fn owns(&self, address: IpAddr) -> bool {
        self.own.iter().any(|span| span.contains(address))
    }

    /// Returns the number of addresses that this peer owns.
    pub(crate) fn owned_count(&self) -> u128 {
        self.own.iter().map(|span| span.len()).sum()
    }

    /// Returns the number of allocated addresses.
    pub(crate) fn taken_count(&self) -> u128 {
        self.taken.len() as u128
    }

    /// Returns the number of addresses that this peer can allocate or give away, those in quarantine
    /// included.
    pub(crate) fn free_count(&self) -> u128 {
        let reserved = self.reserved().filter(|address| self.owns(*address)).count() as u128;
        self.owned_count().saturating_sub(reserved + self.taken_count())
    }

    /// Returns the number of addresses in quarantine.
    pub(crate) fn quarantined_count(&self, now: Instant) -> usize {
        self.freed.values().filter(|entry| now < entry.until).count()
    }

    /// Returns when the next quarantine ends.
    pub(crate) fn next_quarantine_end(&self, now: Instant) -> Option<Instant> {
        self.freed.values().map(|entry| entry.until).filter(|until| now < *until).min()
    }

    /// Returns the next address to allocate that is not in quarantine.
    pub(crate) fn next_free(&self, now: Instant) -> Option<IpAddr> {
        let withhold_all_freed = |_: &FreedEntry| true;
        if let Some(lowest) = self.free_runs(withhold_all_freed).next() {
            return Some(lowest.first());
        }
        self.oldest_after_quarantine(now)
    }

    /// Returns the address that was freed first, if its quarantine has ended.
    fn oldest_after_quarantine(&self, now: Instant) -> Option<IpAddr> {
        let address = self.oldest_freed()?;
        if self.freed.get(&address)?.until <= now { Some(address) } else { None }
    }

    /// Returns the address that was freed first. It may be in quarantine.
    pub(crate) fn oldest_freed(&self) -> Option<IpAddr> {
        self.by_order.values().next().copied()
    }

    /// Returns true if `address` is never allocated.
    pub(crate) fn is_reserved(&self, address: IpAddr) -> bool {
        self.reserved().any(|reserved| reserved == address)
    }

    /// Returns true if `address` is allocated.
    pub(crate) fn is_taken(&self, address: IpAddr) -> bool {
        self.taken.contains(&address)
    }

    /// Returns true if `address` can be allocated on request. Its quarantine does not matter.
    pub(crate) fn is_available(&self, address: IpAddr) -> bool {
        self.owns(address) && !self.is_taken(address) && !self.is_reserved(address)
    }

    /// Marks `address` as allocated.
    pub(crate) fn take(&mut self, address: IpAddr) {
        self.taken.insert(address);
        self.forget(address);
    }

    /// Frees `address`, and begins its quarantine if this peer still owns it. `order` must be higher than for
    /// any address before.
    pub(crate) fn release(&mut self, address: IpAddr, order: u64, now: Instant) {
        self.taken.remove(&address);
        if self.owns(address) && !self.freed.contains_key(&address) {
            self.freed.insert(address, FreedEntry { order, until: now + QUARANTINE });
            self.by_order.insert(order, address);
            self.changes.push(StoreOp::PutFreed(FreedAddress { address, order }));
        }
        while self.freed.len() > MIN_FREED_HISTORY
            && let Some(oldest) = self.oldest_after_quarantine(now)
        {
            self.forget(oldest);
        }
    }

    /// Returns a block to give away, with at most `limit` addresses. It is the upper end of the largest
    /// aligned block whose addresses are neither allocated nor in quarantine. Of several such blocks, the
    /// highest is used, because allocation begins with the lowest address.
    pub(crate) fn spare_block(&self, limit: u128, now: Instant) -> Option<Cidr> {
        if limit == 0 {
            return None;
        }
        let blocks = self.free_runs(|entry| now < entry.until).flat_map(AddressRange::cidrs);
        let largest = blocks.max_by_key(|block| block.len())?;
        let host_bits = limit.min(largest.len()).ilog2();
        #[expect(clippy::cast_possible_truncation, reason = "the logarithm of a u128 is below 128")]
        let prefix = family_bits(largest.first()) - host_bits as u8;
        Cidr::containing(largest.last(), prefix)
    }

    /// Returns the ranges without reserved and allocated addresses, and without freed ones for which
    /// `is_withheld` returns true.
    fn free_runs(&self, is_withheld: impl Fn(&FreedEntry) -> bool) -> impl Iterator<Item = AddressRange> {
        let freed = self.freed.iter().filter(|(_, entry)| is_withheld(entry)).map(|(address, _)| *address);
        let busy: BTreeSet<IpAddr> = self.taken.iter().copied().chain(freed).chain(self.reserved()).collect();
        self.own.iter().flat_map(move |span| gaps(*span, busy.range(span.first()..=span.last()).copied()))
    }

    /// Returns the addresses that are never allocated.
    fn reserved(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let last = self.range.last();
        // IPv6 has no broadcast address.
        let broadcast = if last.is_ipv4() { Some(last) } else { None };
        std::iter::once(self.range.first()).chain(broadcast)
    }

    fn forget(&mut self, address: IpAddr) {
        if let Some(entry) = self.freed.remove(&address) {
            self.by_order.remove(&entry.order);
            self.changes.push(StoreOp::DeleteFreed(address));
        }
    }
}

/// Returns the parts of `span` between the addresses `busy`, which are ascending and inside it.
fn gaps(span: AddressRange, busy: impl Iterator<Item = IpAddr>) -> Vec<AddressRange> {
    let mut gaps = Vec::new();
    let mut start = span.first();
    for address in busy {
        if start < address {
            gaps.extend(AddressRange::new(start, before(address)));
        }
        if address == span.last() {
            return gaps;
        }
        start = after(address);
    }
    gaps.extend(AddressRange::new(start, span.last()));
    gaps
}

#[cfg(test)]
mod tests;
