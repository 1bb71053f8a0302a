//! The node's routes: to each local pod, and through a tunnel to the ranges of each peer. [`super::desired`] draws them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_kernel::names::{TUN, UNREACHABLE_METRIC, VXLAN, VXLAN6};
use weave_proto::ports::DNS_ADDRESS;

use super::gates;
use super::state::{Route, RouteKey};
use super::validate::MIN_MTU;
use crate::spec::{NodeSpec, PeerSpec};

pub(super) fn routes(spec: &NodeSpec) -> BTreeMap<RouteKey, Route> {
    let mut routes = BTreeMap::new();
    if let Some(source) = spec.address {
        for peer in &spec.peers {
            let route = route_to_peer(spec, peer, source);
            for &destination in peer.ranges.iter() {
                routes.insert(RouteKey::range(destination), route.clone());
            }
        }

        let to_bridge = Route::on_device(spec.options.names.bridge, Some(source));
        for &destination in &spec.own_ranges {
            routes.insert(RouteKey::range(destination), to_bridge.clone());
        }
        if spec.options.serves_dns {
            // With this route, the node's own queries have a source address that the DNS server accepts.
            routes.insert(RouteKey::host(DNS_ADDRESS.into()), to_bridge);
        }
    }

    routes.insert(gates::SWITCH, Route::on_device(spec.options.names.bridge, None));
    for pod in &spec.pods {
        routes.insert(RouteKey::host(pod.address), Route::on_device(&pod.host_interface, spec.address));
    }

    routes.insert(RouteKey { destination: spec.mesh_range, metric: UNREACHABLE_METRIC }, Route::Unreachable);
    for &destination in &spec.options.unreachable_ipv6 {
        routes.insert(RouteKey { destination, metric: UNREACHABLE_METRIC }, Route::Unreachable);
    }
    routes
}

/// Returns the route for a peer's ranges. `source` is this node's address.
pub(super) fn route_to_peer(spec: &NodeSpec, peer: &PeerSpec, source: IpAddr) -> Route {
    // A route needs an MTU only if its path is narrower than the devices.
    let mtu = peer.mtu.filter(|&mtu| mtu < spec.mtu).map(|mtu| mtu.max(MIN_MTU));
    match peer.underlay {
        Some(underlay) if !peer.uses_tun => {
            let device = vxlan_device(underlay).to_owned();
            Route::Via { device, gateway: peer.overlay, source, mtu }
        }
        // `check_peer` has ensured that a peer without an underlay address uses the TUN device.
        _ => Route::Direct { device: TUN.to_owned(), source: Some(source), mtu },
    }
}

pub(super) const fn vxlan_device(underlay: IpAddr) -> &'static str {
    if underlay.is_ipv4() { VXLAN } else { VXLAN6 }
}
