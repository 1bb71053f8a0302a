//! Reads the state of a pod's interface from the kernel.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use weave_kernel::{KernelError, Netlink};
use weave_proto::Cidr;
use weave_proto::local::cni::Route;

use crate::device::{FoundDevice, find_device};
use crate::neighbours::permanent_neighbours;
use crate::routes;

/// The pod's interface, as the kernel has it.
pub(super) struct PodInterface {
    pub(super) device: FoundDevice,
    pub(super) addresses: Vec<Cidr>,
    pub(super) routes: Vec<Route>,
    /// The MAC address of the permanent neighbour entry for the gateway.
    pub(super) gateway_mac: Option<[u8; 6]>,
    /// The index of the interface by which the pod replies to its gateway. `None` if the pod lacks a gateway,
    /// its address or a route.
    pub(super) reply_interface: Option<u32>,
}

/// Reads the state of the pod's interface. `address` is the pod's. Returns `None` if there is no such
/// interface.
pub(super) fn read_interface(
    pod: &Netlink,
    name: &str,
    address: IpAddr,
    gateway: Option<IpAddr>,
) -> Result<Option<PodInterface>, KernelError> {
    let Some(device) = find_device(pod, name)? else { return Ok(None) };
    let index = device.index;

    let messages =
        pod.list_objects("the pod's addresses", RouteNetlinkMessage::GetAddress(AddressMessage::default()))?;
    let addresses: Vec<_> = messages.iter().filter_map(|message| parse_address(message, index)).collect();
    let routes = routes::list(pod)?.into_iter().filter(|found| found.interface == index);
    let neighbours = permanent_neighbours(pod)?;
    let neighbour = neighbours.iter().find(|entry| entry.device == index && Some(entry.address) == gateway);

    // The kernel refuses this request for an address that the pod does not have.
    let reply_interface = match gateway {
        Some(gateway) if addresses.contains(&Cidr::host(address)) => {
            routes::output_interface(pod, address, gateway)?
        }
        _ => None,
    };
    Ok(Some(PodInterface {
        device,
        addresses,
        routes: routes.map(|found| found.route).collect(),
        gateway_mac: neighbour.map(|entry| entry.mac),
        reply_interface,
    }))
}

/// Returns an address of the device with this index. `None` also for an address with host bits, which is no
/// [`Cidr`]. ADD assigns only /32 and /128, so another plugin has added it.
fn parse_address(message: &RouteNetlinkMessage, index: u32) -> Option<Cidr> {
    let RouteNetlinkMessage::NewAddress(message) = message else { return None };
    if message.header.index != index {
        return None;
    }
    let address = message.attributes.iter().find_map(|attribute| {
        if let AddressAttribute::Address(address) = attribute { Some(*address) } else { None }
    });
    Cidr::new(address?, message.header.prefix_len).ok()
}
