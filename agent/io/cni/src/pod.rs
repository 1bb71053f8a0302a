//! Creates a pod's veth pair and configures the pod's end.
//!
//! One netlink message creates the pair with its names, MAC addresses and MTU. It also puts one end into the
//! bridge and the other into the pod's namespace. So no end is ever renamed or moved. udev, which may change
//! the MAC address of new devices, does not touch one that was set at creation.
//!
//! Both ends have no automatic IPv6 addresses. Otherwise the kernel would send packets from them, such as
//! duplicate address detection, and the firewall rules of the port would drop these packets.

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope};
use netlink_packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InetDevConf, InfoData, InfoKind, InfoVeth,
    LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage, NeighbourState};
use rustix::io::Errno;
use weave_kernel::netlink::route::family_of;
use weave_kernel::{ChangeRequest, KernelError, Netlink};
use weave_proto::Cidr;
use weave_proto::addr::family_bits;
use weave_proto::ipv6::IPV6_MIN_MTU;
use weave_proto::local::cni::{AttachmentKey, BootTime, Route};

use super::device::{DeviceAlias, remove_host_end};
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

    pub(super) const fn netlink(&self) -> &Netlink {
        &self.netlink
    }
}

/// The veth pair to create.
#[derive(Debug)]
pub(super) struct VethPlan {
    pub(super) key: AttachmentKey,
    pub(super) network: String,
    /// When the ADD started.
    pub(super) begun: BootTime,
    /// The name of the end on the node.
    pub(super) host_interface: String,
    /// The name and the MAC address of the other end.
    pub(super) pod_interface: String,
    pub(super) pod_mac: [u8; 6],
    /// The index of the bridge.
    pub(super) bridge: u32,
    pub(super) mtu: u32,
}

/// Why a veth pair was not created.
#[derive(Debug)]
pub(super) enum CreateError {
    /// A device of the node has the same name.
    HostNameTaken,
    /// A device of the pod has the same name.
    PodNameTaken,
    Kernel(KernelError),
}

impl From<KernelError> for CreateError {
    fn from(error: KernelError) -> Self {
        Self::Kernel(error)
    }
}

/// Creates a pod's veth pair. The end on the node is up and a port of the bridge. The pod's end is down.
/// Without `pod`, that end stays on the node, for Docker to move. An incomplete pair is removed. If that
/// fails too, the error is that of the removal.
pub(super) fn create_veth(
    host: &Netlink,
    pod: Option<&PodNetns>,
    plan: &VethPlan,
) -> Result<(), CreateError> {
    let name = &plan.host_interface;
    let alias = DeviceAlias::new(&plan.key, &plan.network, &plan.begun).to_string();
    let mut settings = vec![LinkAttribute::IfAlias(alias)];
    if let Some(setting) = no_ipv6_addresses(plan.mtu) {
        settings.push(setting);
    }
    let changes = vec![
        ChangeRequest::create(
            format!("create the device {name} for {}", plan.key),
            RouteNetlinkMessage::NewLink(veth(plan, pod.map(|pod| pod.namespace.as_fd().as_raw_fd()))),
        ),
        ChangeRequest::modify(
            format!("set the alias of the device {name}"),
            set_device(name, settings, LinkFlags::empty()),
        ),
        ChangeRequest::modify(format!("set the device {name} up"), set_device(name, None, LinkFlags::Up)),
    ];

    match host.apply(changes) {
        Ok(()) => Ok(()),
        Err(error) if error.errno() == Some(Errno::EXIST) => {
            // The kernel does not report which of the two names is taken.
            if pod.map_or(host, PodNetns::netlink).device(&plan.pod_interface)?.is_some() {
                return Err(CreateError::PodNameTaken);
            }
            Err(if host.device(name)?.is_some() { CreateError::HostNameTaken } else { error.into() })
        }
        Err(error) => {
            // The veth pair may exist: a later change may have failed.
            remove_host_end(host, name, &plan.key)?;
            Err(error.into())
        }
    }
}

fn veth(plan: &VethPlan, namespace: Option<std::os::fd::RawFd>) -> LinkMessage {
    let mut peer = LinkMessage::default();
    peer.attributes = vec![
        LinkAttribute::IfName(plan.pod_interface.clone()),
        LinkAttribute::Address(plan.pod_mac.to_vec()),
        LinkAttribute::Mtu(plan.mtu),
    ];
    if let Some(namespace) = namespace {
        peer.attributes.push(LinkAttribute::NetNsFd(namespace));
    }

    let mut message = LinkMessage::default();
    message.attributes = vec![
        LinkAttribute::IfName(plan.host_interface.clone()),
        LinkAttribute::Address(plan.key.host_mac().to_vec()),
        LinkAttribute::Mtu(plan.mtu),
        LinkAttribute::Controller(plan.bridge),
        LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Veth),
            LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer))),
        ]),
    ];
    message
}

/// Returns the request that changes attributes of a device and sets flags.
fn set_device(
    name: &str,
    attributes: impl IntoIterator<Item = LinkAttribute>,
    flags: LinkFlags,
) -> RouteNetlinkMessage {
    let mut message = LinkMessage::default();
    message.header.flags = flags;
    message.header.change_mask = flags;
    message.attributes = [LinkAttribute::IfName(name.to_owned())].into_iter().chain(attributes).collect();
    RouteNetlinkMessage::SetLink(message)
}

/// Returns the setting that disables automatic IPv6 addresses. `None` if the device cannot have IPv6.
fn no_ipv6_addresses(mtu: u32) -> Option<LinkAttribute> {
    // The file exists if the kernel supports IPv6.
    let has_ipv6 = mtu >= IPV6_MIN_MTU && std::path::Path::new("/proc/net/if_inet6").exists();
    if !has_ipv6 {
        return None;
    }

    let none = vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)];
    Some(LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(none)]))
}

/// Returns the setting `arp_notify`: the interface sends ARP when its MAC address changes. The agent learns
/// the new address from that message, also if the pod only waits for connections.
fn arp_notify() -> LinkAttribute {
    let mut settings = InetDevConf::default();
    settings.arp_notify = 1;
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)])])
}

/// Configures the pod's interface: address, state, the gateway's neighbour entry, and routes. Returns the
/// routes in the main table. These are fewer than planned if the pod has other networks. After an error the
/// caller removes the veth pair.
pub(super) fn configure(pod: &PodNetns, plan: &PodPlan) -> Result<Vec<Route>, KernelError> {
    let name = &plan.interface;
    let index = interface_index(pod, name)?;

    let mut changes = Vec::new();
    if let Some(setting) = no_ipv6_addresses(plan.mtu) {
        let message = set_device(name, Some(setting), LinkFlags::empty());
        changes.push(ChangeRequest::modify(format!("disable IPv6 addresses on {name} of the pod"), message));
    }
    // Most container runtimes do this themselves, but Nomad and `ip netns` do not.
    changes.push(ChangeRequest::modify("set lo of the pod up", set_device("lo", None, LinkFlags::Up)));
    let up = set_device(name, None, LinkFlags::Up);
    changes.push(ChangeRequest::modify(format!("set {name} of the pod up"), up));

    if let Some(address) = plan.broadcast {
        changes.push(routes::broadcast(index, address));
    }
    changes.push(add_address(index, plan));

    // This comes after the interface is up, because with `arp_notify` going up would send ARP too.
    let notify = set_device(name, Some(arp_notify()), LinkFlags::empty());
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
        match pod.netlink.apply(vec![routes::multicast(index, groups)]) {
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

/// Routes the agent's DNS address through an interface that does not have the default route.
pub(super) fn add_dns_route(pod: &PodNetns, interface: &str, gateway: IpAddr) -> Result<(), KernelError> {
    match pod.netlink.apply(vec![routes::dns(interface_index(pod, interface)?, gateway)]) {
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
    let planned = routes::plan(plan, index, routes::list(&pod.netlink)?);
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
