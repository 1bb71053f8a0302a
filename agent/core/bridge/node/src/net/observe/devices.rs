//! Lists the node's devices, and compares their settings with those of the agent's.

use std::collections::BTreeMap;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    BridgeStpState, InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoVxlan, LinkAttribute,
    LinkFlags, LinkInfo, LinkMessage,
};
use weave_kernel::names::{Mac, TOS_INHERIT, VXLAN_ID};
use weave_kernel::{KernelError, Netlink};

use crate::net::{bridge, listings};

/// An existing device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedDevice {
    /// The interface index.
    pub index: u32,
    /// The kind of device, such as `veth`. Empty if the kernel names none, as for a physical NIC.
    pub kind: String,
    /// The MAC address, if the device has one.
    pub mac: Option<Mac>,
    /// The MTU, in bytes.
    pub mtu: u32,
    /// The device group.
    pub group: u32,
    /// Whether it is up.
    pub up: bool,
    /// The index of the bridge, if the device is a port.
    pub master: Option<u32>,
    /// Whether its other end, or its parent, is in another network namespace.
    pub crosses_namespaces: bool,
    /// Settings that depend on the kind.
    pub shape: Shape,
    /// The device's flags as a port of a bridge.
    pub port_flags: PortFlags,
    /// Whether it is a bridge that learns the multicast groups of its ports.
    pub snooping: Snooping,
}

/// How the flags of a bridge's port compare with those that the agent gives the port of a pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PortFlags {
    /// Those of a pod without multicast.
    Unicast,
    /// Those of a pod to which multicast and broadcast are flooded.
    Multicast,
    /// Other flags, or the device is no port.
    #[default]
    Other,
}

impl PortFlags {
    /// Returns the flags that the port of a pod must have.
    pub(in crate::net) const fn of_pod(has_multicast: bool) -> Self {
        if has_multicast { Self::Multicast } else { Self::Unicast }
    }
}

/// The state of a bridge's multicast snooping.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Snooping {
    /// It is off, or the device is no bridge.
    #[default]
    Off,
    /// It is on.
    On,
    /// It is off, but the bridge still asks its ports for their groups. The agent switches both on together.
    /// When the multicast database is full, the kernel switches only snooping off.
    Overflowed,
}

/// The settings of a device of one of the kinds that the agent creates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Shape {
    /// A bridge.
    Bridge {
        /// Whether it has the settings of a bridge that the agent creates:
        ///
        /// - Spanning tree and VLAN filtering are off.
        /// - Multicast snooping and the querier are both on, or both off.
        /// - With snooping, the multicast database has room for the groups of all ports.
        plain: bool,
        /// Whether it filters VLANs.
        filters_vlans: bool,
    },
    /// A VXLAN device.
    Vxlan {
        /// The UDP port.
        port: u16,
        /// Describes a setting that the agent's devices lack, and that only a new device can correct.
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

/// Lists all devices by name. Leaves out those that cannot be decoded, which are unusual devices of other programs.
pub fn devices(netlink: &Netlink) -> Result<BTreeMap<String, ObservedDevice>, KernelError> {
    let devices = netlink.list_with("devices", listings::list_devices(), |kind, payload| {
        let RouteNetlinkMessage::NewLink(message) = listings::decode_or_log(kind, payload)? else {
            return None;
        };
        parse_device(&message)
    })?;
    Ok(devices.into_iter().collect())
}

pub(in crate::net) fn names_by_index(devices: &BTreeMap<String, ObservedDevice>) -> BTreeMap<u32, String> {
    devices.iter().map(|(name, device)| (device.index, name.clone())).collect()
}

/// Returns the device with this name. `None` if there is none.
pub fn device_by_name(netlink: &Netlink, name: &str) -> Result<Option<ObservedDevice>, KernelError> {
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
            LinkAttribute::LinkNetNsId(_) => device.crosses_namespaces = true,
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
            if *kind == InfoKind::Tun {
                device.shape = Shape::Tun;
            }
        }
        LinkInfo::Data(InfoData::Bridge(list)) => {
            let filters_vlans = list.contains(&InfoBridge::VlanFiltering(true));
            device.snooping = snooping(list);
            device.shape = Shape::Bridge { plain: has_agent_settings(list, device.snooping), filters_vlans };
        }
        LinkInfo::Data(InfoData::Vxlan(list)) => device.shape = vxlan_shape(list),
        LinkInfo::PortData(InfoPortData::BridgePort(list)) => device.port_flags = port_flags(list),
        _ => {}
    }
}

fn kind_name(kind: &InfoKind) -> String {
    match kind {
        InfoKind::Other(text) => text.clone(),
        _ => format!("{kind:?}").to_lowercase(),
    }
}

fn snooping(list: &[InfoBridge]) -> Snooping {
    if list.contains(&InfoBridge::MulticastSnooping(true)) {
        Snooping::On
    } else if list.contains(&InfoBridge::MulticastQuerier(true)) {
        Snooping::Overflowed
    } else {
        Snooping::Off
    }
}

fn has_agent_settings(list: &[InfoBridge], snooping: Snooping) -> bool {
    let has_multicast = snooping == Snooping::On;
    list.iter().all(|info| match info {
        InfoBridge::StpState(state) => *state == BridgeStpState::Disabled,
        InfoBridge::VlanFiltering(on) => !on,
        InfoBridge::MulticastQuerier(on) => *on == has_multicast,
        InfoBridge::MulticastHashMax(max) => !has_multicast || *max >= bridge::MAX_BRIDGE_GROUPS,
        _ => true,
    })
}

/// Compares a VXLAN device with those of the agent. The kernel does not show whether the device uses IPv6.
/// The agent relies on the device's name for that.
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
    let difference = if id == VXLAN_ID {
        list.iter().find_map(unwanted_vxlan_setting).map(str::to_owned)
    } else {
        Some(format!("its network identifier is {id}"))
    };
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

/// Compares a port's flags with those that [`messages`] gives the port of a pod.
fn port_flags(list: &[InfoBridgePort]) -> PortFlags {
    let has_multicast = list.contains(&InfoBridgePort::MulticastFlood(true));
    let are_right = list.iter().all(|info| match info {
        InfoBridgePort::Learning(on) | InfoBridgePort::UnicastFlood(on) | InfoBridgePort::Isolated(on) => !on,
        InfoBridgePort::BroadcastFlood(on) => *on == has_multicast,
        _ => true,
    });
    if list.contains(&InfoBridgePort::HairpinMode(true)) && are_right {
        PortFlags::of_pod(has_multicast)
    } else {
        PortFlags::Other
    }
}

pub(super) fn mac(bytes: &[u8]) -> Option<Mac> {
    bytes.try_into().ok().map(Mac)
}
