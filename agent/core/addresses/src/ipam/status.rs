//! Builds the status of the allocator for `weave status`.

use std::collections::BTreeMap;
use std::time::Instant;

use weave_proto::local::cni::mac_to_text;
use weave_proto::local::status::{
    AllocationStatus, IpamStatus, RemovalState, RemovedStatus, RingEntryStatus, ShareStatus,
};

use super::requests::Operation;
use super::{Ipam, saturate};
use crate::api::{Allocation, RequestError};
use crate::reclaim::RingSnapshot;
use crate::rejection::Rejection;
use crate::universe::Universe;

impl Ipam {
    /// Returns the content of `weave status ipam`, without nicknames and proofs of keys, which this crate
    /// does not know.
    pub fn status(&self, now: Instant) -> IpamStatus {
        let not_ready = self.not_ready_reason();
        let shares = self.share_statuses();
        let free = shares.iter().filter_map(|share| share.free).fold(0, u64::saturating_add);
        let claims = self
            .pending
            .iter()
            .filter(|waiting| matches!(waiting.operation, Operation::Address { claimed: Some(_), .. }));

        IpamStatus {
            ready: not_ready.is_none(),
            state: not_ready.unwrap_or_else(|| "ready".to_owned()),
            range: self.config.range,
            universe: self.universe_id(),
            shares,
            entries: self.entry_statuses(),
            allocations: self.allocations().map(allocation_status).collect(),
            lost: self.lost().map(allocation_status).collect(),
            free: if self.founded().is_some() { Some(free) } else { None },
            quarantined: self.allocations.space.quarantined_count(now) as u64,
            pending: self.pending.iter().map(|waiting| self.pending_line(&waiting.operation)).collect(),
            pending_claims: Some(claims.count()),
            refused: self.rejections.lines(),
            removed: self.removed_statuses(),
            checkpoint_number: self.checkpoint_number(),
            voters: self.founded().map(Universe::current_voters).unwrap_or_default(),
        }
    }

    /// Returns what a [`Reclaimer`](crate::reclaim::Reclaimer) needs to know.
    pub fn ring_snapshot(&self) -> RingSnapshot {
        let Some(founded) = self.founded() else { return RingSnapshot::default() };
        RingSnapshot {
            owners: founded.ring.owners() - &self.outside,
            voters: founded.current_voters(),
            reachable: self.peers.keys().copied().chain([self.config.me]).collect(),
            requested: founded.requested_removals().into_keys().collect(),
            can_allocate: self.not_ready_reason().is_none(),
        }
    }

    /// Returns the number of the last checkpoint, or 0.
    pub fn checkpoint_number(&self) -> u64 {
        self.founded().map_or(0, Universe::checkpoint_number)
    }

    /// Returns why this peer refuses the checkpoint that other peers use.
    pub fn conflict(&self) -> Option<Rejection> {
        self.founded()?.conflict()
    }

    /// Returns why this peer has no source of addresses: it was removed, has no ring, or neither it nor a
    /// donor has any to spare.
    ///
    /// The wait of [`Self::is_in_doubt`] is no such reason. It follows a normal restart, and must not make
    /// the [`Reclaimer`](crate::reclaim::Reclaimer) skip its grace period.
    fn not_ready_reason(&self) -> Option<String> {
        if let Some(heir) = self.heir {
            return Some(RequestError::Removed { heir }.to_string());
        }
        let reserve = self.mesh_counts().reserve();
        let may_ask = !self.lacks_room() && self.unsaved.is_empty();
        let has_donor = may_ask && self.donors.values().any(|donor| u128::from(donor.free) > reserve);
        let has_free = self.allocations.space.free_count() > 0 || has_donor;
        if self.founded().is_none() || !has_free {
            Some(self.waiting_for_address().to_string())
        } else {
            None
        }
    }

    fn entry_statuses(&self) -> Vec<RingEntryStatus> {
        let Some(founded) = self.founded() else { return Vec::new() };
        let spans = founded.ring.spans();
        spans
            .map(|(span, entry)| RingEntryStatus { span, owner: entry.owner, version: entry.number })
            .collect()
    }

    /// Lists this peer first, then the others by name.
    fn share_statuses(&self) -> Vec<ShareStatus> {
        let me = self.config.me;
        let Some(founded) = self.founded() else { return Vec::new() };

        // This crate knows neither nicknames nor keys nor Kubernetes Nodes, so those fields stay unset.
        let mut shares = Vec::new();
        for (peer, size) in founded.ring.sizes() {
            let mut share = ShareStatus {
                peer,
                nickname: None,
                addresses: saturate(size),
                active: None,
                free: self.donors.get(&peer).map(|donor| donor.free),
                reachable: self.reaches(peer),
                outside: self.outside.contains(&peer),
                key_unproved: false,
                node_deleted: false,
            };
            if peer == me {
                share.active = Some(self.allocations().len() as u64);
                share.free = Some(saturate(self.allocations.space.free_count()));
            }
            shares.push(share);
        }
        shares.sort_by_key(|share| (share.peer != me, share.peer));
        shares
    }

    fn pending_line(&self, operation: &Operation) -> String {
        let object = match operation {
            Operation::Address { key, claimed: None, .. } => format!("address for {key}"),
            Operation::Address { key, claimed: Some(address), .. } => format!("claim {address} for {key}"),
            Operation::Remove(peer) => format!("removal of {peer}"),
            Operation::Leave => "handover of all addresses".to_owned(),
        };
        format!("{object}: {}", self.waiting_for(operation))
    }

    fn removed_statuses(&self) -> Vec<RemovedStatus> {
        let Some(founded) = self.founded() else { return Vec::new() };
        let mut statuses = BTreeMap::new();
        for (peer, heir) in founded.requested_removals() {
            let state = RemovalState::Waiting(founded.waiting_for().to_string());
            statuses.insert(peer, RemovedStatus { peer, heir, state });
        }
        let mut removed = founded.removed();
        // A checkpoint lists only the last removals, so it may lack that of this peer.
        if let Some(heir) = self.heir {
            removed.insert(self.config.me, heir);
        }
        for (peer, heir) in removed {
            statuses.insert(peer, RemovedStatus { peer, heir, state: RemovalState::Acknowledged });
        }
        statuses.into_values().collect()
    }
}

fn allocation_status(allocation: &Allocation) -> AllocationStatus {
    let port = allocation.port.as_ref();
    AllocationStatus {
        container: allocation.key.container.clone(),
        interface: allocation.key.interface.clone(),
        address: allocation.address,
        host_interface: port.map(|port| port.host_interface.clone()),
        mac: port.map(|port| mac_to_text(port.mac)),
        pod: port.and_then(|port| port.pod.clone()),
        // The agent adds them from its DNS names.
        runtime_id: None,
        host_ports: Vec::new(),
        networks: Vec::new(),
        other_interfaces: Vec::new(),
        identity: None,
        names: Vec::new(),
    }
}
