//! Finds this node's pods without its store, for the case that the data directory was deleted or is an old
//! copy.
//!
//! The kernel still has the facts. The alias of a pod's host end names the container, and that device's
//! permanent neighbour entry has the pod's address. The search must run before the first desired state is
//! applied, because that removes unknown veth pairs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_kernel::names::VXLAN;
use weave_kernel::{KernelError, Netlink};
use weave_proto::PeerName;
use weave_proto::local::cni::{AttachmentKey, BootTime, PodPort};

use super::attachments::{Attachment, AttachmentKind};
use super::device::{FoundDevice, devices_with_alias, find_device};
use super::neighbours::permanent_neighbours;

/// What the kernel knows about a pod.
#[derive(Debug)]
pub struct RunningPod {
    /// The container and its interface.
    pub key: AttachmentKey,
    /// The pod's IPv4 address.
    pub address: IpAddr,
    host_interface: String,
    network: String,
}

impl RunningPod {
    /// Returns the port to store. In the released format, an unknown namespace has an empty path.
    pub fn port(&self) -> PodPort {
        PodPort {
            host_interface: self.host_interface.clone(),
            mac: self.key.pod_mac(),
            address: self.address,
            netns: String::new(),
            pod: None,
        }
    }

    /// Returns the attachment to store if another IPAM plugin has assigned the address. The released format
    /// requires a start time, so it gets one that belongs to no boot.
    pub fn into_external_attachment(self) -> Attachment {
        let port = self.port();
        let begun = BootTime { boot: String::new(), nanoseconds: 0 };
        Attachment::new(self.key, begun, AttachmentKind::ExternalPod { network: self.network, port })
    }
}

/// Returns each pod whose container and address the kernel has.
pub fn running_pods() -> Result<Vec<RunningPod>, KernelError> {
    let host = Netlink::open_route()?;
    let neighbours = permanent_neighbours(&host)?.into_iter();
    // A host end has one entry, for IPv4. The IPv6 neighbours of pods are on the bridge.
    let addresses: BTreeMap<u32, IpAddr> = neighbours.map(|entry| (entry.device, entry.address)).collect();
    let devices = devices_with_alias(&host)?;
    Ok(devices.into_iter().filter_map(|device| pod_behind(device, &addresses)).collect())
}

/// Returns the pod behind a host end. `addresses` has the pods' addresses by the indexes of their host
/// ends. `None` if the pod has no address there, or if its names were too long for the alias.
fn pod_behind(device: FoundDevice, addresses: &BTreeMap<u32, IpAddr>) -> Option<RunningPod> {
    let alias = device.alias?;
    let address = *addresses.get(&device.index)?;
    let key = alias.key()?;
    Some(RunningPod { key, address, host_interface: device.name, network: alias.network().to_owned() })
}

/// Returns the peer that created this node's VXLAN device: its name is the device's MAC address. `None`
/// without a device.
pub fn former_peer() -> Result<Option<PeerName>, KernelError> {
    let device = find_device(&Netlink::open_route()?, VXLAN)?;
    Ok(device.and_then(|device| device.mac).map(PeerName::from_bits))
}
