//! Encrypts the packets for one peer, and groups the records into batches.
//!
//! A **batch** is what one send with `UDP_SEGMENT` accepts: datagrams of one length, of which only the last may be
//! shorter. A **GSO packet** is up to 64 KiB of one flow, as the TUN device passes it. Its segments have the form of a batch
//! already. For other packets:
//!
//! * **Bundles.** Small packets, such as ACKs and requests, share a record. A full bundle is padded to the length of a
//!   full record, so that it does not end the batch. Other bundles are sent when the device has nothing more to read. A
//!   TCP ACK replaces the previous packet of the bundle if that is an older ACK of the same flow
//!   ([`crate::ack_filter`]).
//! * **UDP runs.** If a UDP packet follows one of the same flow and length, its record gets the flag CONTINUES. The
//!   receiver then joins the packets into one GSO packet. Each packet is compared with the previous one only, so there
//!   is no table of flows.
//!
//! While the device has more to read, up to [`MAX_BATCHES`] batches wait. One system call then sends all of them.
//!
//! An [`Encapsulator`] holds packets for one peer at a time, and keeps their order.

use etherparse::{Ipv4Header, UdpHeader};

use crate::ack_filter::supersedes;
use crate::fragment;
use crate::header::{Flags, OVERHEAD, RecordKind};
use crate::inner_headers::{InnerHeaders, Transport, finish_checksum};
use crate::relay::RELAYED_OVERHEAD;
use crate::sealing_key::{KeyExhausted, RecordFields, SealingKey};
use crate::segment::{SegmentError, Segmenter, TunPacket};
use crate::vnet::VnetHeader;

/// Maximum number of records in a batch. All kernels with `UDP_SEGMENT` accept as many.
pub const MAX_RECORDS: usize = 64;

/// Maximum length of a batch: the UDP payload that an IPv6 packet can have. Over IPv4, a little more would fit.
pub const MAX_BATCH_LEN: usize = 65_535 - 40 - 8;

/// Maximum number of batches for one system call. They have about 500 KB, and so stay in the processor's cache.
pub const MAX_BATCHES: usize = 8;

/// Maximum length of a packet in a bundle. For longer packets, the additional copy costs more than a separate record.
const MAX_BUNDLED_LEN: usize = 400;

/// Length of the *chunk header* before each packet of a bundle: two flags, and the packet's length in 14 bits.
pub(crate) const CHUNK_HEADER_LEN: usize = 2;
pub(crate) const CHUNK_PARTIAL: u16 = 1 << 15;
pub(crate) const CHUNK_CONTINUES: u16 = 1 << 14;
pub(crate) const CHUNK_LEN_MASK: u16 = CHUNK_CONTINUES - 1;

/// Maximum number of segments in a UDP GSO packet: the limit of kernels before Linux 6.9.
pub(crate) const MAX_UDP_SEGMENTS: usize = 64;
/// Maximum payload of a UDP GSO packet. With headers, it stays below 64 KiB.
const MAX_UDP_GSO_PAYLOAD: usize = 64_000;

/// Datagrams for one send with `UDP_SEGMENT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batch<'b> {
    /// The datagrams, without gaps.
    pub datagrams: &'b [u8],
    /// Length of each datagram. The last one may be shorter.
    pub segment: usize,
    /// The IPv4 TOS or IPv6 traffic class byte for the outer IP header: the DSCP and ECN of all packets in the batch.
    pub traffic_class: u8,
}

/// Sends batches to the peer.
pub trait Transmit {
    /// Sends at most [`MAX_BATCHES`] batches in this order.
    fn transmit(&mut self, batches: &[Batch<'_>]);
}

/// Why a packet was not accepted.
#[expect(missing_docs, reason = "each variant has a message")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EncapsulateError {
    #[error(transparent)]
    Segment(#[from] SegmentError),
    #[error(transparent)]
    Exhausted(#[from] KeyExhausted),
}

/// How to send to one peer.
#[derive(Clone, Copy)]
pub struct SendParams<'k> {
    /// Encrypts the records.
    pub key: &'k SealingKey,
    /// The low byte of the newest epoch from which a record of the peer was decrypted.
    pub confirmed: u8,
    /// Maximum length of a datagram on the path, with the relay header.
    pub datagram_len: usize,
    /// The header of a relay frame ([`crate::relay`]), or nothing if the path has no relay.
    pub relay_header: &'k [u8],
}

impl SendParams<'_> {
    /// Returns the maximum length of a record's plaintext.
    const fn capacity(&self) -> usize {
        self.datagram_len.saturating_sub(self.overhead())
    }

    /// Returns how much longer a datagram is than its plaintext.
    const fn overhead(&self) -> usize {
        OVERHEAD + self.relay_header.len()
    }

    const fn fields(&self, counter: u64, kind: RecordKind, flags: Flags) -> RecordFields {
        RecordFields { counter, kind, flags, confirmed: self.confirmed }
    }
}

/// Collects the records for one peer until they are sent.
pub struct Encapsulator {
    /// The complete batches, then the current one, without gaps.
    datagrams: Box<[u8]>,
    /// The first `complete_batches` elements are in use.
    batches: [CompleteBatch; MAX_BATCHES],
    complete_batches: usize,
    /// Where the current batch starts in `datagrams`. The next four fields describe this batch.
    start: usize,
    len: usize,
    segment: usize,
    records: usize,
    traffic_class: u8,
    bundle: Bundle,
    udp_run: Option<UdpRun>,
    /// The number of packets that were split into fragments.
    fragmented: u32,
}

#[derive(Clone, Copy)]
struct CompleteBatch {
    len: usize,
    segment: usize,
    traffic_class: u8,
}

/// Small packets that will share a record.
#[derive(Default)]
struct Bundle {
    bytes: Box<[u8]>,
    len: usize,
    packets: usize,
    first_flags: Flags,
    /// Where the last packet's chunk header starts.
    last_start: usize,
    last_flags: Flags,
}

/// How long a bundle's record is made. A full one does not end the batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Padding {
    None,
    ToFullRecord,
}

/// The plaintext of a record that contains one packet.
#[derive(Clone, Copy)]
struct SinglePacket<'p> {
    inner: InnerHeaders,
    flags: Flags,
    plaintext: &'p [u8],
}

/// The last UDP packet. The next packet may continue its run.
#[derive(Clone, Copy)]
struct UdpRun {
    headers: [u8; Self::HEADERS_LEN],
    payload_len: usize,
    packets: usize,
    /// The counter that the next packet's record must have. `None` while the last packet is in the open bundle.
    next_counter: Option<u64>,
}

impl Default for Encapsulator {
    fn default() -> Self {
        Self::new()
    }
}

impl Encapsulator {
    /// Creates an encapsulator without packets.
    pub fn new() -> Self {
        let zeros = |len| vec![0; len].into_boxed_slice();
        let bundle = Bundle { bytes: zeros(usize::from(CHUNK_LEN_MASK)), ..Bundle::default() };
        Self {
            datagrams: zeros(MAX_BATCHES * MAX_BATCH_LEN + RELAYED_OVERHEAD),
            batches: [CompleteBatch { len: 0, segment: 0, traffic_class: 0 }; MAX_BATCHES],
            complete_batches: 0,
            start: 0,
            len: 0,
            segment: 0,
            records: 0,
            traffic_class: 0,
            bundle,
            udp_run: None,
            fragmented: 0,
        }
    }

    /// Returns true if no packet waits to be sent.
    pub const fn is_empty(&self) -> bool {
        self.complete_batches == 0 && self.records == 0 && self.bundle.packets == 0
    }

    /// Adds a packet of the device. Sends the batches if [`MAX_BATCHES`] are complete.
    ///
    /// # Errors
    /// Returns an error if the packet is malformed or too long for the path, or if the key is exhausted. No part of the
    /// packet is sent then.
    #[inline]
    pub fn push(
        &mut self,
        packet: TunPacket<'_>,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        let inner = packet.inner;
        let traffic_class = inner.traffic_class(packet.bytes);
        if traffic_class != self.traffic_class {
            self.seal_bundle(Padding::None, params, out)?;
            self.end_batch(out);
            self.udp_run = None;
            self.traffic_class = traffic_class;
        }
        let mut segmenter =
            match Segmenter::new(TunPacket { bytes: &mut *packet.bytes, ..packet }, params.capacity()) {
                Err(SegmentError::TooLong) if !inner.v4 => return self.push_fragments(packet, params, out),
                segmenter => segmenter?,
            };
        if segmenter.segments() > 1 {
            self.seal_bundle(Padding::None, params, out)?;
            self.udp_run = None;
            return self.push_segments(&mut segmenter, params, out);
        }
        let Some((flags, plaintext)) = segmenter.next_segment() else { return Ok(()) };
        let packet = SinglePacket { inner, flags, plaintext };
        if plaintext.len() <= MAX_BUNDLED_LEN && plaintext.len() + 2 * CHUNK_HEADER_LEN <= params.capacity() {
            return self.push_small(&packet, params, out);
        }
        self.seal_bundle(Padding::None, params, out)?;
        let counter = params.key.reserve(1)?;
        let flags = flags | self.continue_udp_run(&packet, Some(counter));
        self.seal(params.fields(counter, RecordKind::Packet, flags), plaintext, params, out);
        Ok(())
    }

    /// Adds an IPv6 packet that is too long for the path as fragments. Its segments must not exceed the minimum MTU of IPv6.
    #[cold]
    #[inline(never)]
    fn push_fragments(
        &mut self,
        packet: TunPacket<'_>,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        let inner = packet.inner;
        let mut segmenter = Segmenter::new(packet, fragment::MAX_LEN)?;
        while let Some((flags, segment)) = segmenter.next_segment() {
            // The receiver does not join fragments, so it cannot compute lengths and checksums.
            if flags.contains(Flags::PARTIAL)
                && let Some(checksum) = inner.transport.checksum_offset()
            {
                inner.fill_in_headers(segment);
                finish_checksum(segment, inner.ip_len, checksum).map_err(SegmentError::from)?;
            }
            self.fragmented = self.fragmented.wrapping_add(1);
            let serial = self.fragmented;
            if segment.len() <= params.capacity() {
                self.push_complete(segment, params, out)?;
            } else {
                fragment::split(segment, serial, params.capacity(), |bytes| {
                    self.push_complete(bytes, params, out)
                })?;
            }
        }
        Ok(())
    }

    /// Adds a packet or a fragment whose lengths and checksums are filled in.
    fn push_complete(
        &mut self,
        bytes: &mut [u8],
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        let inner = InnerHeaders::parse(bytes).map_err(SegmentError::from)?;
        self.push(TunPacket { vnet: VnetHeader::default(), inner, bytes }, params, out)
    }

    /// Sends a probe at once, after all waiting packets. Its datagram is padded to `len` bytes.
    ///
    /// # Errors
    /// Returns an error if the key is exhausted.
    pub fn push_probe(
        &mut self,
        probe: &[u8],
        len: usize,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        self.flush(params, out)?;
        let padded = len.saturating_sub(params.overhead()).clamp(probe.len(), self.bundle.bytes.len());
        let counter = params.key.reserve(1)?;
        self.bundle.bytes[..probe.len()].copy_from_slice(probe);
        self.bundle.bytes[probe.len()..padded].fill(0);
        let datagram = &mut self.datagrams[..padded + params.overhead()];
        let (relay_header, record) = datagram.split_at_mut(params.relay_header.len());
        relay_header.copy_from_slice(params.relay_header);
        let fields = params.fields(counter, RecordKind::Probe, Flags::empty());
        params.key.seal(fields, &self.bundle.bytes[..padded], record);
        out.transmit(&[Batch { datagrams: datagram, segment: datagram.len(), traffic_class: 0 }]);
        Ok(())
    }

    /// Sends all waiting packets. Call it when the device has nothing more to read, and before the first packet for
    /// another peer.
    ///
    /// # Errors
    /// Returns an error if the key is exhausted. The open bundle is dropped then.
    #[inline]
    pub fn flush(
        &mut self,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        let closed = self.seal_bundle(Padding::None, params, out);
        self.end_batch(out);
        self.transmit_batches(out);
        self.udp_run = None;
        closed
    }

    fn push_segments(
        &mut self,
        segmenter: &mut Segmenter<'_>,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        let mut counter = params.key.reserve(segmenter.segments())?;
        while let Some((flags, plaintext)) = segmenter.next_segment() {
            self.seal(params.fields(counter, RecordKind::Packet, flags), plaintext, params, out);
            counter += 1;
        }
        Ok(())
    }

    fn push_small(
        &mut self,
        packet: &SinglePacket<'_>,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        self.bundle.drop_superseded_ack(packet);
        let needed = packet.plaintext.len() + CHUNK_HEADER_LEN;
        let fits = self.bundle.len + needed + CHUNK_HEADER_LEN <= self.bundle.max_len(params);
        if self.bundle.packets > 0 && !fits {
            self.seal_bundle(Padding::ToFullRecord, params, out)?;
        }
        // The bundle gets its counter later. It is the key's next one, because an open bundle is always sealed first.
        let counter = if self.bundle.packets == 0 { Some(params.key.used()) } else { None };
        let flags = packet.flags | self.continue_udp_run(packet, counter);
        self.bundle.push(packet.plaintext, flags);
        if let Some(run) = &mut self.udp_run {
            run.next_counter = None;
        }
        Ok(())
    }

    /// Returns CONTINUES if `packet` continues the UDP run. Then stores `packet` as the run's last packet.
    ///
    /// `counter` belongs to the packet's record. It is `None` if the previous packet is in the same bundle.
    fn continue_udp_run(&mut self, packet: &SinglePacket<'_>, counter: Option<u64>) -> Flags {
        let previous = self.udp_run.take();
        let SinglePacket { inner, flags, plaintext } = packet;
        let is_udp = inner.v4 && inner.ip_len == Ipv4Header::MIN_LEN && inner.transport == Transport::Udp;
        if !is_udp || !flags.contains(Flags::PARTIAL) {
            return Flags::empty();
        }
        let Some((headers, payload)) = plaintext.split_first_chunk() else { return Flags::empty() };
        let next_counter = counter.map(|counter| counter + 1);
        let run = UdpRun { headers: *headers, payload_len: payload.len(), packets: 1, next_counter };
        let Some(previous) = previous.filter(|previous| previous.is_continued_by(&run, counter)) else {
            self.udp_run = Some(run);
            return Flags::empty();
        };
        // A shorter packet must be the last one of a GSO packet.
        if run.payload_len == previous.payload_len {
            self.udp_run = Some(UdpRun { packets: previous.packets + 1, ..run });
        }
        Flags::CONTINUES
    }

    /// Encrypts the open bundle as one record, if there is one.
    fn seal_bundle(
        &mut self,
        padding: Padding,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        if self.bundle.packets == 0 {
            return Ok(());
        }
        // The bundle is moved out, so that `seal` can change `self` while it reads the bundle's bytes.
        let mut bundle = std::mem::take(&mut self.bundle);
        let reserved = params.key.reserve(1);
        if let Ok(counter) = reserved {
            let (fields, plaintext) = bundle.finish(counter, padding, params);
            self.seal(fields, plaintext, params, out);
            if let Some(run) = &mut self.udp_run {
                run.next_counter = Some(counter + 1);
            }
        }
        self.bundle = Bundle { len: 0, packets: 0, ..bundle };
        reserved?;
        Ok(())
    }

    /// Encrypts a record into the current batch, or into the next one if it does not fit.
    #[inline]
    fn seal(
        &mut self,
        fields: RecordFields,
        plaintext: &[u8],
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) {
        let datagram_len = plaintext.len() + params.overhead();
        let fits = self.records < MAX_RECORDS
            && self.len + datagram_len <= MAX_BATCH_LEN
            && datagram_len <= self.segment;
        if self.records > 0 && !fits {
            self.end_batch(out);
        }
        if self.records == 0 {
            self.segment = datagram_len;
        }
        let end = self.start + self.len;
        let datagram = &mut self.datagrams[end..end + datagram_len];
        let (relay_header, record) = datagram.split_at_mut(params.relay_header.len());
        relay_header.copy_from_slice(params.relay_header);
        params.key.seal(fields, plaintext, record);
        self.len += datagram_len;
        self.records += 1;
        // After a shorter record, no other may follow in the same batch.
        if datagram_len < self.segment
            || self.records == MAX_RECORDS
            || self.len + self.segment > MAX_BATCH_LEN
        {
            self.end_batch(out);
        }
    }

    /// Completes the current batch.
    #[inline]
    fn end_batch(&mut self, out: &mut impl Transmit) {
        if self.records == 0 {
            return;
        }
        let Self { len, segment, traffic_class, .. } = *self;
        self.batches[self.complete_batches] = CompleteBatch { len, segment, traffic_class };
        self.complete_batches += 1;
        self.start += len;
        self.len = 0;
        self.records = 0;
        if self.complete_batches == MAX_BATCHES {
            self.transmit_batches(out);
        }
    }

    #[inline]
    fn transmit_batches(&mut self, out: &mut impl Transmit) {
        let mut rest = &self.datagrams[..self.start];
        let batches = self.batches.map(|CompleteBatch { len, segment, traffic_class }| {
            let (datagrams, following) = rest.split_at(len.min(rest.len()));
            rest = following;
            Batch { datagrams, segment, traffic_class }
        });
        if self.complete_batches > 0 {
            out.transmit(&batches[..self.complete_batches]);
        }
        self.complete_batches = 0;
        self.start = 0;
    }
}

impl Bundle {
    /// Removes the last packet if it is a TCP ACK that `next` supersedes.
    #[inline]
    fn drop_superseded_ack(&mut self, next: &SinglePacket<'_>) {
        if self.packets == 0 || self.last_flags != next.flags {
            return;
        }
        let last = &self.bytes[self.last_start + CHUNK_HEADER_LEN..self.len];
        if supersedes(&next.inner, next.plaintext, last) {
            self.len = self.last_start;
            self.packets -= 1;
        }
    }

    fn max_len(&self, params: &SendParams<'_>) -> usize {
        params.capacity().min(self.bytes.len())
    }

    #[expect(clippy::cast_possible_truncation, reason = "at most MAX_BUNDLED_LEN")]
    fn push(&mut self, plaintext: &[u8], flags: Flags) {
        let mut chunk_header = plaintext.len() as u16;
        if flags.contains(Flags::PARTIAL) {
            chunk_header |= CHUNK_PARTIAL;
        }
        if flags.contains(Flags::CONTINUES) {
            chunk_header |= CHUNK_CONTINUES;
        }
        if self.packets == 0 {
            self.first_flags = flags;
        }
        (self.last_start, self.last_flags) = (self.len, flags);
        let body = self.len + CHUNK_HEADER_LEN;
        self.bytes[self.len..body].copy_from_slice(&chunk_header.to_be_bytes());
        self.bytes[body..body + plaintext.len()].copy_from_slice(plaintext);
        self.len = body + plaintext.len();
        self.packets += 1;
    }

    /// Returns the record's fields and plaintext. A single packet needs no chunk header.
    fn finish(&mut self, counter: u64, padding: Padding, params: &SendParams<'_>) -> (RecordFields, &[u8]) {
        if self.packets == 1 {
            let fields = params.fields(counter, RecordKind::Packet, self.first_flags);
            return (fields, &self.bytes[CHUNK_HEADER_LEN..self.len]);
        }
        let mut len = self.len;
        if padding == Padding::ToFullRecord {
            len = self.max_len(params).max(self.len);
            // The buffer still has earlier packets, also those for other peers. Zeros end the bundle.
            self.bytes[self.len..len].fill(0);
        }
        (params.fields(counter, RecordKind::Bundle, Flags::empty()), &self.bytes[..len])
    }
}

impl UdpRun {
    const HEADERS_LEN: usize = Ipv4Header::MIN_LEN + UdpHeader::LEN;

    /// Returns true if the receiver can join `next` with this packet. `counter` belongs to the record of `next`.
    fn is_continued_by(&self, next: &Self, counter: Option<u64>) -> bool {
        let a = &self.headers;
        let b = &next.headers;
        // These bytes are the version and the TOS; the fragment field, the TTL and the protocol; the addresses and the ports.
        let same_flow = a[..2] == b[..2] && a[6..10] == b[6..10] && a[12..24] == b[12..24];
        let dont_fragment = b[6] & 0x40 != 0;
        let id = |headers: &[u8; Self::HEADERS_LEN]| u16::from_be_bytes([headers[4], headers[5]]);
        // The kernel gives the segments of a GSO packet consecutive identifications. They matter only if fragments are allowed.
        same_flow
            && self.next_counter == counter
            && next.payload_len <= self.payload_len
            && next.payload_len > 0
            && self.packets < MAX_UDP_SEGMENTS
            && (self.packets + 1) * self.payload_len <= MAX_UDP_GSO_PAYLOAD
            && (dont_fragment || id(b) == id(a).wrapping_add(1))
    }
}
