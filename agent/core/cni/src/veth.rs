//! Creates a pod's veth pair.
//!
//! One netlink message creates the pair with its names, MAC addresses and MTU. It also puts one end into the
//! bridge and the other into the pod's namespace. So the agent never renames or moves an end. udev, which may
//! change the MAC address of new devices, does not touch one that was set at creation.
//!
//! Both ends have no automatic IPv6 addresses. Otherwise the kernel would send packets from them, such as
//! duplicate address detection, and the firewall rules of the port would drop these packets.

use std::os::fd::AsRawFd;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoData, InfoVeth, LinkMessage};
use rtnetlink::{LinkUnspec, LinkVeth};
use rustix::io::Errno;
use weave_kernel::{ChangeRequest, KernelError, Netlink};
use weave_proto::local::cni::{AttachmentKey, BootTime};

use super::device::{DeviceAlias, remove_host_end};
use super::device_settings::{no_ipv6_addresses, set_device};
use super::pod::PodNetns;

/// Where the pod's end of a new veth pair is created.
#[derive(Debug, Clone, Copy)]
pub(super) enum PodEnd<'a> {
    InPod(&'a PodNetns),
    /// Docker moves it into the container later.
    OnNode,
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
/// An incomplete pair is removed.
pub(super) fn create_veth(host: &Netlink, pod_end: PodEnd<'_>, plan: &VethPlan) -> Result<(), CreateError> {
    let name = &plan.host_interface;
    let Err(error) = host.apply(changes(plan, pod_end)) else { return Ok(()) };

    if error.errno() == Some(Errno::EXIST) {
        // The kernel does not report which of the two names is taken.
        let pod_side = match pod_end {
            PodEnd::InPod(pod) => pod.netlink(),
            PodEnd::OnNode => host,
        };
        if pod_side.device(&plan.pod_interface)?.is_some() {
            return Err(CreateError::PodNameTaken);
        }
        if host.device(name)?.is_some() {
            return Err(CreateError::HostNameTaken);
        }
        return Err(error.into());
    }

    // The veth pair may exist: a later change may have failed.
    if let Err(error) = remove_host_end(host, name, &plan.key) {
        tracing::warn!(container = %plan.key, %error, "cannot remove an incomplete veth pair");
    }
    Err(error.into())
}

/// Returns the changes that create the pair, and set up its end on the node.
fn changes(plan: &VethPlan, pod_end: PodEnd<'_>) -> Vec<ChangeRequest> {
    let name = &plan.host_interface;
    let alias = DeviceAlias::new(&plan.key, &plan.network, &plan.begun).to_string();
    let mut settings = LinkUnspec::new_with_name(name).alias(alias);
    if let Some(setting) = no_ipv6_addresses(plan.mtu) {
        settings = settings.append_extra_attribute(setting);
    }
    vec![
        ChangeRequest::create(
            format!("create the device {name} for {}", plan.key),
            RouteNetlinkMessage::NewLink(veth(plan, pod_end)),
        ),
        ChangeRequest::modify(format!("set the alias of the device {name}"), set_device(settings)),
        ChangeRequest::modify(
            format!("set the device {name} up"),
            set_device(LinkUnspec::new_with_name(name).up()),
        ),
    ]
}

fn veth(plan: &VethPlan, pod_end: PodEnd<'_>) -> LinkMessage {
    let mut peer =
        LinkUnspec::new_with_name(&plan.pod_interface).address(plan.pod_mac.to_vec()).mtu(plan.mtu);
    if let PodEnd::InPod(pod) = pod_end {
        peer = peer.setns_by_fd(pod.namespace().as_raw_fd());
    }

    LinkVeth::new(&plan.host_interface, &plan.pod_interface)
        .address(plan.key.host_mac().to_vec())
        .mtu(plan.mtu)
        .controller(plan.bridge)
        // The builder's own description of the peer has only a name.
        .set_info_data(InfoData::Veth(InfoVeth::Peer(peer.build())))
        .build()
}
