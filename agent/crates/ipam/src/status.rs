//! Builds the status of the allocator for `weave status`.

use std::collections::BTreeMap;
use std::time::Instant;

use weave_proto::local::status::{
    AllocationStatus, CLAIM, IpamStatus, RemovalState, RemovedStatus, RingEntryStatus, ShareStatus,
};

use crate::api::Allocation;
use crate::ipam::Ipam;
use crate::pending::{Operation, PendingRequest};
use crate::rejection::Rejection;
use crate::universe::Universe;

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
            pending: self.waiting().map(|waiting| self.pending_line(waiting)).collect(),
            refused: self.rejections().lines(),
            removed: self.removed_statuses(),
            epoch: self.founded().map_or(0, Universe::epoch),
            voters: self.founded().map(Universe::present_voters).unwrap_or_default(),
        }
    }

    /// Returns why this peer refuses the checkpoint that other peers use.
    #[must_use]
    pub fn conflict(&self) -> Option<Rejection> {
        self.founded()?.conflict()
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
        let reserve = self.crowd().reserve();
        let has_free =
            self.space().free() > 0 || self.donors().values().any(|donor| u128::from(donor.free) > reserve);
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

    fn pending_line(&self, waiting: &PendingRequest) -> String {
        let waiting_for = self.waiting_for(&waiting.operation);
        match &waiting.operation {
            Operation::Allocate { key, .. } => format!("address for {key}: {waiting_for}"),
            Operation::Claim { key, address, .. } => format!("{CLAIM}{address} for {key}: {waiting_for}"),
            Operation::Remove { peer } => format!("removal of {peer}: {waiting_for}"),
            Operation::Leave => format!("handover of all addresses: {waiting_for}"),
        }
    }

    fn removed_statuses(&self) -> Vec<RemovedStatus> {
        let Some(founded) = self.founded() else { return Vec::new() };
        let requested = founded.requested().into_iter();
        let waiting = || RemovalState::Waiting(founded.waiting_for().to_string());
        let requested = requested.map(|(peer, heir)| (peer, (heir, waiting())));
        let removed = founded.removed().into_iter().chain(self.removed().map(|heir| (self.name(), heir)));
        let removed = removed.map(|(peer, heir)| (peer, (heir, RemovalState::Acknowledged)));
        let all: BTreeMap<_, _> = requested.chain(removed).collect();
        all.into_iter().map(|(peer, (heir, state))| RemovedStatus { peer, heir, state }).collect()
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
