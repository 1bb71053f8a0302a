//! Lists the agent's routes, and decodes the attributes of any route.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteProtocol, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use weave_kernel::names::ROUTE_PROTOCOL;
use weave_kernel::netlink::route::ip_of;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::IpFamily;
use weave_proto::{Cidr, Names};

use crate::net::state::{Route, RouteKey};
use crate::net::{gates, listings, raw};

/// Lists the agent's routes, except those of the devices with the `skipped` indices. `gated` has the names of the bridge
/// and its ports if their routes must have a gate.
pub(in crate::net) fn own_routes(
    netlink: &Netlink,
    by_index: &BTreeMap<u32, String>,
    skipped: &[u32],
    family: IpFamily,
    gated: Option<&Names>,
) -> Result<Vec<(RouteKey, Route)>, KernelError> {
    netlink.list_with("routes", listings::list_own_routes(family), |kind, payload| {
        if raw::route_device(payload).is_some_and(|index| skipped.contains(&index)) {
            return None;
        }
        let RouteNetlinkMessage::NewRoute(message) = listings::decode_or_log(kind, payload)? else {
            return None;
        };
        parse_own_route(&message, by_index, gated)
    })
}

/// Reads a route. `None` unless it is one of the agent's.
fn parse_own_route(
    message: &RouteMessage,
    by_index: &BTreeMap<u32, String>,
    gated: Option<&Names>,
) -> Option<(RouteKey, Route)> {
    let is_own = message.header.protocol == RouteProtocol::Other(ROUTE_PROTOCOL)
        && message.header.table == RouteHeader::RT_TABLE_MAIN;
    if !is_own {
        return None;
    }
    let attributes = RouteAttributes::new(message, by_index);
    let key = RouteKey { destination: attributes.destination?, metric: attributes.metric };
    let route = attributes.into_route(message);
    let needs_gate = gated.is_some_and(|names| gates::belongs_on(names, key, &route));
    let program = message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Encap(program) => Some(program),
        _ => None,
    });
    let is_right = if needs_gate { program.is_some_and(|it| gates::is_gate(it)) } else { program.is_none() };
    Some((key, if is_right { route } else { Route::Other(format!("{route} with another gate or none")) }))
}

/// The attributes of a route of any program. Each is `None` if the route lacks it, or it has an unknown form.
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
    /// `by_index` has the names of the node's devices.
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
                RouteAttribute::Metrics(metrics) => attributes.mtu = mtu_of(metrics),
                _ => {}
            }
        }
        attributes.destination = destination_network(&message.header, destination);
        attributes
    }

    /// Returns the route in one of the forms that the agent adds, or else as text.
    fn into_route(self, message: &RouteMessage) -> Route {
        let header = &message.header;
        // The agent's routes depend neither on a packet's TOS nor on its source.
        let is_unconditional = header.tos == 0 && header.source_prefix_length == 0;
        let is_unreachable = is_unconditional && header.kind == RouteType::Unreachable;
        let is_unicast = is_unconditional && header.kind == RouteType::Unicast;
        let has_onlink_gateway = header.flags.contains(RouteFlags::Onlink);
        // Unreachable IPv6 routes have the loopback device.
        match (self.device, self.gateway, self.source) {
            (_, None, None) if is_unreachable => Route::Unreachable,
            (Some(device), None, source) if is_unicast => Route::Direct { device, source, mtu: self.mtu },
            (Some(device), Some(gateway), Some(source)) if is_unicast && has_onlink_gateway => {
                Route::Via { device, gateway, source, mtu: self.mtu }
            }
            _ => Route::Other(format!("{:?} {:?}", message.header, message.attributes)),
        }
    }
}

fn mtu_of(metrics: &[RouteMetric]) -> Option<u32> {
    metrics.iter().find_map(|metric| match metric {
        RouteMetric::Mtu(mtu) => Some(*mtu),
        _ => None,
    })
}

/// Returns the destination of a route. `first` is the address in its attribute, which a default route lacks.
fn destination_network(header: &RouteHeader, first: Option<IpAddr>) -> Option<Cidr> {
    let prefix = header.destination_prefix_length;
    let first = match first {
        Some(first) => first,
        None if prefix > 0 => return None,
        None if header.address_family == AddressFamily::Inet6 => Ipv6Addr::UNSPECIFIED.into(),
        None => Ipv4Addr::UNSPECIFIED.into(),
    };
    Cidr::new(first, prefix).ok()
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
