//! Splits a GSO packet into its segments, and leaves their checksums to the receiver.
//!
//! A *GSO packet* is up to 64 KiB of one TCP or UDP flow behind one set of headers, as the TUN device passes
//! it.
//!
//! Each segment becomes a complete packet: all headers of the GSO packet, then the segment's payload. So a
//! lost record costs one segment only. The receiver computes the lengths and checksums, once for all segments
//! that it joins. This module writes only the TCP sequence number, the IPv4 identification, and flags that
//! belong to the first segment (CWR) or the last one (PSH, FIN).
//!
//! The headers of segment *k* are written directly before its payload, over the end of segment *k−1*. That
//! one has been encrypted into the send buffer by then. So no payload is moved.
//!
//! ```text
//! GSO packet     | headers  | payload 0      | payload 1      | payload 2   |
//! segment 0      | headers  | payload 0      |
//! segment 1                       | headers' | payload 1      |
//! segment 2                                        | headers" | payload 2   |
//! ```

use crate::header::Flags;
use crate::inner_headers::{IPV4_ID, TCP_CWR, TCP_FIN, TCP_FLAGS, TCP_PSH, TCP_SEQUENCE};
use crate::inner_headers::{InnerHeaders, MAX_HEADERS_LEN, MalformedPacket, Transport, finish_checksum};
use crate::vnet::{Gso, UnknownGso, VNET_LEN, VnetHeader};

/// Why a packet cannot be sent.
#[expect(missing_docs, reason = "each variant has a message")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SegmentError {
    #[error("not a well-formed IP packet")]
    Malformed,
    #[error("too long for the path to the peer")]
    TooLong,
}

impl From<MalformedPacket> for SegmentError {
    fn from(_: MalformedPacket) -> Self {
        Self::Malformed
    }
}

/// A packet that was read from the TUN device.
pub struct TunPacket<'p> {
    /// The offloads that the kernel left to this program.
    pub vnet: VnetHeader,
    /// The positions of the packet's headers.
    pub inner: InnerHeaders,
    /// The packet, without the virtio header.
    pub bytes: &'p mut [u8],
}

impl<'p> TunPacket<'p> {
    /// Parses what was read from the device: a virtio header and a packet.
    ///
    /// # Errors
    /// Returns an error if the packet is malformed, or if the kernel used an offload that this program does
    /// not enable.
    #[inline]
    pub fn parse(frame: &'p mut [u8]) -> Result<Self, MalformedPacket> {
        let (vnet, bytes) = frame.split_first_chunk_mut::<VNET_LEN>().ok_or(MalformedPacket)?;
        let vnet = VnetHeader::parse(vnet).map_err(|UnknownGso| MalformedPacket)?;
        let inner = InnerHeaders::parse(bytes)?;
        Ok(Self { vnet, inner, bytes })
    }
}

/// Changes the virtio header of a single TCP packet without a checksum yet to that of a GSO packet with one
/// segment. So the packet can be split.
fn tcp_as_gso(vnet: VnetHeader, inner: &InnerHeaders) -> VnetHeader {
    let lacks_checksum =
        vnet.gso == Gso::None && vnet.needs_csum && usize::from(vnet.csum_start) == inner.ip_len;
    if !lacks_checksum || inner.transport != Transport::Tcp {
        return vnet;
    }
    let gso = if inner.is_ipv4() { Gso::TcpV4 } else { Gso::TcpV6 };
    // The kernel has requested no size, so only the path limits the segments.
    VnetHeader { gso, gso_size: u16::MAX, ..vnet }
}

/// How a packet is divided.
#[derive(Clone, Copy)]
struct Layout {
    segments: usize,
    /// Payload bytes of each segment except the last, which has the rest. Not used with a single segment.
    segment_len: usize,
    /// Whether the receiver computes lengths and checksums.
    is_partial: bool,
}

impl Layout {
    /// Returns the layout of a packet without GSO. Computes its checksum if neither the kernel nor the
    /// receiver does.
    #[inline]
    fn prepare_single(packet: &mut TunPacket<'_>, capacity: usize) -> Result<Self, SegmentError> {
        let TunPacket { vnet, inner, bytes } = packet;
        if bytes.len() > capacity {
            return Err(SegmentError::TooLong);
        }

        let mut is_partial = false;
        if vnet.needs_csum {
            // The receiver knows only where TCP and UDP have their checksums. It drops a partial packet whose
            // headers exceed `MAX_HEADERS_LEN`.
            let start = usize::from(vnet.csum_start);
            let offset = usize::from(vnet.csum_offset);
            is_partial = start == inner.ip_len
                && inner.transport.checksum_offset() == Some(offset)
                && inner.header_len <= MAX_HEADERS_LEN;
            if !is_partial {
                finish_checksum(bytes, start, offset)?;
            }
        }
        Ok(Self { segments: 1, segment_len: 0, is_partial })
    }

    /// Returns the layout of a packet that the kernel has marked as a GSO packet of this `transport`.
    #[inline]
    fn for_gso(packet: &TunPacket<'_>, transport: Transport, capacity: usize) -> Result<Self, SegmentError> {
        let header_len = packet.inner.header_len;
        let requested = usize::from(packet.vnet.gso_size);
        if packet.inner.transport != transport || header_len > MAX_HEADERS_LEN || requested == 0 {
            return Err(SegmentError::Malformed);
        }

        // TCP is a stream, so its segments can be made smaller. A UDP segment is a message of the
        // application.
        let max_len = capacity.saturating_sub(header_len);
        if max_len == 0 || (transport == Transport::Udp && requested > max_len) {
            return Err(SegmentError::TooLong);
        }

        let segment_len = requested.min(max_len);
        let segments = (packet.bytes.len() - header_len).div_ceil(segment_len).max(1);
        Ok(Self { segments, segment_len, is_partial: true })
    }
}

/// Iterates over the segments of a packet. A packet without GSO has one segment.
pub struct Segmenter<'p> {
    packet: &'p mut [u8],
    inner: InnerHeaders,
    /// A copy of a GSO packet's headers, because those of the first segment are changed in place.
    headers: [u8; MAX_HEADERS_LEN],
    layout: Layout,
    /// Index of the next segment.
    next: usize,
}

impl<'p> Segmenter<'p> {
    /// Prepares the segments of `packet`. No segment, with its headers, will be longer than `capacity`. If
    /// the path has become narrower than the kernel knows, TCP packets get smaller segments.
    ///
    /// # Errors
    /// Returns an error if the packet is malformed or too long for the path.
    #[inline]
    pub fn new(mut packet: TunPacket<'p>, capacity: usize) -> Result<Self, SegmentError> {
        if packet.inner.claimed_len != packet.bytes.len() {
            return Err(SegmentError::Malformed);
        }
        if packet.bytes.len() > capacity {
            packet.vnet = tcp_as_gso(packet.vnet, &packet.inner);
        }

        let layout = match packet.vnet.gso {
            Gso::None => Layout::prepare_single(&mut packet, capacity)?,
            Gso::TcpV4 | Gso::TcpV6 => Layout::for_gso(&packet, Transport::Tcp, capacity)?,
            Gso::Udp => Layout::for_gso(&packet, Transport::Udp, capacity)?,
        };

        let TunPacket { inner, bytes, .. } = packet;
        let mut segmenter = Self { packet: bytes, inner, headers: [0; MAX_HEADERS_LEN], layout, next: 0 };
        if layout.segments > 1 {
            segmenter.headers[..inner.header_len].copy_from_slice(&segmenter.packet[..inner.header_len]);
        }
        Ok(segmenter)
    }

    /// Returns the number of all segments.
    pub const fn segments(&self) -> usize {
        self.layout.segments
    }

    /// Returns the next segment as a complete packet, with the flags for its record. Returns `None` after the
    /// last one.
    #[inline]
    pub fn next_segment(&mut self) -> Option<(Flags, &mut [u8])> {
        if self.next == self.layout.segments {
            return None;
        }
        let index = self.next;
        self.next += 1;
        let is_last = self.next == self.layout.segments;
        let start = index * self.layout.segment_len;
        let end =
            if is_last { self.packet.len() } else { start + self.inner.header_len + self.layout.segment_len };

        let mut flags = Flags::empty();
        flags.set(Flags::PARTIAL, self.layout.is_partial);
        flags.set(Flags::CONTINUES, index > 0);
        flags.set(Flags::MORE, !is_last);
        if self.layout.segments > 1 {
            self.write_headers(index);
        }
        Some((flags, &mut self.packet[start..end]))
    }

    /// Writes the headers of a segment before its payload.
    #[inline]
    fn write_headers(&mut self, index: usize) {
        let start = index * self.layout.segment_len;
        let header_len = self.inner.header_len;
        let headers = &mut self.packet[start..start + header_len];
        headers.copy_from_slice(&self.headers[..header_len]);

        if self.inner.is_ipv4() {
            let id = u16::from_be_bytes([headers[IPV4_ID], headers[IPV4_ID + 1]]);
            #[expect(clippy::cast_possible_truncation, reason = "the identification wraps around")]
            headers[IPV4_ID..IPV4_ID + 2].copy_from_slice(&id.wrapping_add(index as u16).to_be_bytes());
        }

        if self.inner.transport == Transport::Tcp {
            let tcp = &mut headers[self.inner.ip_len..];
            let field = &mut tcp[TCP_SEQUENCE..TCP_SEQUENCE + size_of::<u32>()];
            let sequence = u32::from_be_bytes([field[0], field[1], field[2], field[3]]);
            #[expect(clippy::cast_possible_truncation, reason = "a packet has at most 64 KiB")]
            let sequence = sequence.wrapping_add(start as u32);
            field.copy_from_slice(&sequence.to_be_bytes());

            let is_last = index + 1 == self.layout.segments;
            let cleared_unless_first = if index == 0 { 0 } else { TCP_CWR };
            let cleared_unless_last = if is_last { 0 } else { TCP_FIN | TCP_PSH };
            tcp[TCP_FLAGS] &= !(cleared_unless_first | cleared_unless_last);
        }
    }
}
