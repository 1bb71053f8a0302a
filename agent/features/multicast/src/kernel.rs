//! Reads the bridge's multicast database, and changes the VXLAN device for multicast.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use netlink_packet_route::link::{BridgeMulticastRouterType, LinkMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{LinkBridgePort, LinkUnspec};
use weave_kernel::names::{MULTICAST_VXLAN, MULTICAST_VXLAN_ID, MULTICAST_VXLAN_TTL};
use weave_kernel::uapi::{MDBA_MDB, MDBA_MDB_ENTRY, MDBA_MDB_ENTRY_INFO, RTM_GETMDB};
use weave_kernel::{ChangeRequest, KernelError, Netlink, read_u32};
use weave_nftables::{Message, attributes_of_type};
use weave_proto::Names;

use super::entries::ForwardingEntries;
use weave_node::firewall::elements::{IPV4, IPV6};
use weave_node::net::observe::{self, ObservedDevice};
use weave_node::net::{no_ipv6_addresses, tunnel, vxlan};

/// The largest possible MTU. The bridge drops frames above a port's MTU, and running pods keep their MTU when
/// the node's shrinks. With this value, their frames still fit.
const DEVICE_MTU: u32 = 65_535;
/// Where the address is in `struct br_mdb_entry`: after the index of the port, the state, the flags and the
/// VLAN.
const MDB_ADDRESS_AT: usize = 8;

/// Returns the groups that each pod's port has joined.
pub(super) fn groups_by_port(
    netlink: &Netlink,
    names: &Names,
    bridge: u32,
) -> Result<BTreeMap<String, BTreeSet<IpAddr>>, KernelError> {
    let mut groups = groups_by_index(netlink, bridge)?;
    // Listing all devices is not worth it while only the bridge itself has groups.
    if groups.keys().all(|&port| port == bridge) {
        return Ok(BTreeMap::new());
    }

    let mut by_name = BTreeMap::new();
    for (name, device) in observe::devices(netlink)? {
        if names.is_port(&name)
            && let Some(joined) = groups.remove(&device.index)
        {
            by_name.insert(name, joined);
        }
    }
    Ok(by_name)
}

/// Reads the bridge's multicast database. Returns the groups by the index of the port, or of the bridge itself.
fn groups_by_index(netlink: &Netlink, bridge: u32) -> Result<BTreeMap<u32, BTreeSet<IpAddr>>, KernelError> {
    let mut request = Message::new(RTM_GETMDB, NLM_F_REQUEST | NLM_F_DUMP, AddressFamily::Bridge.into());
    // `struct br_port_msg` has the family, and then the index of a bridge. A request cannot select one.
    request.raw(&[0; 4]);
    let replies = netlink
        .dump(&request.finish())
        .map_err(|error| KernelError::Observe { what: "multicast groups", error })?;

    let mut groups: BTreeMap<u32, BTreeSet<IpAddr>> = BTreeMap::new();
    for reply in &replies {
        // A reply has the index of its bridge, and then the attributes.
        let Some((index, list)) = reply.attributes().split_first_chunk() else { continue };
        if u32::from_ne_bytes(*index) != bridge {
            continue;
        }
        let entries = attributes_of_type(list, MDBA_MDB)
            .flat_map(|database| attributes_of_type(database, MDBA_MDB_ENTRY))
            .flat_map(|entry| attributes_of_type(entry, MDBA_MDB_ENTRY_INFO));
        for (port, group) in entries.filter_map(parse_mdb_entry) {
            groups.entry(port).or_default().insert(group);
        }
    }
    Ok(groups)
}

/// Reads the port and the group of a `struct br_mdb_entry`. `None` unless it has an IP multicast group.
fn parse_mdb_entry(entry: &[u8]) -> Option<(u32, IpAddr)> {
    // The EtherType follows the address.
    let (address, protocol) = entry.get(MDB_ADDRESS_AT..)?.split_first_chunk::<16>()?;
    let group = match *protocol.first_chunk()? {
        IPV4 => IpAddr::from(*address.first_chunk::<4>()?),
        IPV6 => IpAddr::from(*address),
        _ => return None,
    };
    let port = read_u32(entry, 0)?;
    if group.is_multicast() { Some((port, group)) } else { None }
}

/// The VXLAN device after [`ensure_device`].
pub(super) struct EnsuredDevice {
    pub(super) index: u32,
    /// Whether it was created or repaired. Its forwarding entries are unknown then.
    pub(super) has_changed: bool,
}

/// Creates the device or repairs its settings.
pub(super) fn ensure_device(
    netlink: &Netlink,
    names: &Names,
    bridge: u32,
) -> Result<EnsuredDevice, KernelError> {
    let found = observe::device_by_name(netlink, MULTICAST_VXLAN)?;
    if let Some(device) = &found
        && is_set_up(device, bridge)
    {
        return Ok(EnsuredDevice { index: device.index, has_changed: false });
    }

    let step = format!("set up the device {MULTICAST_VXLAN}");
    let mut changes = Vec::new();
    if found.is_none() {
        changes.push(ChangeRequest::create(&step, RouteNetlinkMessage::NewLink(new_device(names))));
    }
    for message in device_settings(bridge) {
        changes.push(ChangeRequest::modify(&step, RouteNetlinkMessage::NewLink(message)));
    }
    netlink.apply(changes)?;

    match observe::device_by_name(netlink, MULTICAST_VXLAN)? {
        Some(device) => Ok(EnsuredDevice { index: device.index, has_changed: true }),
        None => Err(KernelError::Step { step, error: std::io::ErrorKind::NotFound.into() }),
    }
}

fn is_set_up(device: &ObservedDevice, bridge: u32) -> bool {
    device.up && device.master == Some(bridge) && device.mtu == DEVICE_MTU
}

/// Returns the request that creates the VXLAN device.
fn new_device(names: &Names) -> LinkMessage {
    vxlan(names, MULTICAST_VXLAN, MULTICAST_VXLAN_ID).ttl(MULTICAST_VXLAN_TTL).build()
}

/// Returns the requests that make the existing device a port of the bridge, in order.
fn device_settings(bridge: u32) -> Vec<LinkMessage> {
    let device = || LinkUnspec::new_with_name(MULTICAST_VXLAN);
    let mut messages = vec![device().mtu(DEVICE_MTU).controller(bridge).build()];
    // With a link-local address, the device would send its own neighbour discovery to the other nodes.
    let kernel_has_ipv6 = std::path::Path::new("/proc/net/if_inet6").exists();
    if kernel_has_ipv6 {
        messages.push(device().append_extra_attribute(no_ipv6_addresses()).build());
    }
    messages.push(port_settings());
    messages
}

/// Returns the request that sets the VXLAN device up as a port of the bridge. It is marked as a multicast
/// router's port, so it gets the packets of all groups. It gets no unicast.
fn port_settings() -> LinkMessage {
    // The index 0 makes the kernel look for the name.
    LinkBridgePort::new(0)
        .name(MULTICAST_VXLAN)
        .learning(false)
        .flood(false)
        .mcast_router(BridgeMulticastRouterType::Permanent)
        .up()
        .build()
}

/// Changes the forwarding entries from `found` to `desired`. Removals come first, so that no node gets a
/// packet twice.
pub(super) fn change_entries(
    netlink: &Netlink,
    device: u32,
    found: &ForwardingEntries,
    desired: &ForwardingEntries,
) -> Result<(), KernelError> {
    let mut changes = Vec::new();
    for &(mac, remote) in found.difference(desired) {
        let step = format!("remove the forwarding entry from {mac} to {remote}");
        let message = RouteNetlinkMessage::DelNeighbour(tunnel(device, mac, Some(remote)));
        changes.push(ChangeRequest::modify(step, message));
    }
    for &(mac, remote) in desired.difference(found) {
        let step = format!("add the forwarding entry from {mac} to {remote}");
        let message = RouteNetlinkMessage::NewNeighbour(tunnel(device, mac, Some(remote)));
        changes.push(ChangeRequest::append(step, message));
    }
    netlink.apply(changes)
}
