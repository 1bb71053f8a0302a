//! Derives a pod's MTU, gateway and routes from the network configuration and the node's bridge. The
//! parameter `delegated` is the address from another IPAM plugin, if the configuration names one.
//!
//! A pod's interface has its address as a /32 or /128. One route leads to the gateway, which is the node's
//! address on the bridge. The route to the pod CIDR and the default route lead through it. The configuration
//! can name other routes instead of the default one. The pod CIDR always has its own route, because a network
//! that is added later, as with Multus, can bring a default route that takes precedence.
//!
//! A pod's IPv6 address gets its routes in the same way. Its gateway is [`IPV6_GATEWAY`].

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weave_proto::Cidr;
use weave_proto::ipv6::{IPV6_GATEWAY, IPV6_MIN_MTU};
use weave_proto::local::cni::{Address, CniError, DelegatedAddress, ErrorCode, Route, Settings};
use weave_reporting::notes::HOW_TO_SET;

use super::BridgeInfo;

/// The smallest MTU for IPv4 (RFC 791).
const IPV4_MIN_MTU: u32 = 68;

/// Checks that the configuration does not contradict the node. An error has both values and the remedy.
pub(super) fn check_settings(settings: &Settings, bridge: &BridgeInfo) -> Result<(), CniError> {
    if let Some(name) = settings.bridge.as_ref().filter(|&name| *name != bridge.name) {
        let msg =
            format!("bridge: the configuration wants {name:?}, the agent's bridge is {:?}", bridge.name);
        return refuse(msg, "leave it out");
    }
    if settings.hairpin == Some(false) {
        let msg = "hairpinMode: the configuration wants false, and hairpin mode is always on".to_owned();
        return refuse(msg, "leave it out: the firewall rules of each port prevent loops");
    }
    if let Some(subnet) = settings.subnet.filter(|&subnet| subnet != bridge.range) {
        let msg = format!("ipam.subnet: the configuration wants {subnet}, the network's is {}", bridge.range);
        return refuse(msg, "leave it out: only a new mesh can have another range");
    }
    if let Some(wanted) = settings.ipv6_address {
        let Some(range) = bridge.ipv6 else {
            let msg = format!("cannot use the requested address {wanted}: pods of this node have no IPv6");
            return refuse(msg, &format!("request an IPv4 address, or set --ipv6-prefix {HOW_TO_SET}"));
        };
        if !range.cidr().contains(wanted) {
            let msg = format!("cannot use the requested address {wanted}: the IPv6 range of pods is {range}");
            return refuse(msg, "request an address of this range, or only an IPv4 address");
        }
    }
    let min_mtu = if bridge.range.first().is_ipv4() { IPV4_MIN_MTU } else { IPV6_MIN_MTU };
    if let Some(mtu) = settings.mtu.filter(|&mtu| mtu < min_mtu) {
        return refuse(format!("mtu: {mtu} is below the minimum of {min_mtu}"), "leave it out");
    }
    Ok(())
}

fn refuse(msg: String, remedy: &str) -> Result<(), CniError> {
    Err(CniError::new(ErrorCode::InvalidConfig, msg).with_details(remedy))
}

/// Refuses a result without the requested IPv6 address.
pub(super) fn check_result(settings: &Settings, addresses: &[Address]) -> Result<(), CniError> {
    let Some(wanted) = settings.ipv6_address else { return Ok(()) };
    if addresses.iter().any(|assigned| assigned.address == wanted) {
        return Ok(());
    }
    let msg = format!("cannot use the requested address {wanted}: the container can have no IPv6");
    refuse(msg, &format!("enable IPv6 in its network namespace, with an MTU of at least {IPV6_MIN_MTU}"))
}

/// Returns the MTU of a pod's veth pair: that of the network, or a smaller one from the configuration.
pub(super) fn mtu(settings: &Settings, bridge: &BridgeInfo) -> u32 {
    settings.mtu.map_or(bridge.mtu, |wanted| wanted.min(bridge.mtu))
}

/// Returns a pod's gateway: that of the other IPAM plugin, if it names one, or the node's own address.
pub(super) fn gateway(delegated: Option<&DelegatedAddress>, bridge: &BridgeInfo) -> Option<IpAddr> {
    delegated.and_then(|delegated| delegated.gateway).or(bridge.address)
}

/// Returns the routes of a pod through `gateway`.
///
/// # Errors
/// Returns an error if the configuration names another gateway. Pods can only use their node as the gateway.
pub(super) fn routes(
    settings: &Settings,
    delegated: Option<&DelegatedAddress>,
    gateway: IpAddr,
    bridge: &BridgeInfo,
) -> Result<Vec<Route>, CniError> {
    routes_via(gateway, settings, subnet(delegated, bridge), bridge.address)
}

/// Returns the routes in the family of `gateway`. The configuration may also name the gateway by
/// `node_address`.
fn routes_via(
    gateway: IpAddr,
    settings: &Settings,
    subnet: Option<Cidr>,
    node_address: Option<IpAddr>,
) -> Result<Vec<Route>, CniError> {
    let default = [Route { dst: default_destination(gateway), gw: None }];
    let wanted = settings.routes.as_deref().unwrap_or(&default);

    let mut routes = Vec::new();
    if let Some(dst) = subnet {
        routes.push(Route { dst, gw: Some(gateway) });
    }
    for route in wanted.iter().filter(|route| route.dst.first().is_ipv4() == gateway.is_ipv4()) {
        if let Some(other) = route.gw
            && other != gateway
            && Some(other) != node_address
        {
            let msg = format!(
                "the route to {} has the gateway {other}, but a pod's gateway is {gateway}",
                route.dst
            );
            return Err(CniError::new(ErrorCode::InvalidConfig, msg)
                .with_details("pods are routed through their node: leave the gateway out"));
        }
        // The gateway itself is reached directly, and the kernel refuses a duplicate route.
        if route.dst != Cidr::host(gateway) && routes.iter().all(|earlier| earlier.dst != route.dst) {
            routes.push(Route { dst: route.dst, gw: Some(gateway) });
        }
    }
    Ok(routes)
}

/// Returns the IPv6 routes of a pod. `None` if it gets no IPv6 address: the node has none, another IPAM
/// plugin has chosen the pod's address, or the configuration's MTU is too small.
pub(super) fn ipv6_routes(
    settings: &Settings,
    delegated: Option<&DelegatedAddress>,
    bridge: &BridgeInfo,
) -> Result<Option<Vec<Route>>, CniError> {
    let Some(range) = bridge.ipv6 else { return Ok(None) };
    if delegated.is_some() || mtu(settings, bridge) < IPV6_MIN_MTU {
        return Ok(None);
    }
    let node_address = bridge.address.and_then(|address| range.address(address)).map(IpAddr::V6);
    routes_via(IPV6_GATEWAY.into(), settings, Some(range.cidr()).filter(has_other_addresses), node_address)
        .map(Some)
}

/// Returns the range of the pod's network: that of the mesh, or that of the other IPAM plugin. `None` if it
/// has only the pod's own address, which needs no route.
pub(super) fn subnet(delegated: Option<&DelegatedAddress>, bridge: &BridgeInfo) -> Option<Cidr> {
    let subnet = delegated
        .map_or(Some(bridge.range), |delegated| Cidr::containing(delegated.address, delegated.prefix));
    subnet.filter(has_other_addresses)
}

fn has_other_addresses(subnet: &Cidr) -> bool {
    subnet.len() > 1
}

/// Returns the broadcast address of a pod's interface. The allocator gives the range's last address to no
/// pod.
pub(super) fn broadcast(delegated: Option<&DelegatedAddress>, bridge: &BridgeInfo) -> Option<Ipv4Addr> {
    let IpAddr::V4(last) = bridge.range.last() else { return None };
    if bridge.has_multicast && delegated.is_none() { Some(last) } else { None }
}

/// Returns the routes for the main table of a pod that already has other networks with the routes `others`.
/// As with the reference plugins, the first network with a route to a destination keeps it. So another
/// network usually has the default route. This network's own range then needs a route too, unless another
/// interface leads to the same gateway.
pub(super) fn additional_routes(
    routes: &[Route],
    subnet: Option<Cidr>,
    gateway: IpAddr,
    others: &[Route],
) -> Vec<Route> {
    let has_same_gateway = others.contains(&Route { dst: Cidr::host(gateway), gw: None });
    let to_subnet = subnet.map(|dst| Route { dst, gw: Some(gateway) });
    let mut additional: Vec<Route> = Vec::new();
    for route in to_subnet.iter().chain(routes) {
        let exists = others.iter().chain(&additional).any(|other| other.dst == route.dst);
        let is_reached_already = has_same_gateway && to_subnet.as_ref() == Some(route);
        if !exists && !is_reached_already {
            additional.push(route.clone());
        }
    }
    additional
}

/// Returns the destination of a default route in the family of `gateway`.
pub(super) fn default_destination(gateway: IpAddr) -> Cidr {
    let any = match gateway {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    #[expect(clippy::expect_used, reason = "0.0.0.0/0 and ::/0 are valid")]
    Cidr::new(any, 0).expect("0.0.0.0/0 and ::/0 are valid")
}

/// The configuration of a pod's interface.
#[derive(Debug)]
pub(super) struct PodPlan {
    pub(super) interface: String,
    pub(super) address: IpAddr,
    pub(super) gateway: IpAddr,
    pub(super) gateway_mac: [u8; 6],
    /// The network's range. The pod must reach it through this interface.
    pub(super) subnet: Option<Cidr>,
    /// The range's broadcast address, if the node carries broadcasts.
    pub(super) broadcast: Option<Ipv4Addr>,
    /// Routes through the gateway.
    pub(super) routes: Vec<Route>,
    /// Whether the container can lose an earlier interface of weave while it runs, and then needs this one's routes.
    pub(super) has_standby_routes: bool,
    pub(super) mtu: u32,
}

#[cfg(test)]
mod tests;
