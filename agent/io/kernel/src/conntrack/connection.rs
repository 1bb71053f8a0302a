//! Reads single connections, and prepares them for packets that bypass the tracking.
//!
//! The eBPF fast path forwards most packets of a busy connection past connection tracking. The kernel then
//! finds *gaps* in TCP's sequence numbers, and would treat the next packets as invalid.

use std::io;

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST};
use rustix::io::Errno;
use weave_nftables::uapi::IPPROTO_UDP;
use weave_nftables::{IpFamily, Message};

use super::entry::{SUBSYSTEM, Tuple, change, for_each_entry, list_all, read_number, request_for, tuples};
use super::timeout::TimeoutSetting;
use crate::uapi::{
    CTA_HELP, CTA_LABELS, CTA_MARK, CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_FLAGS_ORIGINAL,
    CTA_PROTOINFO_TCP_FLAGS_REPLY, CTA_PROTOINFO_TCP_STATE, CTA_SEQ_ADJ_ORIG, CTA_SEQ_ADJ_REPLY, CTA_TIMEOUT,
    CTA_TUPLE_ORIG, CTA_ZONE, IP_CT_TCP_FLAG_BE_LIBERAL, IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED,
    IP_CT_TCP_FLAG_MAXACK_SET, IPCTNL_MSG_CT_GET, IPCTNL_MSG_CT_NEW, TCP_CONNTRACK_CLOSE,
    TCP_CONNTRACK_CLOSE_WAIT, TCP_CONNTRACK_ESTABLISHED, TCP_CONNTRACK_FIN_WAIT,
};
use crate::{Netlink, attribute, errno};

/// The offsets of sequence numbers in each direction, which a helper or SYNPROXY causes.
const SEQUENCE_OFFSETS: [u16; 2] = [CTA_SEQ_ADJ_ORIG, CTA_SEQ_ADJ_REPLY];
const TCP_FLAGS: [u16; 2] = [CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, CTA_PROTOINFO_TCP_FLAGS_REPLY];
/// The flags that harm a connection with gaps. The first shortens the timeout to five minutes, until the last
/// data is acknowledged. The second makes a reset invalid if its sequence number is before the last
/// acknowledgement that the kernel has seen. The numbers wrap around, so after a long gap that can hit a
/// valid reset.
const STRICT_FLAGS: u8 = IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED | IP_CT_TCP_FLAG_MAXACK_SET;
/// A `struct nf_ct_tcp_flags` that relaxes the checks and clears [`STRICT_FLAGS`]: the new flags, and the mask of
/// those to change.
const TOLERANT_FLAGS: [u8; 2] = [IP_CT_TCP_FLAG_BE_LIBERAL, IP_CT_TCP_FLAG_BE_LIBERAL | STRICT_FLAGS];

/// How many seconds a connection is tracked after a reset.
const RESET_TIMEOUT: u32 = 10;

/// What the kernel knows about a TCP connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Tcp {
    pub(super) state: u8,
    /// The flags of both directions.
    pub(super) flags: u8,
    /// The seconds until the kernel forgets the connection.
    timeout: u32,
}

impl Tcp {
    /// Returns whether the connection was made to tolerate gaps, and later packets have set [`STRICT_FLAGS`] again.
    const fn is_strict_after_gaps(self) -> bool {
        let tolerates_gaps = self.flags & IP_CT_TCP_FLAG_BE_LIBERAL != 0;
        let is_strict_again = self.flags & STRICT_FLAGS != 0;
        tolerates_gaps && is_strict_again
    }

    /// Returns `None` for the entry of another protocol.
    pub(super) fn read(entry: &[u8]) -> Option<Self> {
        let list = attribute(attribute(entry, CTA_PROTOINFO)?, CTA_PROTOINFO_TCP)?;
        let first_byte = |kind| attribute(list, kind)?.first().copied();
        let of_original = first_byte(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL).unwrap_or(0);
        let of_replies = first_byte(CTA_PROTOINFO_TCP_FLAGS_REPLY).unwrap_or(0);
        let timeout = read_number(entry, CTA_TIMEOUT).unwrap_or(0);
        Some(Self { state: first_byte(CTA_PROTOINFO_TCP_STATE)?, flags: of_original | of_replies, timeout })
    }
}

/// A change of a TCP connection. Each also sets the flags that tolerate gaps. Timeouts are in seconds.
#[derive(Clone, Copy)]
enum TcpChange {
    FlagsOnly,
    Timeout(u32),
    State { state: u8, timeout: u32 },
}

/// A tracked connection.
#[derive(Debug, Clone)]
pub struct Connection {
    /// The packets of the client, before translation.
    pub original: Tuple,
    /// The packets of the server, before translation.
    pub replies: Tuple,
    /// Whether it is UDP or established TCP, without sequence offsets, a mark, a label, a helper or a zone.
    pub is_plain: bool,
    tcp: Option<Tcp>,
    entry: Vec<u8>,
}

impl Connection {
    /// Returns the connection that has these packets in one of its directions.
    pub fn find(netfilter: &Netlink, packets: Tuple) -> io::Result<Option<Self>> {
        // The kernel marks the entry as a part of a list that it does not end. So the acknowledgement marks
        // the end.
        let mut request = Message::new(
            SUBSYSTEM | IPCTNL_MSG_CT_GET,
            NLM_F_REQUEST | NLM_F_ACK,
            IpFamily::of(packets.source).number(),
        );
        request.nest(CTA_TUPLE_ORIG, |tuple| packets.encode(tuple));
        match netfilter.get(&request.finish()) {
            Ok(entry) => Ok(Self::read(entry.attributes())),
            Err(error) if errno(&error) == Some(Errno::NOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the connections that may need [`Self::end_gaps`].
    pub fn with_gaps(netfilter: &Netlink) -> io::Result<Vec<Self>> {
        let mut found = Vec::new();
        for family in [IpFamily::V4, IpFamily::V6] {
            for_each_entry(netfilter, &list_all(family), |entry| {
                if let Some(connection) = Self::read(entry)
                    && connection.tcp.is_some_and(Tcp::is_strict_after_gaps)
                {
                    found.push(connection);
                }
            })?;
        }
        Ok(found)
    }

    fn read(entry: &[u8]) -> Option<Self> {
        let (original, replies) = tuples(entry)?;
        let tcp = Tcp::read(entry);
        let is_established = tcp.is_some_and(|tcp| tcp.state == TCP_CONNTRACK_ESTABLISHED);
        let is_plain = !is_used_by_others(entry) && (original.protocol == IPPROTO_UDP || is_established);
        Some(Self { original, replies, is_plain, tcp, entry: entry.to_vec() })
    }

    /// Returns the addresses and ports that the packets of one direction have after NAT: the other direction,
    /// reversed.
    pub fn translate(&self, packets: Tuple) -> Tuple {
        let other = if packets == self.original { self.replies } else { self.original };
        Tuple {
            source: other.destination,
            destination: other.source,
            source_port: other.destination_port,
            destination_port: other.source_port,
            ..other
        }
    }

    /// Makes the kernel accept the packets of a TCP connection of which it sees only some. Later packets can
    /// undo a part of this. So repeat it after each gibibyte, and call [`Self::end_gaps`] after the last gap.
    pub fn tolerate_gaps(&self, netfilter: &Netlink) -> io::Result<()> {
        if self.tcp.is_some() { self.change_tcp(netfilter, TcpChange::FlagsOnly) } else { Ok(()) }
    }

    /// Gives an open TCP connection the state and the timeout that it would have if the kernel had seen all
    /// packets.
    pub fn end_gaps(&self, netfilter: &Netlink) -> io::Result<()> {
        let Some(tcp) = self.tcp else { return Ok(()) };
        // A reset after a gap shows only in the timeout, not in the state: see `end_after_reset`.
        let was_reset = tcp.timeout <= RESET_TIMEOUT;
        if was_reset {
            return Ok(());
        }
        match tcp.state {
            TCP_CONNTRACK_ESTABLISHED => {
                let timeout = TimeoutSetting::TcpEstablished.read()?;
                self.change_tcp(netfilter, TcpChange::Timeout(timeout))
            }
            // The kernel has probably missed the acknowledgement of the FIN.
            TCP_CONNTRACK_FIN_WAIT | TCP_CONNTRACK_CLOSE_WAIT => {
                let timeout = TimeoutSetting::TcpCloseWait.read()?;
                self.change_tcp(netfilter, TcpChange::State { state: TCP_CONNTRACK_CLOSE_WAIT, timeout })
            }
            _ => Ok(()),
        }
    }

    /// Undoes the effect of a FIN or a reset that has not ended the TCP connection for its receiver.
    pub fn keep_open(&self, netfilter: &Netlink) -> io::Result<()> {
        match self.tcp.map(|tcp| tcp.state) {
            Some(
                TCP_CONNTRACK_ESTABLISHED
                | TCP_CONNTRACK_FIN_WAIT
                | TCP_CONNTRACK_CLOSE_WAIT
                | TCP_CONNTRACK_CLOSE,
            ) => {
                let timeout = TimeoutSetting::TcpEstablished.read()?;
                self.change_tcp(netfilter, TcpChange::State { state: TCP_CONNTRACK_ESTABLISHED, timeout })
            }
            _ => Ok(()),
        }
    }

    /// Lets the kernel forget a TCP connection soon, unless another packet follows. After a gap, a reset has
    /// an unexpected sequence number. The connection then stays established, and newer kernels give it the
    /// same timeout as an open one with gaps.
    pub fn end_after_reset(&self, netfilter: &Netlink) -> io::Result<()> {
        self.change_tcp(netfilter, TcpChange::Timeout(RESET_TIMEOUT))
    }

    fn change_tcp(&self, netfilter: &Netlink, tcp_change: TcpChange) -> io::Result<()> {
        let mut request = request_for(&self.entry, self.original, IPCTNL_MSG_CT_NEW);
        if let TcpChange::Timeout(timeout) | TcpChange::State { timeout, .. } = tcp_change {
            request.number(CTA_TIMEOUT, timeout);
        }
        request.nest(CTA_PROTOINFO, |protocols| {
            protocols.nest(CTA_PROTOINFO_TCP, |tcp| {
                if let TcpChange::State { state, .. } = tcp_change {
                    tcp.bytes(CTA_PROTOINFO_TCP_STATE, &[state]);
                }
                for direction in TCP_FLAGS {
                    tcp.bytes(direction, &TOLERANT_FLAGS);
                }
            });
        });
        change(netfilter, &[request.finish()])
    }
}

/// Returns whether a connection has offsets of sequence numbers, a mark, a label, a helper or a zone.
fn is_used_by_others(entry: &[u8]) -> bool {
    if SEQUENCE_OFFSETS.into_iter().any(|kind| attribute(entry, kind).is_some()) {
        return true;
    }
    // The kernel may list an unset value, such as the mark, as zero.
    [CTA_MARK, CTA_LABELS, CTA_HELP, CTA_ZONE]
        .into_iter()
        .filter_map(|kind| attribute(entry, kind))
        .any(|value| value.iter().any(|&byte| byte != 0))
}

#[cfg(test)]
mod tests;
