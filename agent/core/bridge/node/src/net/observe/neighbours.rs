//! Lists neighbours, and the forwarding entries of VXLAN devices and of the bridge.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use weave_kernel::names::Mac;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::{IpFamily, address_from};

use crate::net::listings;
use crate::net::raw;

use super::devices::{ObservedDevice, mac};

pub(super) struct Neighbour {
    /// The index of its device.
    pub(super) index: u32,
    pub(super) address: IpAddr,
    /// `None` unless the neighbour is permanent.
    pub(super) mac: Option<Mac>,
}

/// Lists the neighbours, except those of the devices with the `skipped` indices.
pub(super) fn neighbours(
    netlink: &Netlink,
    skipped: &[u32],
    family: IpFamily,
) -> Result<Vec<Neighbour>, KernelError> {
    netlink.list_with("neighbours", listings::list_neighbours(family), |kind, payload| {
        let index = raw::device_index(payload)?;
        if skipped.contains(&index) {
            return None;
        }
        let message = decode_neighbour(kind, payload)?;
        let is_permanent = message.header.state == NeighbourState::Permanent;
        let mac = if is_permanent { mac_of(&message) } else { None };
        Some(Neighbour { index, address: address_of(&message)?, mac })
    })
}

fn decode_neighbour(kind: u16, payload: &[u8]) -> Option<NeighbourMessage> {
    let RouteNetlinkMessage::NewNeighbour(message) = listings::decode_or_log(kind, payload)? else {
        return None;
    };
    Some(message)
}

fn mac_of(message: &NeighbourMessage) -> Option<Mac> {
    message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => mac(bytes),
        _ => None,
    })
}

/// Returns the IP address of a neighbour, or the underlay address in a forwarding entry.
fn address_of(message: &NeighbourMessage) -> Option<IpAddr> {
    message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(destination) => neighbour_address(destination),
        _ => None,
    })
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
pub fn tunnels(netlink: &Netlink, index: u32) -> Result<Vec<(Mac, IpAddr)>, KernelError> {
    netlink.list_with("tunnel forwarding entries", listings::list_tunnels(index), |kind, payload| {
        let message = decode_neighbour(kind, payload)?;
        if message.header.ifindex != index {
            return None;
        }
        Some((mac_of(&message)?, address_of(&message)?))
    })
}

/// How the bridge treats the frames to the address of a forwarding entry that does not expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// It forwards all of them.
    Static,
    /// It forwards only the node's own.
    Local,
}

/// Lists the forwarding entries that programs have added to the bridge with this index.
pub(super) fn port_macs(
    netlink: &Netlink,
    bridge: u32,
    devices: &BTreeMap<String, ObservedDevice>,
) -> Result<BTreeMap<(String, Mac), EntryKind>, KernelError> {
    let by_index: BTreeMap<_, _> =
        devices.iter().map(|(name, device)| (device.index, (name, device.mac))).collect();
    let replies = netlink.list_objects("bridge forwarding entries", listings::list_bridge_entries(bridge))?;
    let mut macs = BTreeMap::new();
    for reply in replies {
        let RouteNetlinkMessage::NewNeighbour(message) = reply else { continue };
        let kind = match message.header.state {
            NeighbourState::Noarp => EntryKind::Static,
            NeighbourState::Permanent => EntryKind::Local,
            _ => continue,
        };
        if message.attributes.contains(&NeighbourAttribute::Controller(bridge))
            && let Some(&(port, own_mac)) = by_index.get(&message.header.ifindex)
            && let Some(mac) = mac_of(&message)
            // The kernel adds an entry for each port's own address.
            && own_mac != Some(mac)
        {
            macs.insert((port.clone(), mac), kind);
        }
    }
    Ok(macs)
}
