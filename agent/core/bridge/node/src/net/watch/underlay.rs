//! Watches the node's addresses, and the MTUs of its devices.

use std::collections::BTreeMap;

use netlink_sys::protocols::NETLINK_ROUTE;
use weave_kernel::KernelError;
use weave_kernel::netlink::{Header, Netlink};
use weave_kernel::uapi::*;

use crate::net::observe;
use crate::net::raw;

use super::subscription::Subscription;

/// Devices, IPv4 and IPv6 addresses.
const UNDERLAY_GROUPS: [u32; 3] = [RTNLGRP_LINK, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR];

/// Waits for changes of the underlay that affect tunnels: the MTU of a device, and the node's addresses. The
/// kernel chooses the source address of tunnel packets from these. Packets are lost until the agent knows of
/// a change.
pub struct UnderlayWatch {
    subscription: Subscription,
    /// The devices' MTUs, by interface index.
    mtus: BTreeMap<u32, u32>,
}

impl UnderlayWatch {
    /// Must be called in a tokio runtime.
    pub fn open() -> Result<Self, KernelError> {
        let subscription = Subscription::open(NETLINK_ROUTE, &UNDERLAY_GROUPS)?;
        let devices = observe::devices(&Netlink::open_route()?)?;
        Ok(Self { subscription, mtus: devices.values().map(|device| (device.index, device.mtu)).collect() })
    }

    /// Waits until the MTU of an existing device changes, or an address is added or removed. Also returns if
    /// notifications were lost.
    pub async fn changed(&mut self) {
        self.subscription
            .wait_for(|header, payload| apply_notification(&mut self.mtus, header, payload))
            .await;
    }
}

/// Updates `mtus`. Returns whether the notification is about an address, or a new MTU of a known device.
fn apply_notification(mtus: &mut BTreeMap<u32, u32>, header: Header, payload: &[u8]) -> bool {
    let Some(index) = raw::device_index(payload) else { return false };
    match header.kind {
        RTM_NEWADDR | RTM_DELADDR => true,
        RTM_NEWLINK => {
            let Some(mtu) = raw::device_mtu(payload) else { return false };
            let before = mtus.insert(index, mtu);
            before.is_some_and(|before| before != mtu)
        }
        // A device that has only left a bridge still exists.
        RTM_DELLINK if !raw::is_about_bridging(payload) => {
            mtus.remove(&index);
            false
        }
        _ => false,
    }
}
