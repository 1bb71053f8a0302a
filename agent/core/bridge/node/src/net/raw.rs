//! Reads single fields of messages about devices, routes and neighbours (rtnetlink(7)).
//!
//! Decoding a whole message takes longer than the kernel needs to list it. In a large mesh, callers need few
//! of the messages. So they check one field with these functions, and skip the others without decoding them.

use std::net::IpAddr;
use std::ops::Range;

use netlink_packet_route::route::RouteProtocol;
use weave_exit_routes::uplink::RouteOrigin;
use weave_kernel::names::ROUTE_PROTOCOL;
use weave_kernel::read_u32;
use weave_kernel::uapi::{
    AF_BRIDGE, IFLA_IFNAME, IFLA_MASTER, IFLA_MTU, NUD_INCOMPLETE, RT_TABLE_LOCAL, RTA_DST, RTA_OIF,
};
use weave_nftables::address_from;
use weave_proto::Cidr;

/// Length of `struct rtmsg` and of `struct ndmsg`.
const HEADER_LEN: usize = 12;
/// Length of `struct ifinfomsg`.
const DEVICE_HEADER_LEN: usize = 16;
/// Where the prefix length, the table and the protocol number are in `struct rtmsg`.
const ROUTE_PREFIX_AT: usize = 1;
const ROUTE_TABLE_AT: usize = 4;
const ROUTE_PROTOCOL_AT: usize = 5;
/// Where the index of the device is in a message about a device, an address or a neighbour.
const INDEX_AT: usize = 4;
/// Where `ndm_state` is in `struct ndmsg`.
const NEIGHBOUR_STATE: Range<usize> = 8..10;

/// The attribute with the cause of a notification about a device, and its value for changed offloads (linux/if_link.h).
const IFLA_EVENT: u16 = 44;
const IFLA_EVENT_FEATURES: u32 = 2;

/// Returns the value of an attribute of a route or a neighbour.
pub(super) fn attribute(payload: &[u8], wanted: u16) -> Option<&[u8]> {
    weave_kernel::attribute(payload.get(HEADER_LEN..)?, wanted)
}

/// Returns the first address of a route's destination, or the address of a neighbour.
pub(super) fn destination(payload: &[u8]) -> Option<IpAddr> {
    // `NDA_DST` has the same value.
    address_from(attribute(payload, RTA_DST)?)
}

/// Returns the destination of a route. `None` for a default route, which lacks the attribute.
pub(super) fn route_destination(payload: &[u8]) -> Option<Cidr> {
    Cidr::new(destination(payload)?, *payload.get(ROUTE_PREFIX_AT)?).ok()
}

/// Returns whether a route has the agent's protocol number.
pub(super) fn is_our_route(payload: &[u8]) -> bool {
    payload.get(ROUTE_PROTOCOL_AT) == Some(&ROUTE_PROTOCOL)
}

/// Returns who has added a route. `None` for the agent's routes, and for those to the node's own addresses.
pub(super) fn foreign_route_origin(payload: &[u8]) -> Option<RouteOrigin> {
    use RouteProtocol::{Babel, Bgp, Bird, Eigrp, Isis, Kernel, Ospf, Ra, Rip, Zebra};
    if is_our_route(payload) || payload.get(ROUTE_TABLE_AT) == Some(&RT_TABLE_LOCAL) {
        return None;
    }
    let protocol = RouteProtocol::from(*payload.get(ROUTE_PROTOCOL_AT)?);
    Some(if matches!(protocol, Kernel | Ra) {
        RouteOrigin::Connected
    } else if matches!(protocol, Babel | Bgp | Bird | Eigrp | Isis | Ospf | Rip | Zebra) {
        RouteOrigin::Dynamic
    } else {
        RouteOrigin::Static
    })
}

/// Returns the index of a route's output device.
pub(super) fn route_device(payload: &[u8]) -> Option<u32> {
    read_u32(attribute(payload, RTA_OIF)?, 0)
}

/// Returns the index of the device in a message about a device, an address or a neighbour.
pub(super) fn device_index(payload: &[u8]) -> Option<u32> {
    read_u32(payload, INDEX_AT)
}

/// Returns whether a message is about a forwarding entry, or about a device as a bridge's port.
pub(super) fn is_about_bridging(payload: &[u8]) -> bool {
    payload.first() == Some(&AF_BRIDGE)
}

/// Returns whether the kernel is still asking for a neighbour's MAC address.
pub(super) fn is_unresolved_neighbour(payload: &[u8]) -> bool {
    payload.get(NEIGHBOUR_STATE) == Some(&NUD_INCOMPLETE.to_ne_bytes())
}

/// Returns the name in a message about a device. `None` if it is missing or not UTF-8.
pub(super) fn device_name(payload: &[u8]) -> Option<&str> {
    let name = weave_kernel::attribute(payload.get(DEVICE_HEADER_LEN..)?, IFLA_IFNAME)?;
    Some(std::str::from_utf8(name).ok()?.trim_end_matches('\0'))
}

/// Returns whether the device is a port of a bridge or a bond.
pub(super) fn has_master(payload: &[u8]) -> bool {
    payload.get(DEVICE_HEADER_LEN..).and_then(|list| weave_kernel::attribute(list, IFLA_MASTER)).is_some()
}

/// Returns whether a notification only reports that the offloads of a device have changed.
pub(super) fn is_about_features(payload: &[u8]) -> bool {
    let event = payload.get(DEVICE_HEADER_LEN..).and_then(|list| weave_kernel::attribute(list, IFLA_EVENT));
    event.and_then(|value| read_u32(value, 0)) == Some(IFLA_EVENT_FEATURES)
}

pub(super) fn device_mtu(payload: &[u8]) -> Option<u32> {
    read_u32(weave_kernel::attribute(payload.get(DEVICE_HEADER_LEN..)?, IFLA_MTU)?, 0)
}
