//! Access to the kernel's connection tracking by netlink.
//!
//! This file has the read-only queries. Its submodules delete entries, label them, and prepare a
//! [`Connection`] for packets that bypass the tracking.

use std::io;
use std::net::SocketAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_NETFILTER;
use weave_nftables::uapi::NFPROTO_IPV4;
use weave_nftables::{IpFamily, Message};

pub use self::connection::Connection;
pub use self::delete::{delete_connections, delete_entries, delete_udp_entries, delete_untranslated};
pub use self::entry::Tuple;
use self::entry::{SUBSYSTEM, for_each_entry, list_all, tuples};
pub use self::label::{Connections, LabelChanges, set_label};
pub use self::open::{OpenConnection, for_each_open};
use crate::Netlink;
use crate::uapi::IPCTNL_MSG_CT_GET_STATS;

mod connection;
mod delete;
mod entry;
mod label;
mod open;
mod timeout;

/// Calls `on_entry` with the original direction and the direction of the replies of each tracked connection.
pub fn for_each_connection(netfilter: &Netlink, mut on_entry: impl FnMut(Tuple, Tuple)) -> io::Result<()> {
    for family in [IpFamily::V4, IpFamily::V6] {
        for_each_entry(netfilter, &list_all(family), |entry| {
            if let Some((original, replies)) = tuples(entry) {
                on_entry(original, replies);
            }
        })?;
    }
    Ok(())
}

/// Sends a request without an effect. It fails if the kernel cannot list connections by netlink.
pub fn probe(netfilter: &Netlink) -> io::Result<()> {
    let request = Message::new(SUBSYSTEM | IPCTNL_MSG_CT_GET_STATS, NLM_F_REQUEST | NLM_F_ACK, NFPROTO_IPV4);
    netfilter.get(&request.finish())?;
    Ok(())
}

/// Returns the address and port to which the destination of a connection was translated. `None` if it was not
/// translated, or the kernel does not know the connection. The kernel keeps a connection only if its first
/// packet is not dropped on this node.
pub fn translated_destination(
    protocol: u8,
    source: SocketAddr,
    destination: SocketAddr,
) -> io::Result<Option<SocketAddr>> {
    let tuple = Tuple {
        source: source.ip(),
        destination: destination.ip(),
        protocol,
        source_port: source.port(),
        destination_port: destination.port(),
    };
    let netfilter = Netlink::open(NETLINK_NETFILTER)?;
    let Some(Connection { replies, .. }) = Connection::find(&netfilter, tuple)? else { return Ok(None) };

    let translated = SocketAddr::new(replies.source, replies.source_port);
    Ok(if translated == destination { None } else { Some(translated) })
}

#[cfg(test)]
mod samples;
