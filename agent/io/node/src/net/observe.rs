//! Reads the kernel objects that the agent may have to change.
//!
//! `observe` collects them in an `ObservedState`, which `plan` compares with the desired state. The other functions list and
//! decode one kind of object each.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel adds messages and attributes")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use netlink_packet_route::link::{
    BridgeStpState, InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoVxlan, LinkAttribute,
    LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use weave_kernel::names::{Mac, ROUTE_PROTOCOL, TOS_INHERIT, VXLAN_ID, routed_devices};
use weave_kernel::netlink::route::{decode, ip_of};
use weave_kernel::{KernelError, Netlink};
use weave_nftables::{IpFamily, address_from};
use weave_proto::{Cidr, Names};

use super::messages::{self, Indices};
use super::raw;
use super::rules::RoutingRules;
use super::state::{DesiredState, Route, RouteKey, TUNNEL_DEVICES};
use super::sysctl::{self, Sysctls};
use crate::firewall;

/// Which of the agent's objects are read. The order matters: `Complete` includes `Local`, and compares as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// The objects whose number does not depend on the peers. That leaves out the routes, neighbours and forwarding
    /// entries of tunnel devices, and the elements of [`firewall::elements::Set::OF_PEERS`].
    Local,
    /// All objects.
    Complete,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObservedState {
    /// All devices of the node, by name.
    pub devices: BTreeMap<String, ObservedDevice>,
    /// Addresses of the agent's devices.
    pub addresses: Vec<ObservedAddress>,
    /// The agent's routes in the main table.
    pub routes: BTreeMap<RouteKey, Route>,
    /// The IPv4 routing rules of all programs.
    pub rules: RoutingRules,
    /// The IPv6 routing rules of all programs.
    pub ipv6_rules: RoutingRules,
    /// Neighbours on the agent's devices. Only permanent ones have a MAC address here.
    pub neighbours: BTreeMap<(&'static str, IpAddr), Option<Mac>>,
    /// Permanent neighbours on pods' ports: port, address and MAC address.
    pub port_neighbours: BTreeSet<(String, IpAddr, Mac)>,
    /// Forwarding entries of VXLAN devices: the underlay address for a MAC address.
    pub tunnels: BTreeMap<(&'static str, Mac), IpAddr>,
    /// Static forwarding entries of the bridge: port and MAC address.
    pub port_macs: BTreeSet<(String, Mac)>,
    /// Those of the desired settings that exist.
    pub sysctls: BTreeMap<String, String>,
    pub kernel_has_ipv6: bool,
    /// The agent's nftables tables.
    pub firewall: firewall::ObservedRuleset,
}

/// An existing device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedDevice {
    /// The interface index.
    pub index: u32,
    /// The kernel's name for this kind of device.
    pub kind: String,
    /// The MAC address, if the device has one.
    pub mac: Option<Mac>,
    /// The MTU.
    pub mtu: u32,
    /// The device group.
    pub group: u32,
    /// Whether it is up.
    pub up: bool,
    /// The index of the bridge, if the device is a port.
    pub master: Option<u32>,
    /// Settings that depend on the kind.
    pub shape: Shape,
    /// Whether it is a bridge port with the flags of a pod's port.
    pub has_port_flags: bool,
    /// Whether it is a bridge with multicast snooping, or a port to which multicast is flooded.
    pub has_multicast: bool,
    /// Whether it is a bridge that asks its ports for their groups.
    pub is_querier: bool,
}

/// The settings of a device of one of the kinds that the agent creates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Shape {
    /// A bridge.
    Bridge {
        /// Whether it has no spanning tree and no VLAN filtering, and is the querier exactly if it has multicast snooping.
        /// With snooping, it must also have room for the groups of all ports.
        plain: bool,
        /// Whether it filters VLANs.
        filters_vlans: bool,
    },
    /// A VXLAN device.
    Vxlan {
        /// The UDP port.
        port: u16,
        /// Another difference from the agent's devices that cannot be changed on an existing device.
        difference: Option<String>,
        /// Whether the outer header gets the DSCP of the inner packet.
        inherits_tos: bool,
    },
    /// A TUN device.
    Tun,
    /// Another kind.
    #[default]
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObservedAddress {
    pub device: &'static str,
    pub address: IpAddr,
    pub prefix: u8,
    /// Whether the kernel adds no route for the prefix (`noprefixroute`).
    pub no_prefix_route: bool,
}

impl ObservedAddress {
    /// Returns whether it has the prefix length and the flag of the agent's addresses.
    pub(crate) fn has_our_form(&self) -> bool {
        self.prefix == Cidr::host(self.address).prefix() && self.no_prefix_route
    }
}

impl ObservedState {
    /// Returns whether this kernel can have a setting.
    pub(super) fn can_have(&self, key: &str) -> bool {
        self.kernel_has_ipv6 || !key.starts_with("net/ipv6/")
    }

    /// Returns whether the bridge has no room for another port.
    pub(super) fn is_bridge_full(&self, names: &Names) -> bool {
        let Some(bridge) = self.devices.get(names.bridge) else { return false };
        self.devices.values().filter(|device| device.master == Some(bridge.index)).count()
            >= weave_kernel::names::MAX_PORTS
    }

    /// Adds the desired routes, neighbours and forwarding entries of tunnel devices, as if they had been read.
    fn assume_peers(&mut self, desired: &DesiredState) {
        for (&key, route) in &desired.routes {
            if route.device().is_some_and(|device| TUNNEL_DEVICES.contains(&device)) {
                self.routes.entry(key).or_insert_with(|| route.clone());
            }
        }
        let neighbours = desired.neighbours.iter().filter(|((device, _), _)| TUNNEL_DEVICES.contains(device));
        self.neighbours.extend(neighbours.map(|(&key, &mac)| (key, Some(mac))));
        self.tunnels.clone_from(&desired.tunnels);
    }

    /// Adds a neighbour if its device is one of the agent's.
    fn add_neighbour(&mut self, names: &Names, device: &str, neighbour: &Neighbour) {
        let &Neighbour { address, mac, .. } = neighbour;
        if let Some(name) = routed_devices(names).into_iter().find(|&name| name == device) {
            self.neighbours.insert((name, address), mac);
        } else if names.is_port(device) {
            self.port_neighbours.extend(mac.map(|mac| (device.to_owned(), address, mac)));
        }
    }

    pub(super) fn indices(&self) -> Indices {
        self.devices.iter().map(|(name, device)| (name.clone(), device.index)).collect()
    }
}

/// Reads everything that the desired state is compared with, except the firewall. Objects outside the scope count
/// as desired.
pub(super) fn observe(
    netlink: &Netlink,
    sysctls: &Sysctls,
    desired: &DesiredState,
    scope: Scope,
) -> Result<ObservedState, KernelError> {
    let kernel_has_ipv6 = sysctls.has_ipv6();
    let mut observed =
        ObservedState { devices: devices(netlink)?, kernel_has_ipv6, ..ObservedState::default() };
    let by_index = names_by_index(&observed.devices);

    // If pods have no IPv6, it is disabled on the agent's devices, so these have no IPv6 addresses or neighbours. IPv6 routes
    // and rules can be left from an earlier run, and are read below.
    let families = IpFamily::enabled(kernel_has_ipv6 && desired.ipv6.is_some());
    for name in routed_devices(desired.names) {
        let Some(device) = observed.devices.get(name) else { continue };
        for &family in families {
            observed.addresses.extend(addresses(netlink, name, device.index, family)?);
        }
        if name == desired.names.bridge {
            observed.port_macs = port_macs(netlink, device.index, &by_index)?;
        } else if scope == Scope::Complete && matches!(device.shape, Shape::Vxlan { .. }) {
            let entries = tunnels(netlink, device.index)?;
            observed.tunnels.extend(entries.into_iter().map(|(mac, underlay)| ((name, mac), underlay)));
        }
    }

    // A local pass skips the routes and neighbours of the tunnel devices, because each peer has some.
    let skipped: Vec<u32> = match scope {
        Scope::Local => {
            TUNNEL_DEVICES.iter().filter_map(|&name| Some(observed.devices.get(name)?.index)).collect()
        }
        Scope::Complete => Vec::new(),
    };
    for &family in families {
        for neighbour in neighbours(netlink, &skipped, family)? {
            if let Some(device) = by_index.get(&neighbour.index) {
                observed.add_neighbour(desired.names, device, &neighbour);
            }
        }
    }
    for &family in IpFamily::enabled(observed.kernel_has_ipv6) {
        observed.routes.extend(own_routes(netlink, &by_index, &skipped, family)?);
    }
    if scope == Scope::Local {
        observed.assume_peers(desired);
    }

    observed.rules = RoutingRules::observe(netlink, IpFamily::V4)?;
    if observed.kernel_has_ipv6 {
        observed.ipv6_rules = RoutingRules::observe(netlink, IpFamily::V6)?;
    }

    for key in desired.sysctls.keys().map(String::as_str).chain([sysctl::ALL_REVERSE_PATH]) {
        let value =
            sysctls.read(key).map_err(|error| KernelError::Observe { what: "kernel settings", error })?;
        if let Some(value) = value {
            observed.sysctls.insert(key.to_owned(), value);
        }
    }

    // A pod may have been deleted while these lists were read. Later lists then lack its routes and neighbours. Leave
    // out its device, too, or these would look like changes by another program.
    let remaining = devices(netlink)?;
    observed.devices.retain(|name, old| remaining.get(name).is_some_and(|new| new.index == old.index));
    Ok(observed)
}

/// Lists all devices by name.
pub fn devices(netlink: &Netlink) -> Result<BTreeMap<String, ObservedDevice>, KernelError> {
    let devices = netlink.list_with("devices", messages::list_devices(), |kind, payload| {
        let RouteNetlinkMessage::NewLink(message) = decode(kind, payload)? else { return None };
        parse_device(&message)
    })?;
    Ok(devices.into_iter().collect())
}

pub(super) fn names_by_index(devices: &BTreeMap<String, ObservedDevice>) -> BTreeMap<u32, String> {
    devices.iter().map(|(name, device)| (device.index, name.clone())).collect()
}

/// Returns the device with this name. `None` if there is none.
pub(crate) fn device_by_name(netlink: &Netlink, name: &str) -> Result<Option<ObservedDevice>, KernelError> {
    Ok(netlink.device(name)?.as_ref().and_then(parse_device).map(|(_, device)| device))
}

fn parse_device(message: &LinkMessage) -> Option<(String, ObservedDevice)> {
    let mut name = None;
    let mut device = ObservedDevice {
        index: message.header.index,
        up: message.header.flags.contains(LinkFlags::Up),
        ..ObservedDevice::default()
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(text) => name = Some(text.clone()),
            LinkAttribute::Address(bytes) => device.mac = mac(bytes),
            LinkAttribute::Mtu(mtu) => device.mtu = *mtu,
            LinkAttribute::Group(group) => device.group = *group,
            LinkAttribute::Controller(index) => device.master = Some(*index),
            LinkAttribute::LinkInfo(list) => {
                for info in list {
                    add_device_info(&mut device, info);
                }
            }
            _ => {}
        }
    }
    Some((name?, device))
}

fn add_device_info(device: &mut ObservedDevice, info: &LinkInfo) {
    match info {
        LinkInfo::Kind(kind) => {
            device.kind = kind_name(kind);
            if device.kind == "tun" {
                device.shape = Shape::Tun;
            }
        }
        LinkInfo::Data(InfoData::Bridge(list)) => {
            let filters_vlans = list.contains(&InfoBridge::VlanFiltering(true));
            device.has_multicast = list.contains(&InfoBridge::MulticastSnooping(true));
            device.is_querier = list.contains(&InfoBridge::MulticastQuerier(true));
            device.shape = Shape::Bridge { plain: is_plain(list, device.has_multicast), filters_vlans };
        }
        LinkInfo::Data(InfoData::Vxlan(list)) => device.shape = vxlan_shape(list),
        LinkInfo::PortData(InfoPortData::BridgePort(list)) => {
            device.has_multicast = list.contains(&InfoBridgePort::MulticastFlood(true));
            device.has_port_flags = has_port_flags(list, device.has_multicast);
        }
        _ => {}
    }
}

fn kind_name(kind: &InfoKind) -> String {
    match kind {
        InfoKind::Other(text) => text.clone(),
        _ => format!("{kind:?}").to_lowercase(),
    }
}

fn is_plain(list: &[InfoBridge], has_multicast: bool) -> bool {
    list.iter().all(|info| match info {
        InfoBridge::StpState(state) => *state == BridgeStpState::Disabled,
        InfoBridge::VlanFiltering(on) => !on,
        InfoBridge::MulticastQuerier(on) => *on == has_multicast,
        InfoBridge::MulticastHashMax(max) => !has_multicast || *max >= messages::MAX_BRIDGE_GROUPS,
        _ => true,
    })
}

/// Compares a VXLAN device with those of the agent. The kernel does not show whether the device uses IPv6. The agent
/// relies on the device's name for that.
fn vxlan_shape(list: &[InfoVxlan]) -> Shape {
    let mut id = 0;
    let mut port = 0;
    for info in list {
        match info {
            InfoVxlan::Id(found) => id = *found,
            InfoVxlan::Port(found) => port = *found,
            _ => {}
        }
    }
    let mut difference = list.iter().find_map(unwanted_vxlan_setting).map(str::to_owned);
    if id != VXLAN_ID {
        difference = Some(format!("its network identifier is {id}"));
    }
    Shape::Vxlan { port, difference, inherits_tos: list.contains(&InfoVxlan::Tos(TOS_INHERIT)) }
}

/// Describes a setting that the agent's VXLAN devices do not have.
fn unwanted_vxlan_setting(info: &InfoVxlan) -> Option<&'static str> {
    match info {
        InfoVxlan::Learning(true) => Some("it learns from packets"),
        InfoVxlan::UDPCsum(false) => Some("it sends no UDP checksums"),
        InfoVxlan::CollectMetadata(true) => Some("it has the option external"),
        InfoVxlan::Proxy(true) => Some("it replies to ARP"),
        InfoVxlan::Group(_) | InfoVxlan::Group6(_) => Some("it has a default destination"),
        InfoVxlan::Link(index) if *index != 0 => Some("it is bound to a device"),
        InfoVxlan::Local(address) if !address.is_unspecified() => Some("it has a local address"),
        InfoVxlan::Local6(address) if !address.is_unspecified() => Some("it has a local address"),
        _ => None,
    }
}

/// Returns whether a port has the flags that [`messages`] gives the port of a pod.
fn has_port_flags(list: &[InfoBridgePort], has_multicast: bool) -> bool {
    let are_right = list.iter().all(|info| match info {
        InfoBridgePort::Learning(on) | InfoBridgePort::UnicastFlood(on) | InfoBridgePort::Isolated(on) => !on,
        InfoBridgePort::BroadcastFlood(on) => *on == has_multicast,
        _ => true,
    });
    list.contains(&InfoBridgePort::HairpinMode(true)) && are_right
}

/// Lists the addresses of the device with this name and index.
fn addresses(
    netlink: &Netlink,
    device: &'static str,
    index: u32,
    family: IpFamily,
) -> Result<Vec<ObservedAddress>, KernelError> {
    netlink.list_with("addresses", messages::list_addresses(index, family), |kind, payload| {
        let RouteNetlinkMessage::NewAddress(message) = decode(kind, payload)? else { return None };
        // Kernels without strict checks of requests list the addresses of all devices.
        if message.header.index == index { parse_address(device, &message) } else { None }
    })
}

fn parse_address(device: &'static str, message: &AddressMessage) -> Option<ObservedAddress> {
    let mut no_prefix_route = false;
    let mut local = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(address) => local = Some(*address),
            AddressAttribute::Address(address @ IpAddr::V6(_)) => local = local.or(Some(*address)),
            AddressAttribute::Flags(flags) => no_prefix_route = flags.contains(AddressFlags::Noprefixroute),
            _ => {}
        }
    }
    Some(ObservedAddress { device, address: local?, prefix: message.header.prefix_len, no_prefix_route })
}

/// Lists the agent's routes, except those of the devices with the `skipped` indices.
pub(super) fn own_routes(
    netlink: &Netlink,
    by_index: &BTreeMap<u32, String>,
    skipped: &[u32],
    family: IpFamily,
) -> Result<Vec<(RouteKey, Route)>, KernelError> {
    netlink.list_with("routes", messages::list_own_routes(family), |kind, payload| {
        if raw::route_device(payload).is_some_and(|index| skipped.contains(&index)) {
            return None;
        }
        let RouteNetlinkMessage::NewRoute(message) = decode(kind, payload)? else { return None };
        parse_own_route(&message, by_index)
    })
}

struct Neighbour {
    /// The index of its device.
    index: u32,
    address: IpAddr,
    /// `None` unless the neighbour is permanent.
    mac: Option<Mac>,
}

/// Lists the neighbours, except those of the devices with the `skipped` indices.
fn neighbours(netlink: &Netlink, skipped: &[u32], family: IpFamily) -> Result<Vec<Neighbour>, KernelError> {
    netlink.list_with("neighbours", messages::list_neighbours(family), |kind, payload| {
        let index = raw::device_index(payload).filter(|index| !skipped.contains(index))?;
        let RouteNetlinkMessage::NewNeighbour(message) = decode(kind, payload)? else { return None };
        let (address, mac) = neighbour_addresses(&message);
        let mac = if message.header.state == NeighbourState::Permanent { mac } else { None };
        Some(Neighbour { index, address: address?, mac })
    })
}

fn neighbour_addresses(message: &NeighbourMessage) -> (Option<IpAddr>, Option<Mac>) {
    let mut address = None;
    let mut found = None;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(destination) => address = neighbour_address(destination),
            NeighbourAttribute::LinkLayerAddress(bytes) => found = mac(bytes),
            _ => {}
        }
    }
    (address, found)
}

/// Returns a neighbour's IP address. In forwarding entries it is a plain array of bytes.
fn neighbour_address(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        NeighbourAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        NeighbourAddress::Other(bytes) => address_from(bytes),
        _ => None,
    }
}

/// Lists the forwarding entries of the VXLAN device with this index.
pub(crate) fn tunnels(netlink: &Netlink, index: u32) -> Result<Vec<(Mac, IpAddr)>, KernelError> {
    netlink.list_with("tunnel forwarding entries", messages::list_tunnels(index), |kind, payload| {
        let RouteNetlinkMessage::NewNeighbour(message) = decode(kind, payload)? else { return None };
        let (address, mac) = neighbour_addresses(&message);
        if message.header.ifindex == index { Some((mac?, address?)) } else { None }
    })
}

/// Lists the static forwarding entries of the bridge with this index.
fn port_macs(
    netlink: &Netlink,
    bridge: u32,
    by_index: &BTreeMap<u32, String>,
) -> Result<BTreeSet<(String, Mac)>, KernelError> {
    let replies = netlink.list_objects("bridge forwarding entries", messages::list_bridge_entries(bridge))?;
    let mut macs = BTreeSet::new();
    for reply in replies {
        if let RouteNetlinkMessage::NewNeighbour(message) = reply
            && message.header.state == NeighbourState::Noarp
            && message.attributes.contains(&NeighbourAttribute::Controller(bridge))
            && let Some(port) = by_index.get(&message.header.ifindex)
            && let (_, Some(mac)) = neighbour_addresses(&message)
        {
            macs.insert((port.clone(), mac));
        }
    }
    Ok(macs)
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
pub(super) struct RouteAttributes {
    pub(super) destination: Option<Cidr>,
    pub(super) metric: u32,
    pub(super) device: Option<String>,
    pub(super) gateway: Option<IpAddr>,
    pub(super) source: Option<IpAddr>,
    pub(super) mtu: Option<u32>,
    pub(super) table: u32,
}

impl RouteAttributes {
    pub(super) fn new(message: &RouteMessage, by_index: &BTreeMap<u32, String>) -> Self {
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
            || self.destination.is_some_and(|it| it.first().is_ipv6());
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

fn mac(bytes: &[u8]) -> Option<Mac> {
    bytes.try_into().ok().map(Mac)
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
