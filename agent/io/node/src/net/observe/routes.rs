//! Lists the agent's routes, and decodes the attributes of any route.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use weave_kernel::names::ROUTE_PROTOCOL;
use weave_kernel::netlink::route::{decode, ip_of};
use weave_kernel::{KernelError, Netlink};
use weave_nftables::IpFamily;
use weave_proto::Cidr;

use crate::net::listings;
use crate::net::raw;
use crate::net::state::{Route, RouteKey};

/// Lists the agent's routes, except those of the devices with the `skipped` indices.
pub(in crate::net) fn own_routes(
    netlink: &Netlink,
    by_index: &BTreeMap<u32, String>,
    skipped: &[u32],
    family: IpFamily,
) -> Result<Vec<(RouteKey, Route)>, KernelError> {
    netlink.list_with("routes", listings::list_own_routes(family), |kind, payload| {
        if raw::route_device(payload).is_some_and(|index| skipped.contains(&index)) {
            return None;
        }
        let RouteNetlinkMessage::NewRoute(message) = decode(kind, payload)? else { return None };
        parse_own_route(&message, by_index)
    })
}

/// Reads a route. `None` unless it is one of the agent's.
fn parse_own_route(message: &RouteMessage, by_index: &BTreeMap<u32, String>) -> Option<(RouteKey, Route)> {
    let is_own = message.header.protocol == RouteProtocol::Other(ROUTE_PROTOCOL)
        && message.header.table == RouteHeader::RT_TABLE_MAIN;
    if !is_own {
        return None;
    }
    let attributes = RouteAttributes::new(message, by_index);
    let key = RouteKey { destination: attributes.destination?, metric: attributes.metric };
    Some((key, attributes.into_route(message)))
}

#[derive(Debug, Clone, Default)]
pub(in crate::net) struct RouteAttributes {
    pub(in crate::net) destination: Option<Cidr>,
    pub(in crate::net) metric: u32,
    pub(in crate::net) device: Option<String>,
    pub(in crate::net) gateway: Option<IpAddr>,
    pub(in crate::net) source: Option<IpAddr>,
    pub(in crate::net) mtu: Option<u32>,
    pub(in crate::net) table: u32,
}

impl RouteAttributes {
    pub(in crate::net) fn new(message: &RouteMessage, by_index: &BTreeMap<u32, String>) -> Self {
        let mut attributes = Self { table: u32::from(message.header.table), ..Self::default() };
        let mut destination = None;
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(address) => destination = ip_of(address),
                RouteAttribute::Gateway(address) => attributes.gateway = ip_of(address),
                RouteAttribute::PrefSource(address) => attributes.source = ip_of(address),
                RouteAttribute::Priority(metric) => attributes.metric = *metric,
                RouteAttribute::Table(table) => attributes.table = *table,
                RouteAttribute::Oif(index) => attributes.device = by_index.get(index).cloned(),
                RouteAttribute::Metrics(metrics) => {
                    attributes.mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) => Some(*mtu),
                        _ => None,
                    });
                }
                _ => {}
            }
        }
        let prefix = message.header.destination_prefix_length;
        if prefix == 0 {
            // The default route has no destination attribute.
            let is_ipv6 = message.header.address_family == AddressFamily::Inet6;
            let any = if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
            destination.get_or_insert(any);
        }
        attributes.destination = destination.and_then(|first| Cidr::new(first, prefix).ok());
        attributes
    }

    /// Returns the route in one of the forms that the agent adds, or else as text.
    fn into_route(self, message: &RouteMessage) -> Route {
        // The agent's routes depend neither on a packet's TOS nor on its source.
        let plain = message.header.tos == 0 && message.header.source_prefix_length == 0;
        let onlink = message.header.flags.contains(RouteFlags::Onlink);
        let unicast = message.header.kind == RouteType::Unicast && plain;
        // IPv6 routes have no scope, and unreachable ones have the loopback device.
        let is_on_link = message.header.scope == RouteScope::Link
            || self.destination.is_some_and(|network| network.first().is_ipv6());
        match (self.device, self.gateway, self.source) {
            (_, None, None) if message.header.kind == RouteType::Unreachable && plain => Route::Unreachable,
            (Some(device), None, source) if unicast && is_on_link => {
                Route::Direct { device, source, mtu: self.mtu }
            }
            (Some(device), Some(gateway), Some(source)) if unicast && onlink => {
                Route::Via { device, gateway, source, mtu: self.mtu }
            }
            _ => Route::Other(format!("{:?} {:?}", message.header, message.attributes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_route_has_the_destination_of_its_family() {
        for (family, destination) in [(AddressFamily::Inet, "0.0.0.0/0"), (AddressFamily::Inet6, "::/0")] {
            let mut message = RouteMessage::default();
            message.header.address_family = family;
            let attributes = RouteAttributes::new(&message, &BTreeMap::new());
            assert_eq!(attributes.destination, Some(destination.parse().unwrap()));
        }
    }
}
