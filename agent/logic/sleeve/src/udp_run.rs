//! Decides whether the receiver can join consecutive UDP packets over IPv4 into one GSO packet.
//!
//! Such packets form a *run*. They have the same flow and length, but the last one may be shorter.

use std::ops::Range;

use etherparse::{Ipv4Header, UdpHeader};

use crate::inner_headers::{IPV4_FRAGMENT_TO_PROTOCOL, IPV4_ID};

/// Maximum number of segments in a UDP GSO packet: the limit of kernels before Linux 6.9.
pub(crate) const MAX_UDP_SEGMENTS: usize = 64;
/// Maximum payload of a UDP GSO packet. With headers, it stays below 64 KiB.
const MAX_UDP_GSO_PAYLOAD: usize = 64_000;

/// Length of an IPv4 header without options, and a UDP header.
const HEADERS_LEN: usize = Ipv4Header::MIN_LEN + UdpHeader::LEN;

// Positions in these headers.
const VERSION_AND_TOS: Range<usize> = 0..2;
const IPV4_FLAGS: usize = 6;
const ADDRESSES_AND_PORTS: Range<usize> = 12..24;

/// The flag DF in the byte at [`IPV4_FLAGS`].
const DONT_FRAGMENT: u8 = 0x40;

/// Where a packet is in the sequence of records. The receiver joins only packets that directly follow each
/// other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Position {
    /// After another packet in the [bundle](crate::bundle) that is being filled.
    InOpenBundle,
    /// At the start of the record with this counter.
    StartOfRecord(u64),
}

/// The last UDP packet. The next packet may continue its run.
#[derive(Clone, Copy)]
pub(crate) struct UdpRun {
    pub(crate) headers: [u8; HEADERS_LEN],
    pub(crate) payload_len: usize,
    /// The length of the run, including this packet.
    pub(crate) packets: usize,
    /// Where the next packet must be to continue the run.
    pub(crate) next_position: Position,
}

impl UdpRun {
    /// Returns true if the receiver can join `next`, which is at `position`, with this packet.
    #[inline]
    pub(crate) fn is_continued_by(&self, next: &Self, position: Position) -> bool {
        self.has_same_flow(next)
            && self.next_position == position
            && next.payload_len <= self.payload_len
            && next.payload_len > 0
            && self.packets < MAX_UDP_SEGMENTS
            && (self.packets + 1) * self.payload_len <= MAX_UDP_GSO_PAYLOAD
            && self.keeps_identification_of(next)
    }

    #[inline]
    fn has_same_flow(&self, next: &Self) -> bool {
        self.headers[VERSION_AND_TOS] == next.headers[VERSION_AND_TOS]
            && self.headers[IPV4_FRAGMENT_TO_PROTOCOL] == next.headers[IPV4_FRAGMENT_TO_PROTOCOL]
            && self.headers[ADDRESSES_AND_PORTS] == next.headers[ADDRESSES_AND_PORTS]
    }

    /// The kernel gives the segments of a GSO packet consecutive identifications. They matter only if
    /// fragments are allowed.
    #[inline]
    const fn keeps_identification_of(&self, next: &Self) -> bool {
        next.headers[IPV4_FLAGS] & DONT_FRAGMENT != 0
            || next.identification() == self.identification().wrapping_add(1)
    }

    #[inline]
    const fn identification(&self) -> u16 {
        u16::from_be_bytes([self.headers[IPV4_ID], self.headers[IPV4_ID + 1]])
    }
}
