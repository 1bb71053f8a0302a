//! Finds the node's own addresses and subnets, and the MAC address for the bridge.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::route::RouteType;
use rustix::io::Errno;
use rustix::net::netdevice::index_to_name;
use weave_kernel::names::{BRIDGE_MAC, Mac, is_own_device};
use weave_kernel::{KernelError, Netlink, errno, sys};
use weave_nftables::IpFamily;
use weave_proto::{Cidr, Names};

use super::listings::{self, LOCAL_TABLE};
use super::observe::{self, RouteAttributes};

/// Returns the node's IPv4 addresses at which others can reach it, so not those on the agent's own devices.
pub fn addresses(names: &Names) -> Result<Vec<IpAddr>, KernelError> {
    local_addresses(|device| device != "lo" && !is_own_device(names, device), &[IpFamily::V4])
}

/// Returns the node's IPv4 addresses on all devices, and with `has_ipv6` also its IPv6 addresses.
///
/// # Errors
/// Returns an error if the kernel's state cannot be read.
pub fn all_addresses(has_ipv6: bool) -> Result<Vec<IpAddr>, KernelError> {
    local_addresses(|_| true, IpFamily::enabled(has_ipv6))
}

/// Returns the node's addresses on these devices. Each is a route of the kernel's local table.
pub(crate) fn local_addresses(
    is_wanted: impl Fn(&str) -> bool,
    families: &[IpFamily],
) -> Result<Vec<IpAddr>, KernelError> {
    let rtnetlink = Netlink::open_route()?;
    let by_index = observe::names_by_index(&observe::devices(&rtnetlink)?);
    let mut addresses = Vec::new();
    for &family in families {
        for reply in rtnetlink.list_objects("routes", listings::list_routes(Some(LOCAL_TABLE), family))? {
            let RouteNetlinkMessage::NewRoute(message) = reply else { continue };
            let attributes = RouteAttributes::new(&message, &by_index);
            let is_own = attributes.table == LOCAL_TABLE && message.header.kind == RouteType::Local;
            if is_own && attributes.device.is_some_and(|device| is_wanted(&device)) {
                addresses.extend(attributes.destination.map(|host| host.first()));
            }
        }
    }
    Ok(addresses)
}

/// Returns the subnets of the node's addresses, sorted. It leaves out those of the agent's own devices, and
/// single IPv4 addresses. These have no neighbours, and kube-proxy can add thousands of them.
///
/// # Errors
/// Returns an error if the kernel's state cannot be read.
pub fn subnets(names: &Names) -> Result<Vec<Cidr>, KernelError> {
    subnets_on(|device| !is_own_device(names, device))
}

/// Like [`subnets`], for these devices.
pub(super) fn subnets_on(is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Cidr>, KernelError> {
    let rtnetlink = Netlink::open_route()?;
    // A device without a name has just been deleted.
    let is_underlay = |index| index_to_name(&rtnetlink, index).is_ok_and(|name| is_wanted(&name));

    let mut subnets = BTreeSet::new();
    let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    for reply in rtnetlink.list_objects("addresses", request)? {
        let RouteNetlinkMessage::NewAddress(message) = reply else { continue };
        for attribute in &message.attributes {
            // On a point-to-point link, this attribute has the far end, to which the prefix length applies.
            if let AddressAttribute::Address(address) = attribute
                && let Some(subnet) = Cidr::containing(*address, message.header.prefix_len)
                && (address.is_ipv6() || subnet.len() > 1)
                && is_underlay(message.header.index)
            {
                subnets.insert(subnet);
            }
        }
    }
    Ok(subnets.into_iter().collect())
}

/// Returns whether the node has a device with this name. A failed lookup is logged, and finds no device.
pub fn has_device(name: &str) -> bool {
    match sys::device_index(name) {
        Ok(_) => true,
        Err(error) if errno(&error) == Some(Errno::NODEV) => false,
        Err(error) => {
            tracing::debug!(%error, device = name, "cannot look up a device");
            false
        }
    }
}

/// Returns the MAC address that the bridge must have. Pods have it as a permanent neighbour entry. So a
/// bridge with pods keeps its address, which an earlier version may have chosen differently.
pub fn bridge_mac(names: &Names) -> Result<Mac, KernelError> {
    let devices = observe::devices(&Netlink::open_route()?)?;
    let Some(bridge) = devices.get(names.bridge) else { return Ok(BRIDGE_MAC) };
    let has_pods =
        devices.iter().any(|(name, device)| names.is_port(name) && device.master == Some(bridge.index));
    Ok(if has_pods { bridge.mac.unwrap_or(BRIDGE_MAC) } else { BRIDGE_MAC })
}
