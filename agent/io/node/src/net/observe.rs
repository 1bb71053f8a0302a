//! Reads the kernel objects that the agent may have to change.
//!
//! `observe` collects them in an `ObservedState`, which `plan` compares with the desired state. The other functions list and
//! decode one kind of object each.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel adds messages and attributes")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use netlink_packet_route::link::{
    BridgeStpState, InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoVxlan, LinkAttribute,
    LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteProtocol,
    RouteScope, RouteType,
};
use weave_kernel::names::{Mac, ROUTE_PROTOCOL, TOS_INHERIT, VXLAN_ID, routed_devices};
use weave_kernel::netlink::route::decode;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::IpFamily;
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

/// The observed kernel state.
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
    /// Whether the kernel has IPv6.
    pub ipv6: bool,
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

/// An address on a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedAddress {
    /// The device.
    pub device: &'static str,
    /// The address.
    pub address: IpAddr,
    /// The prefix length.
    pub prefix: u8,
    /// Whether the kernel adds no route for the prefix (`noprefixroute`).
    pub no_prefix_route: bool,
}

impl ObservedAddress {
    /// Returns whether it has the prefix length and the flag of the agent's addresses.
    pub fn has_our_form(&self) -> bool {
        self.prefix == Cidr::host(self.address).prefix() && self.no_prefix_route
    }
}

impl ObservedState {
    /// Returns whether this kernel can have a setting.
    pub(super) fn can_have(&self, key: &str) -> bool {
        self.ipv6 || !key.starts_with("net/ipv6/")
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

    /// Returns the interface indices by name.
    pub(super) fn indices(&self) -> Indices {
        self.devices.iter().map(|(name, device)| (name.clone(), device.index)).collect()
    }
}

/// Reads everything that the desired state is compared with, except the firewall. Objects outside the scope count
/// as desired.
pub(super) fn observe(
    route: &Netlink,
    sysctls: &Sysctls,
    desired: &DesiredState,
    scope: Scope,
) -> Result<ObservedState, KernelError> {
    let mut observed =
        ObservedState { devices: devices(route)?, ipv6: sysctls.has_ipv6(), ..ObservedState::default() };
    let by_index = names_by_index(&observed.devices);
    // If pods have no IPv6, it is disabled on the agent's devices, so these have no IPv6 addresses or neighbours. IPv6 routes
    // and rules can be left from an earlier run, and are read below.
    let families = IpFamily::enabled(observed.ipv6 && desired.ipv6.is_some());
    for name in routed_devices(desired.names) {
        let Some(device) = observed.devices.get(name) else { continue };
        for &family in families {
            for reply in route.list_objects("addresses", messages::list_addresses(device.index, family))? {
                if let RouteNetlinkMessage::NewAddress(message) = reply {
                    observed.addresses.extend(address(name, device.index, &message));
                }
            }
        }
        if name == desired.names.bridge {
            observed.port_macs = port_macs(route, device.index, &by_index)?;
        } else if scope == Scope::Complete && matches!(device.shape, Shape::Vxlan { .. }) {
            observed
                .tunnels
                .extend(tunnels(route, device.index)?.into_iter().map(|(mac, to)| ((name, mac), to)));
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
        for neighbour in neighbours(route, &skipped, family)? {
            add_neighbour(desired.names, neighbour, &by_index, &mut observed);
        }
    }
    for &family in IpFamily::enabled(observed.ipv6) {
        observed.routes.extend(routes(route, &by_index, &skipped, family)?);
    }
    if scope == Scope::Local {
        observed.assume_peers(desired);
    }
    observed.rules = RoutingRules::observe(route, IpFamily::V4)?;
    if observed.ipv6 {
        observed.ipv6_rules = RoutingRules::observe(route, IpFamily::V6)?;
    }
    for key in desired.sysctls.keys().map(String::as_str).chain([sysctl::ALL_REVERSE_PATH]) {
        let value =
            sysctls.read(key).map_err(|error| KernelError::Observe { what: "kernel settings", error })?;
        observed.sysctls.extend(value.map(|value| (key.to_owned(), value)));
    }
    // A pod may have been deleted while these lists were read. Later lists then lack its routes and neighbours. Leave
    // out its device, too, or these would look like changes by another program.
    let devices = devices(route)?;
    observed
        .devices
        .retain(|name, device| devices.get(name).is_some_and(|current| current.index == device.index));
    Ok(observed)
}

/// Lists all devices by name.
pub fn devices(route: &Netlink) -> Result<BTreeMap<String, ObservedDevice>, KernelError> {
    let devices = route.list_with("devices", messages::list_devices(), |kind, payload| {
        match decode(kind, payload)? {
            RouteNetlinkMessage::NewLink(message) => device(&message),
            _ => None,
        }
    })?;
    Ok(devices.into_iter().collect())
}

/// Returns the names of the devices by their index.
pub(super) fn names_by_index(devices: &BTreeMap<String, ObservedDevice>) -> BTreeMap<u32, String> {
    devices.iter().map(|(name, device)| (device.index, name.clone())).collect()
}

/// Returns the device with this name. `None` if there is none.
pub(crate) fn device_by_name(route: &Netlink, name: &str) -> Result<Option<ObservedDevice>, KernelError> {
    Ok(route.device(name)?.as_ref().and_then(device).map(|(_, device)| device))
}

/// Returns a device's name and attributes.
fn device(message: &LinkMessage) -> Option<(String, ObservedDevice)> {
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
            LinkAttribute::LinkInfo(info) => info.iter().for_each(|info| device_info(&mut device, info)),
            _ => {}
        }
    }
    Some((name?, device))
}

fn device_info(device: &mut ObservedDevice, info: &LinkInfo) {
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
    let (mut difference, mut id, mut port) = (None, 0, 0);
    for info in list {
        let found = match info {
            InfoVxlan::Id(found) => {
                id = *found;
                continue;
            }
            InfoVxlan::Port(found) => {
                port = *found;
                continue;
            }
            InfoVxlan::Learning(true) => "it learns from packets",
            InfoVxlan::UDPCsum(false) => "it sends no UDP checksums",
            InfoVxlan::CollectMetadata(true) => "it has the option external",
            InfoVxlan::Proxy(true) => "it replies to ARP",
            InfoVxlan::Group(_) | InfoVxlan::Group6(_) => "it has a default destination",
            InfoVxlan::Link(index) if *index != 0 => "it is bound to a device",
            InfoVxlan::Local(address) if !address.is_unspecified() => "it has a local address",
            InfoVxlan::Local6(address) if !address.is_unspecified() => "it has a local address",
            _ => continue,
        };
        difference.get_or_insert_with(|| found.to_owned());
    }
    if id != VXLAN_ID {
        difference = Some(format!("its network identifier is {id}"));
    }
    Shape::Vxlan { port, difference, inherits_tos: list.contains(&InfoVxlan::Tos(TOS_INHERIT)) }
}

/// Returns whether a port has the flags that [`messages`] gives the port of a pod.
fn has_port_flags(list: &[InfoBridgePort], has_multicast: bool) -> bool {
    let is_right = |info: &InfoBridgePort| match info {
        InfoBridgePort::Learning(on) | InfoBridgePort::UnicastFlood(on) | InfoBridgePort::Isolated(on) => !on,
        InfoBridgePort::BroadcastFlood(on) => *on == has_multicast,
        _ => true,
    };
    list.contains(&InfoBridgePort::HairpinMode(true)) && list.iter().all(is_right)
}

fn address(device: &'static str, index: u32, message: &AddressMessage) -> Option<ObservedAddress> {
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
    // Kernels without strict checks of requests list the addresses of all devices.
    if message.header.index != index {
        return None;
    }
    Some(ObservedAddress { device, address: local?, prefix: message.header.prefix_len, no_prefix_route })
}

/// Lists the agent's routes, except those of the devices with the `skipped` indices.
fn routes(
    route: &Netlink,
    by_index: &BTreeMap<u32, String>,
    skipped: &[u32],
    family: IpFamily,
) -> Result<BTreeMap<RouteKey, Route>, KernelError> {
    let routes = route.list_with("routes", messages::list_routes(true, family), |kind, payload| {
        if raw::route_device(payload).is_some_and(|index| skipped.contains(&index)) {
            return None;
        }
        let RouteNetlinkMessage::NewRoute(message) = decode(kind, payload)? else { return None };
        our_route(&message, by_index)
    })?;
    Ok(routes.into_iter().collect())
}

struct Neighbour {
    /// The index of its device.
    index: u32,
    address: IpAddr,
    /// `None` unless the neighbour is permanent.
    mac: Option<Mac>,
}

/// Lists the neighbours, except those of the devices with the `skipped` indices.
fn neighbours(route: &Netlink, skipped: &[u32], family: IpFamily) -> Result<Vec<Neighbour>, KernelError> {
    route.list_with("neighbours", messages::list_neighbours(family), |kind, payload| {
        let index = raw::device_index(payload).filter(|index| !skipped.contains(index))?;
        let RouteNetlinkMessage::NewNeighbour(message) = decode(kind, payload)? else { return None };
        let (address, mac) = neighbour_addresses(&message);
        let mac = mac.filter(|_| message.header.state == NeighbourState::Permanent);
        Some(Neighbour { index, address: address?, mac })
    })
}

/// Adds a neighbour to the observed state if it is on one of the agent's devices.
fn add_neighbour(
    names: &Names,
    neighbour: Neighbour,
    by_index: &BTreeMap<u32, String>,
    observed: &mut ObservedState,
) {
    let Neighbour { index, address, mac } = neighbour;
    let Some(device) = by_index.get(&index) else { return };
    if let Some(name) = routed_devices(names).into_iter().find(|name| name == device) {
        observed.neighbours.insert((name, address), mac);
    } else if names.is_port(device) {
        observed.port_neighbours.extend(mac.map(|mac| (device.clone(), address, mac)));
    }
}

fn neighbour_addresses(message: &NeighbourMessage) -> (Option<IpAddr>, Option<Mac>) {
    let (mut address, mut found) = (None, None);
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
        NeighbourAddress::Other(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes.as_slice()).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from)).ok()
        }
        _ => None,
    }
}

/// Lists the forwarding entries of the VXLAN device with this index.
pub(crate) fn tunnels(route: &Netlink, index: u32) -> Result<Vec<(Mac, IpAddr)>, KernelError> {
    route.list_with("tunnel forwarding entries", messages::list_tunnels(index), |kind, payload| {
        let RouteNetlinkMessage::NewNeighbour(message) = decode(kind, payload)? else { return None };
        let (address, mac) = neighbour_addresses(&message);
        (message.header.ifindex == index).then_some((mac?, address?))
    })
}

/// Lists the static forwarding entries of the bridge with this index.
fn port_macs(
    route: &Netlink,
    bridge: u32,
    by_index: &BTreeMap<u32, String>,
) -> Result<BTreeSet<(String, Mac)>, KernelError> {
    let replies = route.list_objects("bridge forwarding entries", messages::list_bridge_entries(bridge))?;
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
pub(super) fn our_route(
    message: &RouteMessage,
    by_index: &BTreeMap<u32, String>,
) -> Option<(RouteKey, Route)> {
    let ours = message.header.protocol == RouteProtocol::Other(ROUTE_PROTOCOL)
        && message.header.table == RouteHeader::RT_TABLE_MAIN;
    if !ours {
        return None;
    }
    let attributes = RouteAttributes::new(message, by_index);
    Some((
        RouteKey { destination: attributes.destination?, metric: attributes.metric },
        attributes.route(message),
    ))
}

/// The attributes of a route.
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
                RouteAttribute::Destination(address) => destination = ip(address),
                RouteAttribute::Gateway(address) => attributes.gateway = ip(address),
                RouteAttribute::PrefSource(address) => attributes.source = ip(address),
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
            destination.get_or_insert_with(|| IpAddr::from([0, 0, 0, 0]));
        }
        attributes.destination = destination.and_then(|first| Cidr::new(first, prefix).ok());
        attributes
    }

    fn route(self, message: &RouteMessage) -> Route {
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

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}

fn mac(bytes: &[u8]) -> Option<Mac> {
    bytes.try_into().ok().map(Mac)
}
