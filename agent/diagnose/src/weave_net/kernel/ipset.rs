//! Lists and destroys the ipsets of Weave Net over netlink.

use std::io;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::io::Errno;
use weave_kernel::{Netlink, attributes, errno};
use weave_nftables::Message;

use super::execute;

// These constants have their names from linux/netfilter/ipset/ip_set.h and the headers of netfilter.
const NFNL_SUBSYS_IPSET: u16 = libc::NFNL_SUBSYS_IPSET as u16;
const IPSET_CMD_DESTROY: u16 = 3;
const IPSET_CMD_LIST: u16 = 7;
const IPSET_ATTR_PROTOCOL: u16 = 1;
const IPSET_ATTR_SETNAME: u16 = 2;
/// All kernels since 2.6.39 support this version of the protocol.
const IPSET_PROTOCOL_MIN: u8 = 6;
/// Selects the sets of all address families (linux/netfilter.h).
const NFPROTO_UNSPEC: u8 = libc::NFPROTO_UNSPEC as u8;

/// Returns the names of the ipsets of Weave Net.
pub(crate) fn sets() -> io::Result<Vec<String>> {
    let mut request = Message::new(message_type(IPSET_CMD_LIST), NLM_F_REQUEST | NLM_F_DUMP, NFPROTO_UNSPEC);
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
        for (kind, value) in attributes(answer.attributes()) {
            if kind != IPSET_ATTR_SETNAME {
                continue;
            }
            let name = String::from_utf8_lossy(value).trim_end_matches('\0').to_owned();
            // A large set takes several messages, each with its name.
            if belongs_to_weave_net(&name) && !names.contains(&name) {
                names.push(name);
            }
        }
    }
    Ok(names)
}

fn belongs_to_weave_net(name: &str) -> bool {
    name.starts_with("weave-") || name == "weaver-no-masq-local"
}

/// Destroys an ipset. This fails while a rule or another set uses it.
pub(crate) fn remove_set(name: &str) -> io::Result<()> {
    let mut request =
        Message::new(message_type(IPSET_CMD_DESTROY), NLM_F_REQUEST | NLM_F_ACK, NFPROTO_UNSPEC);
    request.bytes(IPSET_ATTR_PROTOCOL, &[IPSET_PROTOCOL_MIN]);
    request.text(IPSET_ATTR_SETNAME, name);
    execute(&Netlink::open(NETLINK_NETFILTER)?, request)
}

/// Returns the netlink message type of a command. Its high byte is the subsystem.
const fn message_type(command: u16) -> u16 {
    (NFNL_SUBSYS_IPSET << 8) | command
}
