//! STATUS: reports whether ADD would succeed.
//!
//! CRI-O sends STATUS twice per second until it succeeds, and containerd every few seconds. So it only reads
//! what the agent already knows.

use std::fmt;

use weave_proto::local::cni::{CniError, ErrorCode};

use super::{AddressAllocator, Cni, PortManager};

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Returns an error with the reason if ADD would fail.
    pub(super) fn status(&self) -> Result<(), CniError> {
        let bridge = self.ports.bridge_for_new_pods().map_err(not_available)?;
        if bridge.is_ipv6_only && bridge.ipv6.is_none() {
            return Err(not_available(super::NO_IPV6));
        }
        if bridge.address.is_none() {
            return Err(not_available(format!("the bridge {} has no address yet", bridge.name)));
        }
        self.addresses.ready().map_err(not_available)
    }
}

fn not_available(reason: impl fmt::Display) -> CniError {
    CniError::new(ErrorCode::NotAvailable, reason.to_string())
}
