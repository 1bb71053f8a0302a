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
use weave_proto::local::cni::{BootTime, PodPort};

use super::attachments::{Attachment, AttachmentKind};
use super::device::{FoundDevice, devices_with_alias, find_device, permanent_neighbours};

/// Returns an attachment for each pod whose container and address the kernel has.
///
/// Each has the kind of a pod with another IPAM plugin's address. Only that kind carries its own port, and
/// so needs no entry in the allocator's store.
pub fn running_pods() -> Result<Vec<Attachment>, KernelError> {
    let host = Netlink::open_route()?;
    let neighbours = permanent_neighbours(&host)?.into_iter();
    // A host end has one entry, for IPv4. The IPv6 neighbours of pods are on the bridge.
    let addresses: BTreeMap<u32, IpAddr> = neighbours.map(|entry| (entry.device, entry.address)).collect();
    let devices = devices_with_alias(&host)?;
    Ok(devices.into_iter().filter_map(|device| recover_attachment(device, &addresses)).collect())
}

/// Returns the attachment of a host end. `addresses` has the pods' addresses by the indexes of their host
/// ends. `None` if the pod has no address there, or if its names were too long for the alias.
fn recover_attachment(device: FoundDevice, addresses: &BTreeMap<u32, IpAddr>) -> Option<Attachment> {
    let alias = device.alias?;
    let address = *addresses.get(&device.index)?;
    let key = alias.key()?;

    // The kernel has neither the path of the namespace nor the pod's name. A start time without a boot ID
    // belongs to no boot.
    let mac = key.pod_mac();
    let port = PodPort { host_interface: device.name, mac, address, netns: String::new(), pod: None };
    let network = alias.network().to_owned();
    let begun = BootTime { boot: String::new(), nanoseconds: 0 };
    Some(Attachment::new(key, begun, AttachmentKind::ExternalPod { network, port }))
}

/// Returns the peer that created this node's VXLAN device: its name is the device's MAC address. `None`
/// without a device.
pub fn former_peer() -> Result<Option<PeerName>, KernelError> {
    let device = find_device(&Netlink::open_route()?, VXLAN)?;
    Ok(device.and_then(|device| device.mac).map(PeerName::from_bits))
}
