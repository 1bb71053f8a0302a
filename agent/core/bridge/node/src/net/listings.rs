//! Builds the netlink requests that list devices, addresses, routes, neighbours and forwarding entries, and
//! decodes the replies.

use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{RouteHeader, RouteProtocol};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, RouteMessageBuilder};
use weave_kernel::names::ROUTE_PROTOCOL;
use weave_kernel::netlink::route::{decode, route_query, skip_statistics};
use weave_kernel::uapi::RT_TABLE_LOCAL;
use weave_nftables::IpFamily;

/// The kernel's table with the node's own addresses.
pub(super) const LOCAL_TABLE: u32 = RT_TABLE_LOCAL as u32;

/// Requests all devices, without their statistics.
pub(super) fn list_devices() -> RouteNetlinkMessage {
    let request = LinkMessageBuilder::<LinkUnspec>::new().append_extra_attribute(skip_statistics());
    RouteNetlinkMessage::GetLink(request.build())
}

pub(super) fn list_addresses(index: u32, family: IpFamily) -> RouteNetlinkMessage {
    let mut message = AddressMessage::default();
    message.header.family = address_family(family);
    message.header.index = index;
    RouteNetlinkMessage::GetAddress(message)
}

/// Requests the agent's routes in the main table.
pub(super) fn list_own_routes(family: IpFamily) -> RouteNetlinkMessage {
    let request = routes_of(family)
        .table_id(RouteHeader::RT_TABLE_MAIN.into())
        .protocol(RouteProtocol::Other(ROUTE_PROTOCOL));
    RouteNetlinkMessage::GetRoute(request.build())
}

/// Requests the routes of one table, or with `None` those of all tables.
pub(super) fn list_routes(table: Option<u32>, family: IpFamily) -> RouteNetlinkMessage {
    let table = table.unwrap_or_else(|| RouteHeader::RT_TABLE_UNSPEC.into());
    RouteNetlinkMessage::GetRoute(routes_of(family).table_id(table).build())
}

pub(super) fn routes_of(family: IpFamily) -> RouteMessageBuilder {
    let mut request = route_query();
    request.get_mut().header.address_family = address_family(family);
    request
}

/// Requests the neighbours on all devices. Each pod's neighbour is on its own port, so this saves one request
/// per pod.
pub(super) fn list_neighbours(family: IpFamily) -> RouteNetlinkMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = address_family(family);
    RouteNetlinkMessage::GetNeighbour(message)
}

/// Requests the forwarding entries of a VXLAN device.
pub(super) fn list_tunnels(index: u32) -> RouteNetlinkMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = index;
    RouteNetlinkMessage::GetNeighbour(message)
}

/// Requests the forwarding entries of a bridge and its ports.
pub(super) fn list_bridge_entries(index: u32) -> RouteNetlinkMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.attributes.push(NeighbourAttribute::Controller(index));
    RouteNetlinkMessage::GetNeighbour(message)
}

/// Decodes one object of a list. An error is only logged, so that an unusual object of another program cannot
/// hide all others.
pub(super) fn decode_or_log(kind: u16, payload: &[u8]) -> Option<RouteNetlinkMessage> {
    decode(kind, payload)
        .inspect_err(|error| tracing::debug!(%error, kind, "cannot decode a kernel object"))
        .ok()
}

pub(super) const fn address_family(family: IpFamily) -> AddressFamily {
    match family {
        IpFamily::V4 => AddressFamily::Inet,
        IpFamily::V6 => AddressFamily::Inet6,
    }
}
