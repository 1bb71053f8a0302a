//! Removes an Open vSwitch datapath over generic netlink.

use std::io;

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_GENERIC;
use weave_kernel::{Netlink, attribute};
use weave_nftables::Message;

use super::execute;

// These are from linux/genetlink.h and linux/openvswitch.h.
const GENL_ID_CTRL: u16 = libc::GENL_ID_CTRL as u16;
const CTRL_CMD_GETFAMILY: u8 = libc::CTRL_CMD_GETFAMILY as u8;
/// The kernel's controller ignores the version of a request.
const CTRL_VERSION: u8 = 1;
const CTRL_ATTR_FAMILY_ID: u16 = libc::CTRL_ATTR_FAMILY_ID as u16;
const CTRL_ATTR_FAMILY_NAME: u16 = libc::CTRL_ATTR_FAMILY_NAME as u16;
const OVS_DATAPATH_FAMILY: &str = "ovs_datapath";
const OVS_DATAPATH_VERSION: u8 = 2;
const OVS_DP_CMD_DEL: u8 = 2;
const OVS_DP_ATTR_NAME: u16 = 1;

/// Removes a datapath and its device. Only Open vSwitch's netlink family can do that.
pub(super) fn remove_datapath(name: &str) -> io::Result<()> {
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

    let id = attribute(answer.attributes(), CTRL_ATTR_FAMILY_ID);
    let family = id.and_then(|id| id.try_into().ok()).map(u16::from_ne_bytes);
    family.ok_or_else(|| io::Error::other("the kernel does not know the Open vSwitch family"))
}

/// Starts a message with a `struct genlmsghdr`, whose last two bytes are reserved.
fn generic_message(family: u16, flags: u16, command: u8, version: u8) -> Message {
    Message::with_header(family, flags, [command, version, 0, 0])
}
