//! Reads the routes by which an exit node reaches other networks.

use std::collections::BTreeMap;

use netlink_packet_route::RouteNetlinkMessage::NewRoute;
use netlink_packet_route::route::{RouteFlags, RouteHeader, RouteType};
use weave_kernel::netlink::route::output_index_of;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::IpFamily;
use weave_routes::uplink::HostRoute;

use crate::net::listings;
use crate::net::observe::RouteAttributes;

/// Lists the routes of other programs in the main table.
///
/// # Errors
/// Returns an error if the kernel does not list them.
pub fn host_routes() -> Result<Vec<HostRoute>, KernelError> {
    let rtnetlink = Netlink::open_route()?;
    let main = u32::from(RouteHeader::RT_TABLE_MAIN);
    let mut routes = Vec::new();
    for family in [IpFamily::V4, IpFamily::V6] {
        routes.extend(rtnetlink.list_with(
            "routes",
            listings::list_routes(Some(main), family),
            |kind, payload| {
                if crate::net::raw::is_our_route(payload) {
                    return None;
                }
                let NewRoute(message) = listings::decode_or_log(kind, payload)? else { return None };
                let RouteAttributes { destination, table, gateway, metric, .. } =
                    RouteAttributes::new(&message, &BTreeMap::new());
                let RouteHeader { flags, kind, .. } = message.header;
                let route = HostRoute {
                    destination: destination?,
                    metric,
                    is_usable: kind == RouteType::Unicast && !flags.contains(RouteFlags::Linkdown),
                    has_gateway: gateway.is_some() || output_index_of(&message).is_none(),
                };
                // The kernel skips dead routes.
                (table == main && !flags.contains(RouteFlags::Dead)).then_some(route)
            },
        )?);
    }
    Ok(routes)
}
