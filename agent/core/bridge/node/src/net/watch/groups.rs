//! Watches the multicast databases of bridges.

use netlink_sys::protocols::NETLINK_ROUTE;
use weave_kernel::KernelError;
use weave_kernel::uapi::RTNLGRP_MDB;

use super::subscription::Subscription;

/// Waits until a port of any bridge joins or leaves a multicast group.
pub(crate) struct GroupWatch(Subscription);

impl GroupWatch {
    /// Must be called in a tokio runtime.
    pub(crate) fn open() -> Result<Self, KernelError> {
        Subscription::open(NETLINK_ROUTE, &[RTNLGRP_MDB]).map(Self)
    }

    pub(crate) async fn changed(&mut self) {
        self.0.wait_for(|_, _| true).await;
    }
}
