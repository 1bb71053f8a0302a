//! Tracks which container has which address, and the changes for the store.
//!
//! An allocation is *lost* if its container still uses an address that another peer owns now. A container is
//! *found* if it runs on the node, but the store has no allocation for it. It counts as lost until it can be
//! given the address that it uses.
//!
//! Each allocation has a *generation*, a number that increases with each ADD. A request to free can name a
//! generation, and then frees no later allocation.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use weave_proto::local::cni::AttachmentKey;
use weave_proto::{AddressRange, Cidr};

use crate::api::{Allocation, FreedAddress, PortPlan, Restored, StoreOp};
use crate::rejection::RestoreError;
use crate::space::Space;

/// The allocations of this peer.
#[derive(Debug, Clone)]
pub(crate) struct Allocations {
    pub(crate) space: Space,
    pub(crate) by_key: BTreeMap<AttachmentKey, Allocation>,
    /// Containers that use an address which is not allocated to them: the lost and the found ones.
    pub(crate) lost: BTreeMap<AttachmentKey, Allocation>,
    /// The last number that an allocation got as its generation, or a freed address as its order.
    last_number: u64,
    changes: Vec<StoreOp>,
}

impl Allocations {
    pub(crate) const fn new(range: Cidr) -> Self {
        Self {
            space: Space::new(range),
            by_key: BTreeMap::new(),
            lost: BTreeMap::new(),
            last_number: 0,
            changes: Vec::new(),
        }
    }

    /// Restores what the store held, for a peer that owns `own`. The quarantine of freed addresses starts
    /// again, because it is unknown when they were freed. Fails if an address or a key occurs twice, or if
    /// an address is reserved or owned by another peer. After an error, `self` must be discarded.
    pub(crate) fn restore(
        &mut self,
        own: Vec<AddressRange>,
        stored: Restored,
        now: Instant,
    ) -> Result<(), RestoreError> {
        let Restored { allocations, lost, mut freed, generation, .. } = stored;
        let generations = allocations.iter().map(|allocation| allocation.generation);
        let orders = freed.iter().map(|freed| freed.order);
        self.last_number = generations.chain(orders).fold(generation, u64::max);
        self.lost = lost.into_iter().map(|allocation| (allocation.key.clone(), allocation)).collect();
        self.space.set_own(own);

        for allocation in allocations {
            let key = allocation.key.clone();
            let address = allocation.address;
            if !self.space.is_available(address) || self.by_key.contains_key(&key) {
                return Err(RestoreError::Allocation { address, key });
            }
            self.by_key.insert(key, allocation);
            self.space.take(address);
        }

        freed.sort_by_key(|freed| freed.order);
        for FreedAddress { address, order } in freed {
            if self.space.is_available(address) {
                self.space.release(address, order, now);
            }
        }
        // The freed addresses came from the store, so they need not be written again.
        self.space.changes.clear();

        self.allocate_found();
        Ok(())
    }

    /// Gives the available `address` to `key`.
    pub(crate) fn allocate(
        &mut self,
        key: AttachmentKey,
        address: IpAddr,
        port: Option<PortPlan>,
    ) -> Allocation {
        let port = port.map(|plan| plan.at(address));
        let allocation = Allocation { key, address, port, generation: self.next_number() };
        self.forget_lost(|lost| lost.key == allocation.key);
        self.space.take(address);
        self.by_key.insert(allocation.key.clone(), allocation.clone());
        self.changes.push(StoreOp::PutAllocation(allocation.clone()));
        allocation
    }

    /// Gives the allocation of `key` a new generation, and the new port if there is one. Returns the result,
    /// or `None` if `key` has no allocation.
    pub(crate) fn renew(&mut self, key: &AttachmentKey, port: Option<PortPlan>) -> Option<Allocation> {
        let Allocation { key, address, port: old_port, .. } = self.by_key.remove(key)?;
        let port = port.or_else(|| old_port.map(PortPlan::from));
        Some(self.allocate(key, address, port))
    }

    /// Frees the allocations for which `selects` returns true. Their quarantine begins. Selected lost
    /// allocations are forgotten, and not returned.
    pub(crate) fn free(&mut self, selects: impl Fn(&Allocation) -> bool, now: Instant) -> Vec<Allocation> {
        self.forget_lost(&selects);

        let mut freed = Vec::new();
        for (_, allocation) in self.by_key.extract_if(.., |_, allocation| selects(allocation)) {
            freed.push(allocation);
        }
        for allocation in &freed {
            self.changes.push(StoreOp::DeleteAllocation(allocation.key.clone()));
            let order = self.next_number();
            self.space.release(allocation.address, order, now);
        }
        freed
    }

    /// Sets the ranges that this peer owns. Returns the allocations that it has lost.
    pub(crate) fn set_own(&mut self, own: Vec<AddressRange>, now: Instant) -> Vec<Allocation> {
        self.space.set_own(own);
        let addresses = self.by_key.values().map(|allocation| allocation.address);
        let foreign: Vec<IpAddr> = addresses.filter(|address| !self.space.owns(*address)).collect();
        let gone = self.free(|allocation| foreign.contains(&allocation.address), now);

        // Reserved keys are the node's own addresses, which no container uses.
        for allocation in gone.iter().filter(|allocation| !allocation.key.is_reserved()) {
            self.lost.insert(allocation.key.clone(), allocation.clone());
            self.changes.push(StoreOp::PutLost(allocation.clone()));
        }
        self.allocate_found();
        gone
    }

    /// Gives containers that were found without an allocation the address that they use, if it is available.
    /// This is safe: no other peer can have given it to a container, because this peer owns it.
    fn allocate_found(&mut self) {
        let found: Vec<Allocation> = self.lost.values().filter(|lost| lost.is_found()).cloned().collect();
        for Allocation { key, address, port, .. } in found {
            if self.space.is_available(address) && !self.by_key.contains_key(&key) {
                self.allocate(key, address, port.map(PortPlan::from));
            }
        }
    }

    fn forget_lost(&mut self, selects: impl Fn(&Allocation) -> bool) {
        let forgotten = self.lost.extract_if(.., |_, lost| selects(lost));
        self.changes.extend(forgotten.map(|(key, _)| StoreOp::DeleteLost(key)));
    }

    /// Returns the changes for the store since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<StoreOp> {
        self.changes.drain(..).chain(self.space.changes.drain(..)).collect()
    }

    /// Panics unless all fields agree. For tests.
    pub(crate) fn check_invariants(&self) {
        assert_eq!(self.space.taken_count(), self.by_key.len() as u128, "every taken address has one holder");
        for allocation in self.by_key.values() {
            assert!(!self.space.is_available(allocation.address), "{} is taken", allocation.address);
            assert!(self.space.owns(allocation.address), "this peer owns {}", allocation.address);
            assert!(allocation.generation <= self.last_number, "each new generation is higher");
        }
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.changes.push(StoreOp::PutGeneration(self.last_number));
        self.last_number
    }
}

#[cfg(test)]
mod tests;
