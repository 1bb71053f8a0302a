//! Lists the connections that are open, and says when each had its last packet.
//!
//! The kernel reports only the time until it forgets a connection. Each packet sets that to a *timeout*,
//! which depends on the protocol and the state. So the difference between the two is the time since the last
//! packet.

use std::io;
use std::time::Duration;

use weave_nftables::IpFamily;
use weave_nftables::uapi::IPPROTO_UDP;

use super::connection::Tcp;
use super::entry::{Tuple, for_each_entry, has_label, list_all, read_number, tuples};
use super::timeout::TimeoutSetting;
use crate::Netlink;
use crate::uapi::{
    CTA_STATUS, CTA_TIMEOUT, IP_CT_TCP_FLAG_BE_LIBERAL, IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED,
    IP_CT_TCP_FLAG_WINDOW_SCALE, IPS_ASSURED, TCP_CONNTRACK_ESTABLISHED,
};

/// The timeout of a TCP connection whose last data the kernel has not seen acknowledged, in seconds.
const UNACKNOWLEDGED_TIMEOUT: u32 = 300;

/// A connection that has not ended.
#[derive(Debug, Clone, Copy)]
pub struct OpenConnection {
    /// The packets of the client, before translation.
    pub original: Tuple,
    /// The packets of the server, before translation.
    pub replies: Tuple,
    /// The time since its last packet, in whole seconds. `None` if that time is unknown.
    pub idle: Option<Duration>,
    /// Whether both ends use it.
    pub is_assured: bool,
    /// Whether the kernel has missed the handshake of TCP. It then takes the end that has sent first for the
    /// client.
    pub is_picked_up: bool,
}

/// The node's timeouts in seconds.
struct Timeouts {
    tcp: u32,
    udp: u32,
    assured_udp: u32,
}

/// Calls `found` with each open connection that lacks the label `excluded`.
pub fn for_each_open(
    netfilter: &Netlink,
    excluded: [u8; 16],
    mut found: impl FnMut(OpenConnection),
) -> io::Result<()> {
    let timeouts = Timeouts {
        tcp: TimeoutSetting::TcpEstablished.read()?,
        udp: TimeoutSetting::Udp.read()?,
        assured_udp: TimeoutSetting::UdpStream.read()?,
    };

    for family in [IpFamily::V4, IpFamily::V6] {
        for_each_entry(netfilter, &list_all(family), |entry| {
            if !has_label(entry, excluded)
                && let Some(connection) = read(entry, &timeouts)
            {
                found(connection);
            }
        })?;
    }
    Ok(())
}

/// Returns `None` for a connection that is not established, or has ended.
fn read(entry: &[u8], timeouts: &Timeouts) -> Option<OpenConnection> {
    let (original, replies) = tuples(entry)?;
    let left = read_number(entry, CTA_TIMEOUT)?;
    let is_assured = read_number(entry, CTA_STATUS)? & IPS_ASSURED != 0;

    let tcp = Tcp::read(entry);
    let is_udp = original.protocol == IPPROTO_UDP;
    let is_open = match tcp {
        Some(tcp) => tcp.state == TCP_CONNTRACK_ESTABLISHED && is_assured,
        None => is_udp || is_assured,
    };
    if !is_open {
        return None;
    }

    let known_timeout = match tcp {
        Some(tcp) if may_have_short_timeout(tcp, left) => None,
        Some(_) => Some(timeouts.tcp),
        None if is_udp && is_assured => Some(timeouts.assured_udp),
        None if is_udp => Some(timeouts.udp),
        None => None,
    };
    // The kernel rounds `left` down. Subtract a second, so that a packet never seems older than it is.
    let idle = known_timeout
        .map(|timeout| Duration::from_secs(timeout.saturating_sub(left).saturating_sub(1).into()));

    let is_picked_up = tcp.is_some_and(lacks_handshake);
    Some(OpenConnection { original, replies, idle, is_assured, is_picked_up })
}

/// Returns whether the seconds that are `left` may count from [`UNACKNOWLEDGED_TIMEOUT`]. The kernel uses that
/// while it has missed packets, or waits for an acknowledgement.
const fn may_have_short_timeout(tcp: Tcp, left: u32) -> bool {
    tcp.flags & (IP_CT_TCP_FLAG_BE_LIBERAL | IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED) != 0
        && left <= UNACKNOWLEDGED_TIMEOUT
}

/// Returns whether the kernel has missed the handshake. It then relaxes its checks, and has not seen the
/// window scale option, which all of today's systems send.
const fn lacks_handshake(tcp: Tcp) -> bool {
    tcp.flags & (IP_CT_TCP_FLAG_BE_LIBERAL | IP_CT_TCP_FLAG_WINDOW_SCALE) == IP_CT_TCP_FLAG_BE_LIBERAL
}

#[cfg(test)]
mod tests;
