//! The bridge `weave` and its ports: how they are created, and why they have their settings.
//!
//! Each pod's veth is a port. The bridge has the node's address, and is the pod's only neighbour, so the node routes every
//! unicast packet of a pod. [`super::routes`] says where it goes then.

use netlink_packet_route::link::{BridgeMulticastRouterType, BridgeStpState, InfoBridgePort};
use netlink_packet_route::neighbour::{NeighbourFlags, NeighbourMessage, NeighbourState};
use rtnetlink::{LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec};
use weave_kernel::names::{MAX_GROUPS_PER_POD, MAX_PORTS, Mac, PORT_GROUP};

use super::link_messages::{bridge_entry, new_link, no_ipv6_addresses, set_link};
use super::state::Device;
use super::step::BridgeMode;

/// The size of the bridge's multicast database. When it is full, the kernel switches snooping off. Half of it
/// holds the groups of all ports. The rest is for the joins that a port's limit refuses: many kernels keep an
/// entry for each until the bridge is deleted.
pub(super) const MAX_BRIDGE_GROUPS: u32 = 2 * (MAX_PORTS as u32).next_power_of_two() * MAX_GROUPS_PER_POD;

/// Returns the requests that create the bridge.
pub(super) fn create(name: &str, device: &Device) -> Vec<Vec<u8>> {
    // A bridge has the smallest MTU of its ports, until its MTU is changed once. Setting it at creation,
    // or to the current value, does not count. So create the bridge with another MTU, and then change it.
    let bridge = with_bridge_mode(LinkBridge::new(name), BridgeMode::of(device));
    let set_mtu = set_link(LinkUnspec::new_with_name(name).mtu(device.mtu));
    vec![new_link(bridge, device, device.mtu - 1), set_mtu]
}

/// Turns off spanning tree, because behind each port is only one pod. With multicast, the bridge asks the
/// pods for their groups. VLAN filtering is off by default. Kernels without it refuse the attribute, so
/// `set_attributes` sends it only to a bridge that filters.
pub(super) fn with_bridge_mode(
    bridge: LinkMessageBuilder<LinkBridge>,
    mode: BridgeMode,
) -> LinkMessageBuilder<LinkBridge> {
    let has_multicast = mode == BridgeMode::Multicast;
    let bridge =
        bridge.stp_state(BridgeStpState::Disabled).mcast_snooping(has_multicast).mcast_querier(has_multicast);
    if has_multicast { bridge.mcast_hash_max(MAX_BRIDGE_GROUPS) } else { bridge }
}

/// The host's end of a pod's veth pair.
pub(super) struct Port {
    pub index: u32,
    pub has_ipv6: bool,
}

/// Makes a veth a port of the bridge, in the ports' group, and sets it up. It gets no IPv6 address, because
/// the kernel would send router solicitations from it to the pod.
pub(super) fn enslave(port: Port, bridge: u32) -> Vec<u8> {
    let mut link = LinkUnspec::new_with_index(port.index).controller(bridge).link_group(PORT_GROUP).up();
    if port.has_ipv6 {
        link = link.append_extra_attribute(no_ipv6_addresses());
    }
    set_link(link)
}

/// Sets the flags of a pod's port. Learning and flooding of unicast are off, so a pod receives no frames to other pods.
/// Hairpin mode is on, as the CNI configuration says. The port is not isolated, because the bridge carries multicast between pods.
pub(super) fn port_flags(port: u32, has_multicast: bool) -> Vec<u8> {
    let mut link = LinkBridgePort::new(port)
        .hairpin(true)
        .learning(false)
        .flood(false)
        .mcast_flood(has_multicast)
        .bcast_flood(has_multicast)
        .isolated(false);
    if has_multicast {
        // Kernels before 6.3 ignore this limit.
        link = link.append_info_data(InfoBridgePort::MulticastMaxGroups(MAX_GROUPS_PER_POD));
        // Otherwise a pod that sends PIM gets all groups.
        link = link.mcast_router(BridgeMulticastRouterType::Disabled);
    }
    set_link(link)
}

/// Describes the forwarding entry by which the node's frames to `mac` go to the port. It is *local*, so the bridge passes
/// those of other pods to the node instead, also while the guard is missing.
pub(super) fn port_mac(port: u32, mac: Mac) -> NeighbourMessage {
    let mut message = bridge_entry(port, mac);
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Controller;
    message
}
