//! Lists the permanent neighbour entries of a network namespace.

#![expect(clippy::wildcard_enum_match_arm, reason = "other attributes of kernel objects are ignored")]

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use weave_kernel::{KernelError, Netlink};

/// A permanent neighbour entry.
pub(super) struct Neighbour {
    /// The index of the device.
    pub(super) device: u32,
    pub(super) address: IpAddr,
    pub(super) mac: [u8; 6],
}

/// Returns the permanent neighbour entries of all devices.
pub(super) fn permanent_neighbours(netlink: &Netlink) -> Result<Vec<Neighbour>, KernelError> {
    let request = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    let messages = netlink.list_objects("neighbours", request)?;
    Ok(messages.iter().filter_map(permanent_neighbour).collect())
}

fn permanent_neighbour(message: &RouteNetlinkMessage) -> Option<Neighbour> {
    let RouteNetlinkMessage::NewNeighbour(message) = message else { return None };
    if message.header.state != NeighbourState::Permanent {
        return None;
    }

    let mut address = None;
    let mut mac = None;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => address = Some(IpAddr::from(*v4)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => address = Some(IpAddr::from(*v6)),
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.as_slice().try_into().ok(),
            _ => {}
        }
    }
    Some(Neighbour { device: message.header.ifindex, address: address?, mac: mac? })
}
