//! Simulates the allocator's store.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_ipam::{Allocation, FreedAddress, Restored, StoreOp};
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::ipam::IpamState;
use weave_proto::{AddressRange, PeerName};

/// The rows that an allocator has stored.
#[derive(Debug, Clone, Default)]
pub struct IpamDisk {
    /// The ring or the election. `None` before the first write.
    pub state: Option<IpamState>,
    /// The addresses that containers hold.
    pub allocations: BTreeMap<AttachmentKey, Allocation>,
    lost: BTreeMap<AttachmentKey, Allocation>,
    freed: BTreeMap<IpAddr, FreedAddress>,
    generation: u64,
    removed: Option<(PeerName, PeerName)>,
    unsaved: Vec<AddressRange>,
}

impl IpamDisk {
    /// Returns what the allocator reads at its start.
    pub fn restore(&self) -> Restored {
        Restored {
            state: self.state.clone(),
            allocations: self.allocations.values().cloned().collect(),
            lost: self.lost.values().cloned().collect(),
            freed: self.freed.values().copied().collect(),
            generation: self.generation,
            removed: self.removed,
            unsaved: self.unsaved.clone(),
        }
    }

    /// Stores one change.
    pub fn write(&mut self, op: StoreOp) {
        match op {
            StoreOp::PutState(state) => self.state = Some(*state),
            StoreOp::PutAllocation(allocation) => {
                self.allocations.insert(allocation.key.clone(), allocation);
            }
            StoreOp::DeleteAllocation(key) => {
                self.allocations.remove(&key);
            }
            StoreOp::PutLost(allocation) => {
                self.lost.insert(allocation.key.clone(), allocation);
            }
            StoreOp::DeleteLost(key) => {
                self.lost.remove(&key);
            }
            StoreOp::PutFreed(freed) => {
                self.freed.insert(freed.address, freed);
            }
            StoreOp::DeleteFreed(address) => {
                self.freed.remove(&address);
            }
            StoreOp::PutGeneration(generation) => self.generation = generation,
            StoreOp::PutRemoved { peer, heir } => self.removed = Some((peer, heir)),
            StoreOp::PutUnsaved(ranges) => self.unsaved = ranges,
        }
    }
}
