//! The parts of netlink messages that the bridge and the other devices share.

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage::NewLink;
use netlink_packet_route::link::{AfSpecInet6, AfSpecUnspec, In6AddrGenMode, LinkAttribute};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::LinkMessageBuilder;
use weave_kernel::names::Mac;
use weave_kernel::netlink::route;

use super::state::Device;

/// Encodes a request that creates an object, and fails if it exists.
pub(super) fn create(message: RouteNetlinkMessage) -> Vec<u8> {
    route::encode(message, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)
}

/// Encodes a request that changes an existing device, as `ip link set` does.
pub(super) fn set_link<T>(link: LinkMessageBuilder<T>) -> Vec<u8> {
    route::encode(NewLink(link.build()), NLM_F_ACK)
}

/// Returns the request that creates a device and sets it up. `link` has its name and the settings of its kind.
pub(super) fn new_link<T>(mut link: LinkMessageBuilder<T>, device: &Device, mtu: u32) -> Vec<u8> {
    if let Some(mac) = device.mac {
        link = link.address(mac.0.to_vec());
    }
    create(NewLink(link.mtu(mtu).link_group(device.kind.group()).up().build()))
}

/// Returns the attribute that keeps the kernel from giving a device IPv6 addresses.
pub fn no_ipv6_addresses() -> LinkAttribute {
    let mode = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(vec![mode])])
}

pub(super) fn bridge_entry(index: u32, mac: Mac) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = index;
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
    message
}
