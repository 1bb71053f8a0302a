//! Watches the multicast databases of bridges.

use netlink_sys::protocols::NETLINK_ROUTE;
use weave_kernel::KernelError;
use weave_kernel::uapi::RTNLGRP_MDB;

use super::subscription::Subscription;

/// Waits until a port of any bridge joins or leaves a multicast group.
pub struct GroupWatch(Subscription);

impl GroupWatch {
    /// Must be called in a tokio runtime.
    pub fn open() -> Result<Self, KernelError> {
        Subscription::open(NETLINK_ROUTE, &[RTNLGRP_MDB]).map(Self)
    }

    /// Waits until the groups may have changed.
    pub async fn changed(&mut self) {
        self.0.wait_for(|_, _| true).await;
    }
}
