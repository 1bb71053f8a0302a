//! Decides whether the receiver can join consecutive UDP packets over IPv4 into one GSO packet.
//!
//! Such packets form a *run*. They have the same flow and length, but the last one may be shorter.

use std::ops::Range;

use etherparse::{Ipv4Header, UdpHeader};

use crate::header::Flags;
use crate::inner_headers::{IPV4_FRAGMENT_TO_PROTOCOL, IPV4_ID, InnerHeaders, Transport};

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

/// The plaintext of one packet that needs no splitting.
#[derive(Clone, Copy)]
pub(crate) struct SinglePacket<'p> {
    pub(crate) inner: InnerHeaders,
    pub(crate) flags: Flags,
    pub(crate) plaintext: &'p [u8],
}

/// Finds the runs among the packets for one peer.
#[derive(Default)]
pub(crate) struct UdpRunTracker {
    /// `None` if no packet can continue the last one.
    current: Option<UdpRun>,
}

impl UdpRunTracker {
    /// Keeps the next packet from continuing the last one.
    #[inline]
    pub(crate) const fn end_run(&mut self) {
        self.current = None;
    }

    /// Notes a packet that is alone in the record with this counter. Returns the flags to add to it.
    #[inline]
    pub(crate) fn on_own_record(&mut self, packet: &SinglePacket<'_>, counter: u64) -> Flags {
        self.advance(packet, Position::StartOfRecord(counter), Position::StartOfRecord(counter + 1))
    }

    /// Notes a packet that is added to the open bundle. Returns the flags to add to it.
    #[inline]
    pub(crate) fn on_bundled(&mut self, packet: &SinglePacket<'_>, position: Position) -> Flags {
        self.advance(packet, position, Position::InOpenBundle)
    }

    /// Notes that the open bundle has become the record with this counter.
    #[inline]
    pub(crate) const fn on_bundle_sealed(&mut self, counter: u64) {
        if let Some(run) = &mut self.current {
            run.next_position = Position::StartOfRecord(counter + 1);
        }
    }

    /// Continues, begins or ends the run with `packet`. Returns CONTINUES if the receiver can join it with
    /// the previous packet.
    #[inline]
    fn advance(&mut self, packet: &SinglePacket<'_>, position: Position, next_position: Position) -> Flags {
        let previous = self.current.take();
        let SinglePacket { inner, flags, plaintext } = packet;
        let is_plain_udp_v4 =
            inner.is_ipv4() && inner.ip_len == Ipv4Header::MIN_LEN && inner.transport == Transport::Udp;
        if !is_plain_udp_v4 || !flags.contains(Flags::PARTIAL) {
            return Flags::empty();
        }
        let Some((headers, payload)) = plaintext.split_first_chunk() else { return Flags::empty() };

        let run = UdpRun { headers: *headers, payload_len: payload.len(), packets: 1, next_position };
        let Some(previous) = previous.filter(|previous| previous.is_continued_by(&run, position)) else {
            self.current = Some(run);
            return Flags::empty();
        };
        // A shorter packet must be the last one of a GSO packet.
        if run.payload_len == previous.payload_len {
            self.current = Some(UdpRun { packets: previous.packets + 1, ..run });
        }
        Flags::CONTINUES
    }
}

/// The last UDP packet. The next packet may continue its run.
#[derive(Clone, Copy)]
struct UdpRun {
    headers: [u8; HEADERS_LEN],
    payload_len: usize,
    /// The length of the run, including this packet.
    packets: usize,
    /// Where the next packet must be to continue the run.
    next_position: Position,
}

impl UdpRun {
    /// Returns true if the receiver can join `next`, which is at `position`, with this packet.
    #[inline]
    fn is_continued_by(&self, next: &Self, position: Position) -> bool {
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
