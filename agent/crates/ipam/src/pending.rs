//! Queues requests that cannot be answered yet.
//!
//! They are tried again, in the order of arrival, after every event. No request waits longer than [`REQUEST_TIMEOUT`]. Then
//! the container runtime gets an error with the reason, and can try again.

use std::time::{Duration, Instant};

use std::net::IpAddr;

use weave_proto::PeerName;
use weave_proto::local::cni::AttachmentKey;

use crate::api::{PortPlan, RequestId};

/// How long a request may wait. Long enough for an election among peers that start, and for a few donors that do not
/// answer. Much shorter than the two to four minutes that the kubelet waits for a CNI call.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// What a request waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Any address for `key`.
    Allocate { key: AttachmentKey, port: Option<PortPlan> },
    /// This address for `key`.
    Claim { key: AttachmentKey, address: IpAddr, port: Option<PortPlan> },
    /// The removal of a peer.
    Remove { peer: PeerName },
    /// The handover of this peer's addresses.
    Leave,
}

impl Operation {
    /// Returns the address of a claim.
    pub(crate) const fn claimed(&self) -> Option<IpAddr> {
        if let Self::Claim { address, .. } = self { Some(*address) } else { None }
    }

    /// Returns the key that waits for an address.
    pub(crate) const fn key(&self) -> Option<&AttachmentKey> {
        match self {
            Self::Allocate { key, .. } | Self::Claim { key, .. } => Some(key),
            Self::Remove { .. } | Self::Leave => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingRequest {
    pub(crate) request: RequestId,
    pub(crate) operation: Operation,
    pub(crate) until: Instant,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct PendingQueue {
    waiting: Vec<PendingRequest>,
}

impl PendingQueue {
    /// Adds a request at the end.
    pub(crate) fn push(&mut self, request: RequestId, operation: Operation, now: Instant) {
        self.waiting.push(PendingRequest { request, operation, until: now + REQUEST_TIMEOUT });
    }

    /// Removes and returns the requests for which `selects` returns true, in order.
    pub(crate) fn take(&mut self, selects: impl Fn(&PendingRequest) -> bool) -> Vec<PendingRequest> {
        let (taken, left) =
            std::mem::take(&mut self.waiting).into_iter().partition(|waiting| selects(waiting));
        self.waiting = left;
        taken
    }

    /// Removes and returns the first request for any address.
    pub(crate) fn take_allocate(&mut self) -> Option<(RequestId, AttachmentKey, Option<PortPlan>)> {
        let index = self.waiting.iter().position(|w| matches!(w.operation, Operation::Allocate { .. }))?;
        let PendingRequest { request, operation, .. } = self.waiting.remove(index);
        match operation {
            Operation::Allocate { key, port } => Some((request, key, port)),
            Operation::Claim { .. } | Operation::Remove { .. } | Operation::Leave => None,
        }
    }

    /// Returns true if a request waits for any address.
    pub(crate) fn wants_address(&self) -> bool {
        self.waiting.iter().any(|waiting| matches!(waiting.operation, Operation::Allocate { .. }))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &PendingRequest> {
        self.waiting.iter()
    }

    /// Returns when the next request times out.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.waiting.iter().map(|waiting| waiting.until).min()
    }
}

#[cfg(test)]
mod tests;
