//! *Cuts* (stops) the existing connections that the policies forbid. The policies' nftables table
//! ([`super::table`]) judges only the first packet of each.

use std::io;
use std::net::IpAddr;

use weave_kernel::Netlink;
use weave_kernel::conntrack::{self, Connections, Tuple};
use weave_policy::{Packet, nftables};

/// How many connections [`cut_forbidden`] stopped and resumed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct CutCounts {
    pub(super) stopped: usize,
    pub(super) resumed: usize,
}

/// Stops the `connections` whose first packet `is_allowed` refuses, and lets the others continue. It also
/// gets the destination before translation.
///
/// Forbidden connections get a label, and the table drops their packets in both directions. Deleting their
/// tracking entries would not stop them: the next packet from the server creates the entry again with the
/// roles reversed, and the policies may allow a connection from the server to the client. Only connections
/// from before the table existed have no room for a label, so their entries are deleted.
///
/// # Errors
/// Returns an error if the connections cannot be listed or changed.
pub(super) fn cut_forbidden(
    netfilter: &Netlink,
    connections: Connections<'_>,
    mut is_allowed: impl FnMut(&Packet, IpAddr) -> bool,
) -> io::Result<CutCounts> {
    let is_forbidden = |original: Tuple, replies: Tuple| {
        // The table sees the translated destination, from which replies come, and the original source.
        !is_allowed(
            &Packet {
                source: original.source,
                destination: replies.source,
                protocol: nftables::protocol(original.protocol),
                port: replies.source_port,
            },
            original.destination,
        )
    };
    let changes = conntrack::set_label(netfilter, connections, nftables::FORBIDDEN, is_forbidden)?;
    Ok(CutCounts { stopped: changes.labelled, resumed: changes.cleared })
}
