//! The *held* packet: a GSO packet that is being joined from its segments, like in the kernel's GRO.
//!
//! Each segment arrives with complete headers. It is written so that its payload directly follows the payload
//! before it. Its headers overwrite the end of that payload, which is saved and restored. So no payload is
//! moved.
//!
//! ```text
//! held packet    | headers | payload 0             |
//! next segment                           | headers | payload 1 |
//! result         | headers | payload 0             | payload 1 |
//! ```

use crate::ecn::Ecn;
use crate::header::Flags;
use crate::inner_headers::{InnerHeaders, MAX_HEADERS_LEN, TCP_FIN, TCP_FLAGS, TCP_PSH, Transport};
use crate::udp_run::MAX_UDP_SEGMENTS;
use crate::vnet::{Gso, VnetHeader};

/// Where the held packet starts in its buffer: after space for the virtio header, and aligned to a cache
/// line.
pub(super) const START: usize = 64;
/// The longest packet that the length field of IPv4 allows.
pub(super) const MAX_PACKET_LEN: usize = u16::MAX as usize;

/// What the records of all segments of a packet have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordOrigin {
    /// With `queue` and `epoch`, it identifies the key: see [`Header`](crate::header::Header).
    pub(super) receiver: u32,
    pub(super) queue: u8,
    pub(super) epoch: u8,
    /// The codepoint of the outer IP header. Joining segments that differ in it would lose a congestion mark.
    pub(super) outer: Ecn,
}

/// A decrypted segment at [`START`] in the buffer.
#[derive(Clone, Copy)]
pub(super) struct FirstSegment {
    pub(super) origin: RecordOrigin,
    pub(super) next_counter: u64,
    pub(super) flags: Flags,
    pub(super) len: usize,
}

impl FirstSegment {
    /// Returns whether the sender has left the lengths and checksums to this node.
    #[inline]
    pub(super) const fn is_partial(&self) -> bool {
        self.flags.contains(Flags::PARTIAL)
    }

    /// Finds the headers in the segment's bytes. `None` if they are malformed, or contradict the record.
    #[inline]
    pub(super) fn parse_headers(&self, packet: &[u8]) -> Option<InnerHeaders> {
        let Ok(inner) = InnerHeaders::parse(packet) else { return None };
        let is_valid = if self.is_partial() {
            inner.transport != Transport::Other && inner.header_len <= MAX_HEADERS_LEN
        } else {
            inner.claimed_len == self.len
        };
        if is_valid && self.len <= MAX_PACKET_LEN { Some(inner) } else { None }
    }
}

/// The state of the packet at [`START`] in the buffer.
pub(super) struct HeldPacket {
    origin: RecordOrigin,
    /// Counter of the record that can continue the packet.
    pub(super) next_counter: u64,
    /// Whether the last record had the flag MORE.
    pub(super) expects_more: bool,
    inner: InnerHeaders,
    /// Where the packet ends in the buffer.
    pub(super) end: usize,
    /// Payload bytes of each segment. The last one may have fewer.
    segment_len: usize,
    segments: usize,
    /// Whether the sender has left the lengths and checksums to this node.
    is_partial: bool,
    /// Whether the last segment was shorter than the others, or empty. No segment may follow such a one.
    is_closed: bool,
    /// The flags of the last TCP segment. The joined packet gets its FIN and PSH.
    last_tcp_flags: u8,
}

impl HeldPacket {
    /// Begins a packet with its first segment, whose bytes are `packet`.
    #[inline]
    pub(super) fn new(segment: &FirstSegment, inner: InnerHeaders, packet: &[u8]) -> Self {
        let segment_len = segment.len - inner.header_len;
        let last_tcp_flags =
            if inner.transport == Transport::Tcp { packet[inner.ip_len + TCP_FLAGS] } else { 0 };
        Self {
            origin: segment.origin,
            next_counter: segment.next_counter,
            expects_more: segment.flags.contains(Flags::MORE),
            inner,
            end: START + segment.len,
            segment_len,
            segments: 1,
            is_partial: segment.is_partial(),
            is_closed: segment_len == 0,
            last_tcp_flags,
        }
    }

    /// Returns whether a segment of `len` bytes, with its headers, can be appended.
    #[inline]
    pub(super) fn is_continued_by(
        &self,
        origin: RecordOrigin,
        counter: u64,
        flags: Flags,
        len: usize,
    ) -> bool {
        let is_next_record = flags.contains(Flags::CONTINUES | Flags::PARTIAL)
            && counter == self.next_counter
            && origin == self.origin;
        is_next_record && self.has_room(len.saturating_sub(self.inner.header_len))
    }

    #[inline]
    fn has_room(&self, payload_len: usize) -> bool {
        !self.is_closed
            && payload_len > 0
            && payload_len <= self.segment_len
            && self.end - START + payload_len <= MAX_PACKET_LEN
            && (self.inner.transport == Transport::Tcp || self.segments < MAX_UDP_SEGMENTS)
    }

    /// Appends the payload of a segment. `write` writes the segment with its headers, `len` bytes in all. If
    /// it fails, the held packet is not changed.
    ///
    /// [`Self::is_continued_by`] must have accepted the segment, which keeps it within the buffer.
    #[inline]
    pub(super) fn append<E>(
        &mut self,
        buffer: &mut [u8],
        len: usize,
        write: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let header_len = self.inner.header_len;
        // The segment's headers overwrite the end of the held payload, which is restored afterwards.
        let at = self.end - header_len;
        let mut saved = [0; MAX_HEADERS_LEN];
        saved[..header_len].copy_from_slice(&buffer[at..self.end]);

        let written = write(&mut buffer[at..at + len]);
        if written.is_ok() {
            if self.inner.transport == Transport::Tcp {
                self.last_tcp_flags = buffer[at + self.inner.ip_len + TCP_FLAGS];
            }
            self.segments += 1;
            self.is_closed = len - header_len < self.segment_len;
            self.end = at + len;
        }
        buffer[at..at + header_len].copy_from_slice(&saved[..header_len]);
        written
    }

    /// Writes the fields that the sender left to the receiver. Returns the virtio header.
    pub(super) fn finish_headers(&self, packet: &mut [u8]) -> VnetHeader {
        if !self.is_partial {
            return VnetHeader::default();
        }
        let Some(offset) = self.inner.transport.checksum_offset() else {
            return VnetHeader::default();
        };
        if self.inner.transport == Transport::Tcp {
            packet[self.inner.ip_len + TCP_FLAGS] |= self.last_tcp_flags & (TCP_FIN | TCP_PSH);
        }
        self.inner.fill_in_headers(packet);

        let gso = match self.inner.transport {
            Transport::Tcp if self.segments > 1 && self.inner.is_ipv4() => Gso::TcpV4,
            Transport::Tcp if self.segments > 1 => Gso::TcpV6,
            Transport::Udp if self.segments > 1 => Gso::Udp,
            Transport::Tcp | Transport::Udp | Transport::Other => Gso::None,
        };
        VnetHeader {
            needs_csum: true,
            gso,
            header_len: vnet_field(self.inner.header_len),
            gso_size: if gso == Gso::None { 0 } else { vnet_field(self.segment_len) },
            csum_start: vnet_field(self.inner.ip_len),
            csum_offset: vnet_field(offset),
        }
    }
}

/// Converts a length or an offset for the virtio header. It always fits, because the held packet has at most
/// [`MAX_PACKET_LEN`] bytes.
#[inline]
fn vnet_field(bytes: usize) -> u16 {
    u16::try_from(bytes).unwrap_or(u16::MAX)
}
