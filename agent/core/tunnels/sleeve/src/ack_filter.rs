//! Finds TCP ACKs that need not be sent because a newer ACK contains the same information.
//!
//! A TCP receiver acknowledges each GSO packet. Often, several ACKs of one flow wait for the next record. The
//! newest ACK replaces the others, so they need no encryption and no processing at the other node. RFC 3449
//! section 5.2.1 describes such a filter.
//!
//! An ACK is superseded only if no information is lost. Both packets must be pure ACKs of the same flow:
//! without payload, other flags, or options except timestamps. The newer one must acknowledge *more* bytes.
//! So duplicate ACKs, selective ACKs, window updates, ECN echoes and keepalive probes are all sent.

use std::ops::Range;

use etherparse::{Ipv4Header, Ipv6Header, TcpHeader};

use crate::inner_headers::{
    IPV4_ADDRESSES, IPV4_FRAGMENT_TO_PROTOCOL, IPV4_ID, InnerHeaders, TCP_ACK, TCP_FLAGS, Transport,
};

/// The start of the timestamps option: two bytes of padding, kind 8, length 10.
const TIMESTAMPS: [u8; 4] = [1, 1, 8, 10];
/// The option ends with two timestamps of 32 bits.
const TCP_LEN_WITH_TIMESTAMPS: usize = TcpHeader::MIN_LEN + TIMESTAMPS.len() + 2 * size_of::<u32>();
/// The bits after the header's length that are reserved for further flags.
const TCP_RESERVED_BITS: u8 = 0x0f;

// Positions in the TCP header.
const TCP_PORTS_AND_SEQUENCE: Range<usize> = 0..8;
const TCP_ACK_NUMBER: usize = 8;
const TCP_LEN_AND_FLAGS: Range<usize> = 12..14;
/// Position of the sender's timestamp in a TCP header whose only option is timestamps.
const TCP_TIMESTAMP: usize = 24;

/// Returns true if the packet `newer` contains all information of the packet `older`. `inner` describes the
/// headers of `newer`.
#[inline]
pub(crate) fn supersedes(inner: &InnerHeaders, newer: &[u8], older: &[u8]) -> bool {
    let ip_len = if inner.is_ipv4() { Ipv4Header::MIN_LEN } else { Ipv6Header::LEN };
    let are_bare_headers = inner.transport == Transport::Tcp
        && inner.header_len == newer.len()
        && inner.claimed_len == newer.len()
        && newer.len() == older.len()
        && inner.ip_len == ip_len;
    if !are_bare_headers {
        return false;
    }

    let (newer_ip, newer_tcp) = newer.split_at(ip_len);
    let (older_ip, older_tcp) = older.split_at(ip_len);
    // The conditions that fail most often come first.
    is_ahead(newer_tcp, older_tcp, TCP_ACK_NUMBER)
        && is_pure_ack(newer_tcp)
        && newer_tcp.get(TCP_PORTS_AND_SEQUENCE) == older_tcp.get(TCP_PORTS_AND_SEQUENCE)
        && newer_tcp.get(TCP_LEN_AND_FLAGS) == older_tcp.get(TCP_LEN_AND_FLAGS)
        && same_ip_flow(inner, newer_ip, older_ip)
        && (newer_tcp.len() == TcpHeader::MIN_LEN || has_same_or_later_timestamp(newer_tcp, older_tcp))
}

/// Returns true if ACK is the only flag.
fn is_pure_ack(tcp: &[u8]) -> bool {
    tcp.get(TCP_FLAGS) == Some(&TCP_ACK) && tcp[TCP_LEN_AND_FLAGS.start] & TCP_RESERVED_BITS == 0
}

/// Returns true if the IP headers differ only in the identification and the checksum of IPv4.
fn same_ip_flow(inner: &InnerHeaders, newer: &[u8], older: &[u8]) -> bool {
    if !inner.is_ipv4() {
        return newer.get(..Ipv6Header::LEN) == older.get(..Ipv6Header::LEN);
    }
    newer.get(..IPV4_ID) == older.get(..IPV4_ID)
        && newer.get(IPV4_FRAGMENT_TO_PROTOCOL) == older.get(IPV4_FRAGMENT_TO_PROTOCOL)
        && newer.get(IPV4_ADDRESSES) == older.get(IPV4_ADDRESSES)
}

/// Returns true if timestamps are the only option of both, and the newer one has the same timestamp or a
/// later one.
fn has_same_or_later_timestamp(newer: &[u8], older: &[u8]) -> bool {
    has_only_timestamps(newer)
        && has_only_timestamps(older)
        && (u32_at(newer, TCP_TIMESTAMP) == u32_at(older, TCP_TIMESTAMP)
            || is_ahead(newer, older, TCP_TIMESTAMP))
}

/// Returns whether timestamps are the only option of a TCP header.
fn has_only_timestamps(tcp: &[u8]) -> bool {
    tcp.len() == TCP_LEN_WITH_TIMESTAMPS && tcp[TcpHeader::MIN_LEN..].starts_with(&TIMESTAMPS)
}

/// Returns whether the 32-bit number at `offset` is greater in `newer`. Like all numbers of TCP, it wraps
/// around.
fn is_ahead(newer: &[u8], older: &[u8], offset: usize) -> bool {
    let difference = u32_at(newer, offset).wrapping_sub(u32_at(older, offset));
    difference.cast_signed() > 0
}

/// Reads a 32-bit field. The callers have checked the header's length, so the 0 for a missing field is
/// unused.
fn u32_at(tcp: &[u8], offset: usize) -> u32 {
    tcp.get(offset..).and_then(|rest| rest.first_chunk()).map_or(0, |bytes| u32::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests;
