//! Builds the netlink messages for the steps of a plan (single changes of the kernel's state).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::RouteNetlinkMessage::{
    DelAddress, DelLink, DelNeighbour, DelRoute, DelRule, NewAddress, NewLink, NewNeighbour, NewRoute,
    NewRule,
};
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use netlink_packet_route::link::InfoKind;
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::{LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan, RouteMessageBuilder};
use weave_kernel::names::{Mac, ROUTE_PROTOCOL, TOS_INHERIT, VXLAN_ID, VXLAN_SOURCE_PORTS};
use weave_kernel::netlink::route::{self, family_of, invalid_route};
use weave_kernel::uapi::RTAX_MTU;
use weave_proto::{Cidr, Names};

use super::bridge::{self, Port, enslave, port_flags, port_mac, with_bridge_mode};
use super::gates::{self, Gates};
use super::link_messages::{bridge_entry, create, new_link, no_ipv6_addresses, set_link};
use super::state::{Device, DeviceKind, Route, RouteKey};
use super::step::{DeviceChange, Step};

/// The bit that locks the MTU of a route. Kernels before 5.14 ignore an unlocked one for forwarded IPv6
/// packets.
const LOCK_MTU: u32 = 1 << RTAX_MTU;

/// Interface indices by name.
pub(super) type Indices = BTreeMap<String, u32>;

/// Why a step has no messages.
#[derive(Debug, thiserror::Error)]
pub(super) enum EncodeError {
    #[error("there is no device {0}")]
    NoSuchDevice(String),
    #[error("the step is no request of rtnetlink")]
    NotRtnetlink,
    #[error("the step is no deletion")]
    NotDeletion,
    #[error("only the data plane creates a TUN device")]
    TunDevice,
    #[error("the agent adds no route of this form")]
    UnsupportedRoute,
    #[error(transparent)]
    InvalidRoute(#[from] io::Error),
}

impl From<EncodeError> for io::Error {
    fn from(error: EncodeError) -> Self {
        let is_missing = matches!(error, EncodeError::NoSuchDevice(_));
        Self::new(if is_missing { io::ErrorKind::NotFound } else { io::ErrorKind::InvalidInput }, error)
    }
}

/// Returns the messages of a step, in order. `has_ipv6` tells whether a device has IPv6. The kernel refuses
/// settings of IPv6 for one without it.
pub(super) fn encode_step(
    names: &Names,
    step: &Step,
    indices: &Indices,
    gates: Option<&Gates>,
    has_ipv6: impl Fn(&str) -> bool,
) -> Result<Vec<Vec<u8>>, EncodeError> {
    let index = |device: &str| index_of(indices, device);
    let new_route = |key, route| {
        let mut message = route_message(key, route, indices)?;
        if let Some(gates) = gates.filter(|_| gates::belongs_on(names, key, route)) {
            gates.put_on(key, &mut message);
        }
        Ok::<_, EncodeError>(NewRoute(message))
    };
    let message = match step {
        Step::Sysctl { .. } | Step::Firewall(_) | Step::AttachGate { .. } => {
            return Err(EncodeError::NotRtnetlink);
        }
        Step::CreateDevice { name, device } => return create_device(names, name, device),
        Step::AdjustDevice { name, change } => return Ok(adjustments(index(name)?, change)),
        Step::AddAddress { device, address } => create(NewAddress(address_message(index(device)?, *address))),
        Step::AddRoute { key, route } => create(new_route(*key, route)?),
        Step::ReplaceRoute { key, route, .. } => put(new_route(*key, route)?),
        Step::AddRule { destination, priority } => create(NewRule(rule(*destination, *priority))),
        Step::PutNeighbour { device, address, mac } => {
            put(NewNeighbour(neighbour(index(device)?, *address, Some(*mac))))
        }
        Step::PutTunnel { device, mac, underlay } => {
            put(NewNeighbour(tunnel(index(device)?, *mac, Some(*underlay))))
        }
        Step::EnslavePort { port, bridge } => {
            enslave(Port { index: index(port)?, has_ipv6: has_ipv6(port) }, index(bridge)?)
        }
        Step::SetPortFlags { port, has_multicast } => port_flags(index(port)?, *has_multicast),
        Step::PutPortMac { port, mac } => put(NewNeighbour(port_mac(index(port)?, *mac))),
        Step::DeleteDevice { .. }
        | Step::DeleteAddress { .. }
        | Step::DeleteRoute { .. }
        | Step::DeleteRule { .. }
        | Step::DeleteNeighbour { .. }
        | Step::DeleteTunnel { .. }
        | Step::DeletePortMac { .. } => encode_deletion(step, indices)?,
    };
    Ok(vec![message])
}

/// Returns the message of a step that deletes an object.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other steps are no deletions")]
pub(super) fn encode_deletion(step: &Step, indices: &Indices) -> Result<Vec<u8>, EncodeError> {
    let index = |device: &str| index_of(indices, device);
    let message = match step {
        Step::DeleteDevice { name, .. } => DelLink(LinkUnspec::new_with_index(index(name)?).build()),
        Step::DeleteAddress { device, address, prefix } => {
            let mut message = address_message(index(device)?, *address);
            message.header.prefix_len = *prefix;
            DelAddress(message)
        }
        Step::DeleteRoute { key, route } => {
            // In a deletion, this type and this scope match any route.
            let mut message = route_by_key(*key)?.kind(RouteType::Unspec).scope(RouteScope::NoWhere);
            // Another pod may have the address now. Its route uses another device.
            if let Some(device) = route.device() {
                message = message.output_interface(index(device)?);
            }
            DelRoute(message.build())
        }
        Step::DeleteRule { destination, priority } => DelRule(rule(*destination, *priority)),
        Step::DeleteNeighbour { device, address } => DelNeighbour(neighbour(index(device)?, *address, None)),
        Step::DeleteTunnel { device, mac } => DelNeighbour(tunnel(index(device)?, *mac, None)),
        Step::DeletePortMac { port, mac } => DelNeighbour(port_mac(index(port)?, *mac)),
        _ => return Err(EncodeError::NotDeletion),
    };
    Ok(delete(message))
}

fn index_of(indices: &Indices, device: &str) -> Result<u32, EncodeError> {
    indices.get(device).copied().ok_or_else(|| EncodeError::NoSuchDevice(device.to_owned()))
}

/// Returns the requests that create a veth pair and set both ends up.
pub(super) fn create_veth(name: &str, peer: &str, has_ipv6: bool) -> Vec<Vec<u8>> {
    let mut requests = vec![create(NewLink(LinkVeth::new(name, peer).up().build()))];
    if has_ipv6 {
        // The kernel would announce a link-local address, and the firewall would count these packets as
        // dropped.
        requests.push(set_link(LinkUnspec::new_with_name(peer).append_extra_attribute(no_ipv6_addresses())));
    }
    requests.push(set_link(LinkUnspec::new_with_name(peer).up()));
    requests
}

/// Encodes a request that creates an object, or replaces the one with the same key.
fn put(message: RouteNetlinkMessage) -> Vec<u8> {
    route::encode(message, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE)
}

fn delete(message: RouteNetlinkMessage) -> Vec<u8> {
    route::encode(message, NLM_F_ACK)
}

pub(super) fn set_alias(index: u32, alias: String) -> Vec<u8> {
    set_link(LinkUnspec::new_with_index(index).alias(alias))
}

/// Returns all requests that create one of the agent's devices.
fn create_device(names: &Names, name: &str, device: &Device) -> Result<Vec<Vec<u8>>, EncodeError> {
    Ok(match device.kind {
        DeviceKind::Bridge => bridge::create(name, device),
        DeviceKind::Vxlan => {
            let (min, max) = VXLAN_SOURCE_PORTS.into_inner();
            vec![new_link(vxlan(names, name, VXLAN_ID).port_range(min, max), device, device.mtu)]
        }
        // The local address `::` makes the device use an IPv6 socket.
        DeviceKind::Vxlan6 => {
            vec![new_link(vxlan(names, name, VXLAN_ID).local6(Ipv6Addr::UNSPECIFIED), device, device.mtu)]
        }
        DeviceKind::Tun => return Err(EncodeError::TunDevice),
    })
}

/// Describes a VXLAN device that uses only the agent's forwarding entries. Entries learned from packets could
/// be forged.
///
/// Outer UDP checksums are on. The sender computes them with little extra work from the checksum of the inner
/// packet. The receiver merges segments (GRO) only if the checksum is verified. Over IPv6, packets without a
/// checksum are dropped by default.
pub fn vxlan(names: &Names, name: &str, id: u32) -> LinkMessageBuilder<LinkVxlan> {
    LinkVxlan::new(name, id).port(names.vxlan_port).learning(false).udp_csum(true).tos(TOS_INHERIT)
}

/// Returns the requests for a change of an existing device.
fn adjustments(index: u32, change: &DeviceChange) -> Vec<Vec<u8>> {
    let mut messages = vec![set_attributes(index, change)];
    if change.inherit_tos {
        messages.push(inherit_tos(index));
    }
    messages
}

/// Lets an existing VXLAN device copy the DSCP. The kernel refuses this change in one message with an MTU.
fn inherit_tos(index: u32) -> Vec<u8> {
    set_link(
        LinkMessageBuilder::<LinkVxlan>::new_with_info_kind(InfoKind::Vxlan).index(index).tos(TOS_INHERIT),
    )
}

/// Changes attributes of an existing device, and sets it up.
fn set_attributes(index: u32, change: &DeviceChange) -> Vec<u8> {
    // Without a kind, the message applies to any device.
    let mut link = if change.bridge_mode.is_some() || change.disable_vlan_filter {
        LinkMessageBuilder::<LinkBridge>::new_with_info_kind(InfoKind::Bridge)
    } else {
        LinkMessageBuilder::default()
    };
    if let Some(mode) = change.bridge_mode {
        link = with_bridge_mode(link, mode);
    }
    if change.disable_vlan_filter {
        link = link.vlan_filtering(false);
    }
    if let Some(mac) = change.mac {
        link = link.address(mac.0.to_vec());
    }
    if let Some(mtu) = change.mtu {
        link = link.mtu(mtu);
    }
    if let Some(group) = change.group {
        link = link.link_group(group);
    }
    set_link(link.index(index).up())
}

/// Describes the node's address on a device. The kernel must not add a route for it, because the agent adds
/// all routes.
fn address_message(index: u32, address: IpAddr) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family_of(address);
    message.header.prefix_len = Cidr::host(address).prefix();
    message.header.index = index;
    // No duplicate address detection: the allocator assigns an address only once.
    let no_detection = if address.is_ipv6() { AddressFlags::Nodad } else { AddressFlags::empty() };
    message.attributes = vec![
        AddressAttribute::Local(address),
        AddressAttribute::Address(address),
        AddressAttribute::Flags(AddressFlags::Noprefixroute | no_detection),
    ];
    message
}

/// Describes a route of the agent. By default, it is a unicast route of global scope in the main table.
fn route_by_key(key: RouteKey) -> io::Result<RouteMessageBuilder> {
    RouteMessageBuilder::<IpAddr>::new()
        .protocol(RouteProtocol::Other(ROUTE_PROTOCOL))
        .priority(key.metric)
        .destination_prefix(key.destination.first(), key.destination.prefix())
        .map_err(invalid_route)
}

fn route_message(key: RouteKey, route: &Route, indices: &Indices) -> Result<RouteMessage, EncodeError> {
    let message = route_by_key(key)?;
    let mut message = match route {
        Route::Other(_) => return Err(EncodeError::UnsupportedRoute),
        Route::Unreachable => message.kind(RouteType::Unreachable),
        Route::Direct { .. } => message.scope(RouteScope::Link),
        Route::Via { gateway, .. } => message.onlink().gateway(*gateway).map_err(invalid_route)?,
    };
    if let Some(device) = route.device() {
        message = message.output_interface(index_of(indices, device)?);
    }

    let (source, mtu) = match route {
        Route::Direct { source, mtu, .. } => (*source, *mtu),
        Route::Via { source, mtu, .. } => (Some(*source), *mtu),
        Route::Unreachable | Route::Other(_) => (None, None),
    };
    if let Some(mtu) = mtu {
        message.get_mut().attributes.push(mtu_metrics(key.destination, mtu));
    }
    if let Some(source) = source {
        message = message.pref_source(source).map_err(invalid_route)?;
    }
    Ok(message.build())
}

pub(super) fn mtu_metrics(destination: Cidr, mtu: u32) -> RouteAttribute {
    let mut metrics = Vec::new();
    if destination.first().is_ipv6() {
        metrics.push(RouteMetric::Lock(LOCK_MTU));
    }
    metrics.push(RouteMetric::Mtu(mtu));
    RouteAttribute::Metrics(metrics)
}

/// Describes the agent's routing rule.
fn rule(destination: Cidr, priority: u32) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family_of(destination.first());
    message.header.dst_len = destination.prefix();
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Destination(destination.first()),
        RuleAttribute::Priority(priority),
        RuleAttribute::Protocol(RouteProtocol::Other(ROUTE_PROTOCOL)),
    ];
    message
}

fn neighbour(index: u32, address: IpAddr, mac: Option<Mac>) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family_of(address);
    message.header.ifindex = index;
    message.header.state = NeighbourState::Permanent;
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    message.attributes.extend(mac.map(|mac| NeighbourAttribute::LinkLayerAddress(mac.0.to_vec())));
    message
}

/// Describes a forwarding entry of a VXLAN device, by which frames to `mac` go to `underlay`.
pub fn tunnel(index: u32, mac: Mac, underlay: Option<IpAddr>) -> NeighbourMessage {
    let mut message = bridge_entry(index, mac);
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Own;
    message.attributes.extend(underlay.map(|underlay| NeighbourAttribute::Destination(underlay.into())));
    message
}
