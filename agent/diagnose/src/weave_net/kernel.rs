//! Finds and removes the devices, Open vSwitch datapaths and ipsets of Weave Net over netlink.
//!
//! The *router* here is Weave Net's daemon. A *datapath* is a switch in the kernel, with which Weave Net
//! forwarded packets. Some names are the same for both programs. This agent's bridge and ports differ by
//! their device group.

use std::collections::BTreeMap;
use std::io;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::protocols::{NETLINK_GENERIC, NETLINK_NETFILTER, NETLINK_ROUTE};
use rustix::io::Errno;
use weave_kernel::names::{BRIDGE_GROUP, PORT_GROUP};
use weave_kernel::{Netlink, attributes, errno};
use weave_nftables::Message;
use weave_node::net::observe::{self, ObservedDevice, Shape};
use weave_node::net::reset;

/// Devices with unique names: the pairs between bridge and datapath, the tunnel, and the one that set the
/// bridge's MTU.
const DEVICES: [&str; 5] = [ROUTER_DEVICE, "vethwe-datapath", "vethwe-pcap", "vxlan-6784", "vethwedu"];
/// The bridge. This agent uses the name, too, unless it has second names.
const BRIDGE: &str = weave_proto::names::USUAL.bridge;
/// The port of the bridge that leads to the router.
const ROUTER_DEVICE: &str = "vethwe-bridge";
/// Prefix of the ports of pods. This agent uses it, too.
const POD_PORTS: &str = "vethwepl";
/// The datapath next to the bridge. Without a bridge, the datapath has the name [`BRIDGE`].
const DATAPATH: &str = "datapath";
/// The kind of the device of a datapath.
const OPEN_VSWITCH: &str = "openvswitch";

// These constants have their names from linux/netfilter/ipset/ip_set.h. The high byte of a command is the
// subsystem.
const NFNL_SUBSYS_IPSET: u16 = 6;
const IPSET_CMD_DESTROY: u16 = NFNL_SUBSYS_IPSET << 8 | 3;
const IPSET_CMD_LIST: u16 = NFNL_SUBSYS_IPSET << 8 | 7;
const IPSET_ATTR_PROTOCOL: u16 = 1;
const IPSET_ATTR_SETNAME: u16 = 2;
/// All kernels since 2.6.39 support this version of the protocol.
const IPSET_PROTOCOL_MIN: u8 = 6;

// These are from linux/genetlink.h and linux/openvswitch.h.
const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
/// The kernel's controller ignores the version of a request.
const CTRL_VERSION: u8 = 1;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const OVS_DATAPATH_FAMILY: &str = "ovs_datapath";
const OVS_DATAPATH_VERSION: u8 = 2;
const OVS_DP_CMD_DEL: u8 = 2;
const OVS_DP_ATTR_NAME: u16 = 1;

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

/// Returns whether the device between bridge and router exists. False if the devices cannot be listed,
/// because nothing then shows that Weave Net is there.
pub(super) fn has_router_port() -> bool {
    all_devices().is_ok_and(|devices| devices.contains_key(ROUTER_DEVICE))
}

/// Returns whether the node has the bridge of an agent with `--second-names`, which lets it run next to Weave
/// Net. False if the devices cannot be listed, so that commands fall back to the usual names.
pub fn has_second_bridge() -> bool {
    all_devices().is_ok_and(|devices| {
        devices.get(weave_proto::names::SECOND.bridge).is_some_and(|bridge| bridge.group == BRIDGE_GROUP)
    })
}

/// Returns the index of Weave Net's bridge. `None` if the node has none.
pub fn bridge_index() -> io::Result<Option<u32>> {
    let devices = all_devices()?;
    let (Some(bridge), Some(router)) = (devices.get(BRIDGE), devices.get(ROUTER_DEVICE)) else {
        return Ok(None);
    };
    let is_legacy = bridge.group != BRIDGE_GROUP && router.master == Some(bridge.index);
    Ok(if is_legacy { Some(bridge.index) } else { None })
}

/// Removes the bridge of Weave Net, with its addresses, routes and offload settings. Returns whether there
/// was one.
pub fn remove_bridge() -> io::Result<bool> {
    let Some(index) = bridge_index()? else { return Ok(false) };
    reset::delete_device(BRIDGE, index).map_err(io::Error::other)?;
    Ok(true)
}

/// Returns the number of Weave Net's pods that have lost their bridge.
pub fn detached_ports() -> io::Result<usize> {
    let is_detached = |(name, device): &(String, ObservedDevice)| {
        name.starts_with(POD_PORTS) && device.master.is_none() && device.group != PORT_GROUP
    };
    Ok(all_devices()?.into_iter().filter(is_detached).count())
}

/// Returns those devices that belong to Weave Net: first the ports, then the datapath, and the bridge last.
fn select(devices: &BTreeMap<String, ObservedDevice>) -> Vec<Device> {
    let mut found: Vec<_> = devices
        .iter()
        .filter(|(name, device)| is_legacy(name, device))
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
fn is_legacy(name: &str, device: &ObservedDevice) -> bool {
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

/// Removes a datapath and its device. Only Open vSwitch's netlink family can do that.
fn remove_datapath(name: &str) -> io::Result<()> {
    let socket = Netlink::open(NETLINK_GENERIC)?;
    let family = open_vswitch_family(&socket)?;
    let mut request =
        generic_message(family, NLM_F_REQUEST | NLM_F_ACK, OVS_DP_CMD_DEL, OVS_DATAPATH_VERSION);
    // Open vSwitch's header: the index of the device, or 0 if the name follows.
    request.raw(&0_u32.to_ne_bytes());
    request.text(OVS_DP_ATTR_NAME, name);
    execute(&socket, request)
}

/// Returns the number of Open vSwitch's family. Generic netlink numbers its families at run time.
fn open_vswitch_family(socket: &Netlink) -> io::Result<u16> {
    let mut request = generic_message(GENL_ID_CTRL, NLM_F_REQUEST, CTRL_CMD_GETFAMILY, CTRL_VERSION);
    request.text(CTRL_ATTR_FAMILY_NAME, OVS_DATAPATH_FAMILY);
    let answer = socket.get(&request.finish())?;

    let mut family = None;
    attributes(answer.attributes(), |kind, value| {
        if kind == CTRL_ATTR_FAMILY_ID {
            family = value.try_into().ok().map(u16::from_ne_bytes);
        }
    });
    family.ok_or_else(|| io::Error::other("the kernel does not know the Open vSwitch family"))
}

/// Starts a message with a `struct genlmsghdr`, whose last two bytes are reserved.
fn generic_message(family: u16, flags: u16, command: u8, version: u8) -> Message {
    Message::with_header(family, flags, [command, version, 0, 0])
}

/// Returns the names of the ipsets of Weave Net.
pub(super) fn sets() -> io::Result<Vec<String>> {
    let mut request = Message::new(IPSET_CMD_LIST, NLM_F_REQUEST | NLM_F_DUMP, 0);
    request.bytes(IPSET_ATTR_PROTOCOL, &[IPSET_PROTOCOL_MIN]);
    let answers = match Netlink::open(NETLINK_NETFILTER)?.dump(&request.finish()) {
        Ok(answers) => answers,
        // The kernel does not support ipsets.
        Err(error) if matches!(errno(&error), Some(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOENT)) => {
            return Ok(Vec::new());
        }
        Err(error) => return Err(error),
    };

    let mut names: Vec<String> = Vec::new();
    for answer in answers {
        attributes(answer.attributes(), |kind, value| {
            let name = String::from_utf8_lossy(value).trim_end_matches('\0').to_owned();
            let is_legacy = name.starts_with("weave-") || name == "weaver-no-masq-local";
            if kind == IPSET_ATTR_SETNAME && is_legacy && !names.contains(&name) {
                names.push(name);
            }
        });
    }
    Ok(names)
}

/// Destroys an ipset. This fails while a rule or another set uses it.
pub(super) fn remove_set(name: &str) -> io::Result<()> {
    let mut request = Message::new(IPSET_CMD_DESTROY, NLM_F_REQUEST | NLM_F_ACK, 0);
    request.bytes(IPSET_ATTR_PROTOCOL, &[IPSET_PROTOCOL_MIN]);
    request.text(IPSET_ATTR_SETNAME, name);
    execute(&Netlink::open(NETLINK_NETFILTER)?, request)
}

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
