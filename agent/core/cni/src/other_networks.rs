//! Finds the interfaces that containers have in other networks, such as Docker's `docker_gwbridge`.
//!
//! The agent cannot enter a container's network namespace. But the host end of a veth pair has the ID of that
//! namespace, and the kernel lists the devices for such an ID (`IFLA_TARGET_NETNSID`). This works with every
//! runtime.

use std::collections::{BTreeMap, BTreeSet};

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::LinkAttribute;
use rtnetlink::{LinkMessageBuilder, LinkUnspec};
use rustix::io::Errno;
use weave_kernel::{KernelError, Netlink};

use super::device::{FoundDevice, devices_with_alias};
use super::{AddressAllocator, Cni, PortManager};

/// An interface that leads out of a container, but not to the bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherInterface {
    /// Its name in the container.
    pub name: String,
    /// `None` if it is no Ethernet device.
    pub mac: Option<[u8; 6]>,
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Runs [`find_other_interfaces`] without blocking.
    ///
    /// # Errors
    /// Returns an error if the kernel does not list the devices.
    pub async fn other_interfaces(
        &self,
        host_interfaces: BTreeSet<String>,
    ) -> Result<BTreeMap<String, Vec<OtherInterface>>, KernelError> {
        self.with_netlink(move |host| find_other_interfaces(host, &host_interfaces)).await
    }
}

/// Returns the other interfaces of containers. The name of a host end stands for its container, both in
/// `host_interfaces` and as a key of the result.
///
/// # Errors
/// Returns an error if the kernel does not list the devices.
pub fn find_other_interfaces(
    host: &Netlink,
    host_interfaces: &BTreeSet<String>,
) -> Result<BTreeMap<String, Vec<OtherInterface>>, KernelError> {
    let host_ends = devices_with_alias(host)?;
    let mut found = BTreeMap::new();
    for end in host_ends.iter().filter(|end| host_interfaces.contains(&end.name)) {
        let Some(netns) = end.peer_netns else { continue };
        let own = own_interfaces(&host_ends, netns);
        let mut others = Vec::new();
        for device in devices_in(host, netns)? {
            if leads_out(&device) && !own.contains(&device.index) {
                others.push(OtherInterface { name: device.name, mac: device.mac });
            }
        }
        found.insert(end.name.clone(), others);
    }
    Ok(found)
}

/// Returns the indexes of weave's interfaces in the namespace with this ID.
fn own_interfaces(host_ends: &[FoundDevice], netns: i32) -> BTreeSet<u32> {
    host_ends.iter().filter(|end| end.peer_netns == Some(netns)).filter_map(|end| end.peer).collect()
}

/// Returns whether a device's packets continue in another namespace, as with veth, macvlan and ipvlan. A port
/// of a bridge in the container does not count, because it leads to a nested container.
const fn leads_out(device: &FoundDevice) -> bool {
    device.is_up && device.peer_netns.is_some() && device.bridge.is_none()
}

/// Returns the devices in the namespace with this ID, or none if the namespace has ended.
fn devices_in(host: &Netlink, netns: i32) -> Result<Vec<FoundDevice>, KernelError> {
    let request = LinkMessageBuilder::<LinkUnspec>::new()
        .append_extra_attribute(LinkAttribute::IfNetnsId(netns))
        .build();
    let messages = match host.list_objects("devices of a container", RouteNetlinkMessage::GetLink(request)) {
        // The kernel reports an unknown `IFLA_TARGET_NETNSID` as EINVAL.
        Err(error) if error.errno() == Some(Errno::INVAL) => Vec::new(),
        other => other?,
    };

    let mut devices = Vec::new();
    for message in &messages {
        if let RouteNetlinkMessage::NewLink(device) = message {
            devices.push(FoundDevice::from(device));
        }
    }
    Ok(devices)
}
