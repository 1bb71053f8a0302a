//! Watches the devices, addresses, routes, routing rules and settings of other programs, on which an exit node's uplinks depend.

use netlink_sys::protocols::NETLINK_ROUTE;
use weave_exit_routes::uplink::{KnownNetworks, RouteOrigin};
use weave_kernel::KernelError;
use weave_kernel::netlink::Header;
use weave_kernel::uapi::*;
use weave_proto::Names;

use super::subscription::Subscription;
use crate::net::raw;

const GROUPS: [u32; 8] = [
    RTNLGRP_LINK,
    RTNLGRP_IPV4_IFADDR,
    RTNLGRP_IPV4_ROUTE,
    RTNLGRP_IPV4_RULE,
    RTNLGRP_IPV4_NETCONF,
    RTNLGRP_IPV6_IFADDR,
    RTNLGRP_IPV6_ROUTE,
    RTNLGRP_IPV6_RULE,
];

/// What an [`UplinkWatch`] has noticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UplinkChange {
    /// A lookup may have another result.
    Routing,
    /// Notifications were lost, so the known networks may be incomplete.
    Unknown,
}

/// Waits for changes of the node's routing.
pub struct UplinkWatch {
    subscription: Subscription,
    names: &'static Names,
}

impl UplinkWatch {
    /// Must be called in a tokio runtime.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be opened.
    pub fn open(names: &'static Names) -> Result<Self, KernelError> {
        Ok(Self { subscription: Subscription::open(NETLINK_ROUTE, &GROUPS)?, names })
    }

    /// Waits for a change, and adds the destinations of new routes to `known`. May be cancelled.
    pub async fn changed(&mut self, known: &mut KnownNetworks) -> UplinkChange {
        let classify = &mut |header, payload: &[u8]| {
            is_relevant(self.names, known, header, payload).then_some(UplinkChange::Routing)
        };
        self.subscription.wait(UplinkChange::Unknown, classify).await
    }
}

fn is_relevant(names: &Names, known: &mut KnownNetworks, header: Header, payload: &[u8]) -> bool {
    match header.kind {
        RTM_NEWROUTE | RTM_DELROUTE => raw::foreign_route_origin(payload).is_some_and(|origin| {
            raw::route_destination(payload).is_none_or(|network| known.note(network, origin))
        }),
        // The kernel reports no route that goes with its device or its address.
        RTM_NEWLINK | RTM_DELLINK => {
            !raw::device_name(payload).is_some_and(|name| name == names.bridge || names.is_port(name))
        }
        RTM_NEWRULE => {
            // A rule has its destination where a route has it.
            if let Some(network) = raw::route_destination(payload) {
                known.note(network, RouteOrigin::Static);
            }
            true
        }
        RTM_NEWADDR | RTM_DELADDR | RTM_DELRULE | RTM_NEWNETCONF => true,
        _ => false,
    }
}
