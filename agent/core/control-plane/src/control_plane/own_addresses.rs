//! Keeps what this peer advertises about its addresses: the node's own one, and the number of free ones.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_proto::peer::UniverseId;
use weave_topology::LocalInfo;

/// Delay before the node requests an address for itself again.
const EXPOSE_RETRY: Duration = Duration::from_secs(2);

/// The state of the request for the node's own address in the overlay, which `weave expose` shows.
#[derive(Debug, Clone, Copy, Default)]
enum ExposeState {
    /// The allocator has not answered yet.
    #[default]
    Requested,
    /// The request was refused, or the address was lost. The node requests again at this time.
    RetryAt(Instant),
    /// The node has this address.
    Assigned(IpAddr),
}

#[derive(Debug, Default)]
pub(super) struct OwnAddresses {
    expose: ExposeState,
    free: u64,
    /// What the topology last received.
    last_info: LocalInfo,
}

impl OwnAddresses {
    /// Returns the node's own address, once it has one.
    pub(super) const fn exposed(&self) -> Option<IpAddr> {
        if let ExposeState::Assigned(address) = self.expose { Some(address) } else { None }
    }

    /// Returns when to request the node's own address again.
    pub(super) const fn next_request(&self) -> Option<Instant> {
        if let ExposeState::RetryAt(at) = self.expose { Some(at) } else { None }
    }

    pub(super) const fn on_requested(&mut self) {
        self.expose = ExposeState::Requested;
    }

    pub(super) const fn on_assigned(&mut self, address: IpAddr) {
        self.expose = ExposeState::Assigned(address);
    }

    pub(super) fn on_refused(&mut self, now: Instant) {
        self.expose = ExposeState::RetryAt(now + EXPOSE_RETRY);
    }

    pub(super) const fn on_lost(&mut self, now: Instant) {
        self.expose = ExposeState::RetryAt(now);
    }

    /// Sets the number of free addresses. It waits for [`Self::take_changed_info`], so that a new peer's
    /// first donation changes this number and the node's own address in one advertisement.
    pub(super) const fn set_free(&mut self, free: u64) {
        self.free = free;
    }

    /// Returns what the topology must know about this peer. `None` if it is the same as at the last call.
    pub(super) fn take_changed_info(
        &mut self,
        universe: Option<UniverseId>,
        founders: Option<u16>,
    ) -> Option<LocalInfo> {
        let info = LocalInfo { overlay: self.exposed(), free: self.free, universe, founders };
        if info == self.last_info {
            return None;
        }
        self.last_info = info.clone();
        Some(info)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
    fn lost_address_is_withdrawn_and_requested_at_once() {
        let (mut own, address, now) = (OwnAddresses::default(), IpAddr::from([10, 32, 0, 1]), Instant::now());
        own.on_assigned(address);
        assert_eq!(own.take_changed_info(None, None).unwrap().overlay, Some(address));
        assert_eq!((own.take_changed_info(None, None), own.next_request()), (None, None));
        own.on_lost(now);
        assert_eq!(own.take_changed_info(None, None).unwrap().overlay, None);
        assert_eq!(own.next_request(), Some(now));
        own.on_refused(now);
        assert_eq!(own.next_request(), Some(now + EXPOSE_RETRY));
    }
}
