//! Builds the status of the allocator for `weave status`.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::local::status::{
    AllocationStatus, CLAIM, IpamStatus, RemovalState, RemovedStatus, RingEntryStatus, ShareStatus,
};

use crate::api::Allocation;
use crate::ipam::Ipam;
use crate::pending::{Operation, PendingRequest};
use crate::reclaim::ReclaimView;

impl Ipam {
    /// Returns the content of `weave status ipam`, without nicknames, which this crate does not know.
    #[must_use]
    pub fn status(&self, now: Instant) -> IpamStatus {
        let (ready, state) = match self.not_ready_reason() {
            None => (true, "ready".to_owned()),
            Some(reason) => (false, reason),
        };
        IpamStatus {
            state,
            ready,
            range: self.universe(),
            universe: self.universe_id(),
            shares: self.share_statuses(),
            entries: self.entry_statuses(),
            allocations: self.allocations().map(allocation_status).collect(),
            lost: self.lost().map(allocation_status).collect(),
            free: self.universe_id().map(|_| self.free_addresses()),
            quarantined: self.space().quarantined(now) as u64,
            pending: self.waiting().map(|waiting| self.pending_line(waiting, now)).collect(),
            refused: self.rejections().lines(),
            removed: self.removed_statuses(now),
        }
    }

    /// Returns about how many addresses are free on this peer and the reachable ones.
    fn free_addresses(&self) -> u64 {
        self.donors().values().fold(count(self.space().free()), |sum, donor| sum.saturating_add(donor.free))
    }

    /// Returns why no container can get an address now. `None` if one can, if necessary from another peer's ranges.
    fn not_ready_reason(&self) -> Option<String> {
        if let Some(heir) = self.removed() {
            return Some(crate::RequestError::Removed { heir }.to_string());
        }
        let has_free = self.space().free() > 0 || self.donors().values().any(|donor| donor.free > 0);
        if self.universe_id().is_some() && has_free {
            return None;
        }
        Some(self.waiting_for_address().to_string())
    }

    /// Lists this peer first, then the others by name.
    fn share_statuses(&self) -> Vec<ShareStatus> {
        let donors = self.donors();
        let free = |peer| {
            if peer == self.name() {
                Some(count(self.space().free()))
            } else {
                donors.get(&peer).map(|donor| donor.free)
            }
        };
        let mut shares: Vec<ShareStatus> = self
            .ranges()
            .into_iter()
            .map(|(peer, spans)| ShareStatus {
                peer,
                nickname: None,
                addresses: count(spans.iter().map(|span| span.len()).sum()),
                active: (peer == self.name()).then(|| self.allocations().len() as u64),
                free: free(peer),
                reachable: self.reaches(peer),
            })
            .collect();
        shares.sort_by_key(|share| (share.peer != self.name(), share.peer));
        shares
    }

    fn entry_statuses(&self) -> Vec<RingEntryStatus> {
        let spans = self.ring().into_iter().flat_map(|ring| ring.spans());
        spans
            .map(|(span, entry)| RingEntryStatus { span, owner: entry.owner, version: entry.number })
            .collect()
    }

    fn pending_line(&self, waiting: &PendingRequest, now: Instant) -> String {
        let waiting_for = self.waiting_for(&waiting.operation, now);
        match &waiting.operation {
            Operation::Allocate { key, .. } => format!("address for {key}: {waiting_for}"),
            Operation::Claim { key, address, .. } => format!("{CLAIM}{address} for {key}: {waiting_for}"),
            Operation::Remove { peer } => format!("removal of {peer}: {waiting_for}"),
        }
    }

    fn removed_statuses(&self, now: Instant) -> Vec<RemovedStatus> {
        let Some(reclaim) = self.reclaim() else { return Vec::new() };
        let owners = self.ring().map(|ring| ring.members()).unwrap_or_default();
        let reachable = self.reachable();
        let view = ReclaimView { owners: &owners, reachable: &reachable, now };
        let status = |&peer: &PeerName| {
            let heir = reclaim.likely_heir(peer)?;
            let waiting_for = reclaim.waiting_for(peer, view);
            let state = match waiting_for {
                None if reclaim.is_removed(peer) => RemovalState::Acknowledged,
                waiting_for => RemovalState::Waiting(waiting_for?.to_string()),
            };
            Some(RemovedStatus { peer, heir, state })
        };
        reclaim.removals().keys().filter_map(status).collect()
    }
}

fn allocation_status(allocation: &Allocation) -> AllocationStatus {
    let port = allocation.port.as_ref();
    AllocationStatus {
        container: allocation.key.container.clone(),
        interface: allocation.key.interface.clone(),
        address: allocation.address,
        host_interface: port.map(|port| port.host_interface.clone()),
        mac: port.map(|port| mac_text(port.mac)),
        pod: port.and_then(|port| port.pod.clone()),
    }
}

fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

fn count(addresses: u128) -> u64 {
    u64::try_from(addresses).unwrap_or(u64::MAX)
}
