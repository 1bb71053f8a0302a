//! Configures the pod's end of a veth pair: its addresses, its gateway and its routes.
//!
//! All requests go through a netlink socket inside the pod's network namespace ([`PodNetns`]).

use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage, NeighbourState};
use rtnetlink::LinkUnspec;
use rustix::io::Errno;
use weave_kernel::netlink::route::family_of;
use weave_kernel::{ChangeRequest, KernelError, Netlink};
use weave_proto::Cidr;
use weave_proto::addr::family_bits;
use weave_proto::local::cni::Route;

use super::device_settings::{arp_notify, no_ipv6_addresses, set_device};
use super::is_attached_interface;
use super::plan::{PodPlan, default_destination};
use super::routes;

/// A pod's network namespace, and a netlink socket inside it. The CNI plugin passes both to the agent.
#[derive(Debug)]
pub(super) struct PodNetns {
    namespace: OwnedFd,
    netlink: Netlink,
}

impl PodNetns {
    /// Returns an error if `netlink` is not a route netlink socket.
    pub(super) fn new(namespace: OwnedFd, netlink: OwnedFd) -> std::io::Result<Self> {
        Ok(Self { namespace, netlink: Netlink::from_passed(netlink)? })
    }

    pub(super) fn namespace(&self) -> BorrowedFd<'_> {
        self.namespace.as_fd()
    }

    pub(super) const fn netlink(&self) -> &Netlink {
        &self.netlink
    }
}

/// Configures the pod's interface: address, state, the gateway's neighbour entry, and routes. Returns the
/// routes in the main table. These are fewer than planned if the pod has other networks. After an error the
/// caller removes the veth pair.
pub(super) fn configure(pod: &PodNetns, plan: &PodPlan) -> Result<Vec<Route>, KernelError> {
    let name = &plan.interface;
    let index = interface_index(pod, name)?;

    let mut changes = Vec::new();
    if let Some(setting) = no_ipv6_addresses(plan.mtu) {
        let message = set_device(LinkUnspec::new_with_name(name).append_extra_attribute(setting));
        changes.push(ChangeRequest::modify(format!("disable IPv6 addresses on {name} of the pod"), message));
    }
    // Most container runtimes do this themselves, but Nomad and `ip netns` do not.
    let loopback_up = set_device(LinkUnspec::new_with_name("lo").up());
    changes.push(ChangeRequest::modify("set lo of the pod up", loopback_up));
    let up = set_device(LinkUnspec::new_with_name(name).up());
    changes.push(ChangeRequest::modify(format!("set {name} of the pod up"), up));

    if let Some(address) = plan.broadcast {
        changes.push(routes::broadcast(index, address)?);
    }
    changes.push(add_address(index, plan));

    // This comes after the interface is up, because with `arp_notify` going up would send ARP too.
    let notify = set_device(LinkUnspec::new_with_name(name).append_extra_attribute(arp_notify()));
    changes.push(ChangeRequest::modify(format!("set arp_notify on {name} of the pod"), notify));
    apply_with_routes(pod, plan, index, changes)
}

/// Adds an IPv6 address to the interface that [`configure`] has set up, with its gateway and routes. Returns
/// the routes in the main table. `None` if the pod's namespace has IPv6 disabled.
pub(super) fn add_ipv6(pod: &PodNetns, plan: &PodPlan) -> Result<Option<Vec<Route>>, KernelError> {
    let index = interface_index(pod, &plan.interface)?;
    match pod.netlink.apply(vec![add_address(index, plan)]) {
        Ok(()) => apply_with_routes(pod, plan, index, Vec::new()).map(Some),
        // With the sysctl `disable_ipv6`, the kernel refuses an address with EACCES.
        Err(error) if error.errno() == Some(Errno::ACCESS) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Routes the pod's multicast through the interface, in the families of its `addresses`. A container of
/// `weave attach` is already running and may use groups, so multicast that already leaves by another
/// interface keeps its route.
pub(super) fn add_multicast_routes(
    pod: &PodNetns,
    interface: &str,
    addresses: &[IpAddr],
) -> Result<(), KernelError> {
    let index = interface_index(pod, interface)?;
    for groups in addresses.iter().flat_map(|&address| routes::groups(address)) {
        if is_attached_interface(interface) && leaves_by_other_interface(pod, groups, index)? {
            continue;
        }
        match pod.netlink.apply(vec![routes::multicast(index, groups)?]) {
            // An earlier interface keeps the route.
            Err(error) if error.errno() == Some(Errno::EXIST) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Returns whether the pod routes `groups` through another interface than that with this index. The last
/// address of the range stands for all.
fn leaves_by_other_interface(pod: &PodNetns, groups: Cidr, index: u32) -> Result<bool, KernelError> {
    let any_source = default_destination(groups.first()).first();
    let output = routes::output_interface(&pod.netlink, any_source, groups.last())?;
    Ok(output.is_some_and(|output| output != index))
}

fn interface_index(pod: &PodNetns, name: &str) -> Result<u32, KernelError> {
    match pod.netlink.device(name)? {
        Some(device) => Ok(device.header.index),
        None => {
            Err(KernelError::Step { step: format!("find {name} in the pod"), error: Errno::NODEV.into() })
        }
    }
}

/// Routes the agent's DNS address through an interface.
pub(super) fn add_dns_route(pod: &PodNetns, interface: &str, gateway: IpAddr) -> Result<(), KernelError> {
    match pod.netlink.apply(vec![routes::dns(interface_index(pod, interface)?, gateway)?]) {
        // A further interface of `weave attach` already has a copy of the first one's route.
        Err(error) if error.errno() == Some(Errno::EXIST) => Ok(()),
        result => result,
    }
}

/// Makes the `changes`, and then adds the gateway's neighbour entry and the routes. Returns those in the main
/// table.
fn apply_with_routes(
    pod: &PodNetns,
    plan: &PodPlan,
    index: u32,
    mut changes: Vec<ChangeRequest>,
) -> Result<Vec<Route>, KernelError> {
    let step = format!("add the neighbour {} on {}", plan.gateway, plan.interface);
    changes.push(ChangeRequest::create(step, neighbour(index, plan.gateway, plan.gateway_mac)));
    let planned = routes::plan(plan, index, routes::list(&pod.netlink)?)?;
    changes.extend(planned.changes);
    pod.netlink.apply(changes).map(|()| planned.main_table)
}

fn add_address(index: u32, plan: &PodPlan) -> ChangeRequest {
    let address = plan.address;
    let mut message = AddressMessage::default();
    message.header.family = family_of(address);
    message.header.prefix_len = family_bits(address);
    message.header.index = index;
    message.header.scope = AddressScope::Universe;
    if address.is_ipv6() {
        // No duplicate address detection: the allocator assigns an address only once.
        message.header.flags = AddressHeaderFlags::Nodad;
    }
    message.attributes = vec![AddressAttribute::Address(address), AddressAttribute::Local(address)];
    message.attributes.extend(plan.broadcast.map(AddressAttribute::Broadcast));
    let step = format!("add the address {address} to {}", plan.interface);
    ChangeRequest::create(step, RouteNetlinkMessage::NewAddress(message))
}

fn neighbour(index: u32, address: IpAddr, mac: [u8; 6]) -> RouteNetlinkMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family_of(address);
    message.header.ifindex = index;
    message.header.state = NeighbourState::Permanent;
    message.attributes = vec![
        NeighbourAttribute::Destination(address.into()),
        NeighbourAttribute::LinkLayerAddress(mac.to_vec()),
    ];
    RouteNetlinkMessage::NewNeighbour(message)
}
