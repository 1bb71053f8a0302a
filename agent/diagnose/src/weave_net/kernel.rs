//! Finds and removes the devices of Weave Net over netlink.
//!
//! The *router* here is Weave Net's daemon. A *datapath* is a switch in the kernel, with which Weave Net
//! forwarded packets. Some names are the same for both programs. This agent's bridge and ports differ by
//! their device group.

mod datapath;
mod ipset;

use std::collections::BTreeMap;
use std::io;

use netlink_sys::protocols::NETLINK_ROUTE;
use weave_kernel::Netlink;
use weave_kernel::names::{BRIDGE_GROUP, PORT_GROUP};
use weave_nftables::Message;
use weave_node::net::observe::{self, ObservedDevice, Shape};
use weave_node::net::reset;

use self::datapath::remove_datapath;

pub(super) use self::ipset::{remove_set, sets};

/// Devices with unique names: the pairs between bridge and datapath, the tunnel, and the one that set the
/// bridge's MTU.
const DEVICES: [&str; 5] = [ROUTER_DEVICE, "vethwe-datapath", "vethwe-pcap", "vxlan-6784", "vethwedu"];
/// The bridge. This agent uses the name, too, unless it runs with `--second-names`.
const BRIDGE: &str = weave_proto::names::USUAL.bridge;
/// The port of the bridge that leads to the router.
const ROUTER_DEVICE: &str = "vethwe-bridge";
/// Prefix of the ports of pods. This agent uses it, too.
const POD_PORT_PREFIX: &str = "vethwepl";
/// The datapath next to the bridge. Without a bridge, the datapath has the name [`BRIDGE`].
const DATAPATH: &str = "datapath";
/// The kind of the device of a datapath.
const OPEN_VSWITCH: &str = "openvswitch";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    pub(super) name: String,
    index: u32,
    pub(super) is_datapath: bool,
}

/// Returns the devices in the order in which they must be removed.
pub(super) fn devices() -> io::Result<Vec<Device>> {
    Ok(select(&all_devices()?))
}

fn all_devices() -> io::Result<BTreeMap<String, ObservedDevice>> {
    observe::devices(&Netlink::open(NETLINK_ROUTE)?).map_err(io::Error::other)
}

/// Returns whether the device between bridge and router exists.
pub(super) fn has_router_device() -> io::Result<bool> {
    Ok(all_devices()?.contains_key(ROUTER_DEVICE))
}

/// Returns whether the node has the bridge of an agent with `--second-names`, which lets it run next to Weave
/// Net. False if the devices cannot be listed, so that commands fall back to the usual names.
pub fn has_second_bridge() -> bool {
    match all_devices() {
        Ok(devices) => {
            devices.get(weave_proto::names::SECOND.bridge).is_some_and(|bridge| bridge.group == BRIDGE_GROUP)
        }
        Err(error) => {
            tracing::debug!(%error, "cannot look for the agent's bridge");
            false
        }
    }
}

/// Returns the index of Weave Net's bridge. `None` if the node has none.
pub fn bridge_index() -> io::Result<Option<u32>> {
    let devices = all_devices()?;
    let (Some(bridge), Some(router)) = (devices.get(BRIDGE), devices.get(ROUTER_DEVICE)) else {
        return Ok(None);
    };
    let belongs_to_weave_net = bridge.group != BRIDGE_GROUP && router.master == Some(bridge.index);
    Ok(if belongs_to_weave_net { Some(bridge.index) } else { None })
}

/// Removes the bridge of Weave Net, with its addresses, routes and offload settings. Returns whether there
/// was one.
pub fn remove_bridge() -> io::Result<bool> {
    let Some(index) = bridge_index()? else { return Ok(false) };
    reset::delete_device(BRIDGE, index).map_err(io::Error::other)?;
    Ok(true)
}

/// Returns the number of Weave Net's pods that have lost their bridge.
pub fn count_detached_ports() -> io::Result<usize> {
    let is_detached = |(name, device): &(String, ObservedDevice)| {
        name.starts_with(POD_PORT_PREFIX) && device.master.is_none() && device.group != PORT_GROUP
    };
    Ok(all_devices()?.into_iter().filter(is_detached).count())
}

/// Returns those devices that belong to Weave Net: first the ports, then the datapath, and the bridge last.
fn select(devices: &BTreeMap<String, ObservedDevice>) -> Vec<Device> {
    let mut found: Vec<_> = devices
        .iter()
        .filter(|(name, device)| belongs_to_weave_net(name, device))
        .map(|(name, device)| Device {
            name: name.clone(),
            index: device.index,
            is_datapath: device.kind == OPEN_VSWITCH,
        })
        .collect();
    found.sort_by_key(|device| (device.name == BRIDGE, device.is_datapath));
    found
}

/// Returns whether Weave Net has created this device.
fn belongs_to_weave_net(name: &str, device: &ObservedDevice) -> bool {
    match name {
        // This agent creates its bridge with its own group.
        BRIDGE => {
            device.kind == OPEN_VSWITCH
                || (matches!(device.shape, Shape::Bridge { .. }) && device.group != BRIDGE_GROUP)
        }
        DATAPATH => device.kind == OPEN_VSWITCH,
        name => DEVICES.contains(&name),
    }
}

/// Removes a device. It is no error if the device is gone, because devices of a pair disappear together.
pub(super) fn remove_device(device: &Device) -> io::Result<()> {
    if device.is_datapath {
        return remove_datapath(&device.name);
    }
    reset::delete_device(&device.name, device.index).map_err(io::Error::other)
}

/// Sends one request, and waits for the kernel's acknowledgement.
fn execute(socket: &Netlink, request: Message) -> io::Result<()> {
    socket.requests(&[request.finish()])?.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_of_this_agent_are_kept_and_the_bridge_goes_last() {
        let device = |kind: &str, group, shape| ObservedDevice {
            kind: kind.to_owned(),
            group,
            shape,
            ..ObservedDevice::default()
        };
        let bridge = || Shape::Bridge { plain: true, filters_vlans: false };
        let mut devices = BTreeMap::from([
            (BRIDGE.to_owned(), device("bridge", 0, bridge())),
            ("vethwe-bridge".to_owned(), device("veth", 0, Shape::Other)),
            ("vethweplours".to_owned(), device("veth", 0, Shape::Other)),
            (DATAPATH.to_owned(), device(OPEN_VSWITCH, 0, Shape::Other)),
        ]);
        let names = |devices: &BTreeMap<String, ObservedDevice>| {
            select(devices).into_iter().map(|device| device.name).collect::<Vec<_>>()
        };
        assert_eq!(names(&devices), ["vethwe-bridge", DATAPATH, BRIDGE]);
        devices.insert(BRIDGE.to_owned(), device("bridge", BRIDGE_GROUP, bridge()));
        devices.insert(DATAPATH.to_owned(), device("dummy", 0, Shape::Other));
        assert_eq!(names(&devices), ["vethwe-bridge"]);
    }
}
