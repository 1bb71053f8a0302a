//! Lists neighbours, and the forwarding entries of VXLAN devices and of the bridge.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use weave_kernel::names::Mac;
use weave_kernel::netlink::route::decode;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::{IpFamily, address_from};

use crate::net::listings;
use crate::net::raw;

use super::devices::mac;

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
    netlink.list_with("tunnel forwarding entries", listings::list_tunnels(index), |kind, payload| {
        let RouteNetlinkMessage::NewNeighbour(message) = decode(kind, payload)? else { return None };
        let (address, mac) = neighbour_addresses(&message);
        if message.header.ifindex == index { Some((mac?, address?)) } else { None }
    })
}

/// Lists the static forwarding entries of the bridge with this index.
pub(super) fn port_macs(
    netlink: &Netlink,
    bridge: u32,
    by_index: &BTreeMap<u32, String>,
) -> Result<BTreeSet<(String, Mac)>, KernelError> {
    let replies = netlink.list_objects("bridge forwarding entries", listings::list_bridge_entries(bridge))?;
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
