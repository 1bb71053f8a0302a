//! Derives the node's IPv6 objects from its IPv4 objects, and finds what keeps a node from having IPv6.
//!
//! Each IPv4 address of the overlay has an IPv6 *twin* ([`weave_proto::ipv6`]), and so has each object that names one:
//!
//! ```text
//!   address  own and extra addresses     on the same devices, and fe80::1 on the bridge as the pods' gateway
//!   route    the range                   unreachable
//!   route    own range                   dev weave
//!   route    a peer's range              dev weave-tun, or dev weave-vx via fe80::PEER
//!   neigh    fe80::PEER -> MAC of peer   on weave-vx
//!   neigh    pod        -> MAC of pod    on weave
//! ```
//! Next hops are link-local, because the kernel refuses a global one while its route leads to another device. Packets to a
//! pod pass the bridge, so ports need no IPv6.

use std::net::IpAddr;
use std::path::Path;

use weave_proto::ipv6::{IPV6_GATEWAY, IPV6_MIN_MTU, next_hop};
use weave_proto::{Ipv6Range, Names};
use weave_reporting::notes::HOW_TO_SET;

use super::state::{DesiredState, Route, RouteKey};
use super::sysctl::Sysctls;

/// The twin of [`RouteKey::RANGE_METRIC`]. The kernel gives an IPv6 route without a metric 1024.
const RANGE_METRIC: u32 = 1023;

/// Adds the IPv6 twin of each address, neighbour and route.
pub(super) fn add_twins(state: &mut DesiredState, range: Ipv6Range) {
    let names = state.names;
    for (device, address) in state.addresses.clone() {
        if let Some(twin) = twin_address(range, address) {
            state.addresses.insert((device, twin));
        }
    }
    state.addresses.insert((names.bridge, IPV6_GATEWAY.into()));

    for ((device, address), mac) in state.neighbours.clone() {
        let is_pod = device == names.bridge;
        let neighbour = if is_pod { twin_address(range, address) } else { next_hop(address).map(IpAddr::V6) };
        if let Some(neighbour) = neighbour {
            state.neighbours.insert((device, neighbour), mac);
        }
    }

    let mut routes = Vec::new();
    for (key, route) in &state.routes {
        let Some(destination) = range.part(key.destination) else { continue };
        // The unreachable route keeps its higher metric.
        let twin_key = RouteKey { destination, metric: key.metric.max(RANGE_METRIC) };
        if let Some(twin) = twin_route(names, route, range) {
            routes.push((twin_key, twin));
        }
    }
    state.routes.extend(routes);
}

fn twin_address(range: Ipv6Range, address: IpAddr) -> Option<IpAddr> {
    range.address(address).map(IpAddr::V6)
}

fn twin_mtu(mtu: Option<u32>) -> Option<u32> {
    mtu.map(|mtu| mtu.max(IPV6_MIN_MTU))
}

/// Returns the IPv6 twin of a route. `None` for the route to a single pod, which the route for the own range
/// replaces, and if the gateway or its source address has no twin.
pub(super) fn twin_route(names: &Names, route: &Route, range: Ipv6Range) -> Option<Route> {
    Some(match route {
        Route::Direct { device, .. } if names.is_port(device) => return None,
        Route::Direct { device, source, mtu } => Route::Direct {
            device: device.clone(),
            source: source.and_then(|source| twin_address(range, source)),
            mtu: twin_mtu(*mtu),
        },
        Route::Via { device, gateway, source, mtu } => Route::Via {
            device: device.clone(),
            gateway: next_hop(*gateway)?.into(),
            source: twin_address(range, *source)?,
            mtu: twin_mtu(*mtu),
        },
        Route::Unreachable | Route::Other(_) => route.clone(),
    })
}

/// Returns why the node's kernel cannot carry IPv6 in an overlay with this MTU, and the fix.
pub fn obstacle(sysctl_root: &Path, mtu: u32) -> Option<String> {
    let sysctls = Sysctls::new(sysctl_root);
    if !sysctls.has_ipv6() {
        return Some("the kernel has no IPv6: boot it without ipv6.disable=1".to_owned());
    }
    match sysctls.is_ipv6_disabled() {
        Ok(true) => return Some("IPv6 is disabled: set net.ipv6.conf.all.disable_ipv6 to 0".to_owned()),
        Ok(false) => {}
        Err(error) => tracing::debug!(%error, "cannot read whether IPv6 is disabled"),
    }
    if mtu < IPV6_MIN_MTU {
        return Some(format!(
            "the MTU of pods is {mtu}, and IPv6 needs {IPV6_MIN_MTU}: raise --mtu {HOW_TO_SET} or the MTU between the nodes"
        ));
    }
    None
}
