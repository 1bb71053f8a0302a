//! Decrypts records, and joins the segments of a GSO packet again.
//!
//! A *GSO packet* is up to 64 KiB of one TCP or UDP flow, which the sender has split into one record per
//! segment. A *bundle* is a record with several small packets, each after a chunk header with its length.
//!
//! The packet that is being joined is *held* in one buffer until its last segment has arrived, like in the
//! kernel's GRO. Each segment is decrypted directly into that buffer.
//!
//! A segment is appended to the held packet only if its size fits, and its record has the flag CONTINUES, the
//! next counter and the same key. Otherwise it starts a new packet. That works because each segment has
//! complete headers. So lost, reordered and duplicated records never mix payloads.
//!
//! No packet waits for a timer. The held packet is delivered when there is nothing more to receive, or
//! earlier if the sender has marked its last segment.

mod held;

use std::convert::Infallible;
use std::net::IpAddr;

use self::held::{FirstSegment, HeldPacket, MAX_PACKET_LEN, RecordOrigin, START};
use crate::bundle::{CHUNK_HEADER_LEN, ChunkHeader};
use crate::ecn::Ecn;
use crate::encapsulate::MAX_BATCH_LEN;
use crate::header::{Flags, HEADER_LEN, Header, HeaderError, OVERHEAD, RecordKind};
use crate::inner_headers::Transport;
use crate::keys::{AuthenticationFailed, QueueKey};
use crate::vnet::VNET_LEN;

/// Receives the decrypted packets.
pub trait PacketSink {
    /// Returns true if the peer that sent the current record may send packets from this source address.
    fn accepts_source(&mut self, source: IpAddr) -> bool;

    /// Writes a virtio header and a packet to the device.
    fn deliver(&mut self, frame: &mut [u8]);
}

/// A received record.
#[derive(Clone, Copy)]
pub struct Record<'r> {
    /// The parsed header.
    pub header: Header,
    /// The complete record, with its header.
    pub bytes: &'r [u8],
    /// The ECN codepoint of the outer IP header.
    pub outer: Ecn,
}

impl<'r> Record<'r> {
    /// Parses the record's header.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a record of this version.
    #[inline]
    pub fn parse(bytes: &'r [u8], outer: Ecn) -> Result<Self, HeaderError> {
        Ok(Self { header: Header::parse(bytes)?, bytes, outer })
    }
}

/// The content of an authentic record.
#[derive(Debug, PartialEq, Eq)]
pub enum Opened<'i> {
    /// Packets. They were passed to the [`PacketSink`], are held, or are counted in [`DropCounts`].
    Packets,
    /// A probe, with its padding.
    Probe(&'i [u8]),
}

/// Numbers of dropped packets of authentic records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DropCounts {
    /// Malformed packets.
    pub malformed: u64,
    /// Packets with a source address that does not belong to the peer.
    pub source: u64,
    /// Packets without ECN support whose record was marked as congested (RFC 6040).
    pub congested: u64,
}

/// The protocols whose segments are joined into GSO packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Coalescing {
    /// Whether TCP segments are joined.
    pub tcp: bool,
    /// Whether UDP packets are joined.
    pub udp: bool,
}

impl Coalescing {
    #[inline]
    const fn includes(self, transport: Transport) -> bool {
        match transport {
            Transport::Tcp => self.tcp,
            Transport::Udp => self.udp,
            Transport::Other => false,
        }
    }
}

/// Decrypts records, and holds at most one packet whose segments it joins.
pub struct Decapsulator {
    /// Contains the held packet at [`START`].
    buffer: Box<[u8]>,
    /// Contains the plaintext of a bundle or a probe.
    scratch: Box<[u8]>,
    held: Option<HeldPacket>,
    coalescing: Coalescing,
    drops: DropCounts,
}

impl Decapsulator {
    /// Creates a decapsulator without a held packet.
    pub fn new(coalescing: Coalescing) -> Self {
        let buffer = vec![0; START + MAX_PACKET_LEN + MAX_BATCH_LEN].into_boxed_slice();
        let scratch = vec![0; MAX_BATCH_LEN].into_boxed_slice();
        Self { buffer, scratch, held: None, coalescing, drops: DropCounts::default() }
    }

    /// Sets which segments are joined from now on.
    pub const fn set_coalescing(&mut self, coalescing: Coalescing) {
        self.coalescing = coalescing;
    }

    /// Returns the number of dropped packets since the last call.
    #[inline]
    pub fn take_drop_counts(&mut self) -> DropCounts {
        std::mem::take(&mut self.drops)
    }

    /// Decrypts a record. The caller has compared its counter with the replay window.
    ///
    /// # Errors
    /// Returns an error if the record is not authentic. That includes a record of a length that no sender
    /// produces: shorter than [`OVERHEAD`], or too long for the buffers.
    #[inline]
    pub fn open(
        &mut self,
        record: &Record<'_>,
        queue_key: &QueueKey,
        device: &mut impl PacketSink,
    ) -> Result<Opened<'_>, AuthenticationFailed> {
        let Record { header, bytes, outer } = *record;
        let header_bytes = bytes.first_chunk::<HEADER_LEN>().ok_or(AuthenticationFailed)?;
        let len = bytes.len().checked_sub(OVERHEAD).ok_or(AuthenticationFailed)?;
        let Header { receiver, queue, epoch, counter, flags, .. } = header;
        let origin = RecordOrigin { receiver, queue, epoch, outer };
        let decrypt =
            |plaintext: &mut [u8]| queue_key.open(counter, header_bytes, &bytes[HEADER_LEN..], plaintext);

        if header.kind == RecordKind::Packet {
            if let Some(held) = &mut self.held
                && held.is_continued_by(origin, counter, flags, len)
            {
                held.append(&mut self.buffer, len, decrypt)?;
                held.expects_more = flags.contains(Flags::MORE);
                held.next_counter = counter + 1;
            } else {
                self.flush(device);
                let plaintext = self.buffer.get_mut(START..START + len).ok_or(AuthenticationFailed)?;
                decrypt(plaintext)?;
                self.hold(FirstSegment { origin, next_counter: counter + 1, flags, len }, device);
            }
            return Ok(Opened::Packets);
        }

        let plaintext = self.scratch.get_mut(..len).ok_or(AuthenticationFailed)?;
        decrypt(plaintext)?;
        if header.kind == RecordKind::Probe {
            return Ok(Opened::Probe(&self.scratch[..len]));
        }
        self.unbundle(origin, counter, len, device);
        Ok(Opened::Packets)
    }

    /// Delivers the held packet, unless the sender has announced another segment. Call it after the last
    /// record of each receive call.
    #[inline]
    pub fn end_batch(&mut self, device: &mut impl PacketSink) {
        if self.held.as_ref().is_some_and(|held| !held.expects_more) {
            self.flush(device);
        }
    }

    /// Delivers the held packet. Call it when there is nothing more to receive.
    #[inline]
    pub fn flush(&mut self, device: &mut impl PacketSink) {
        let Some(held) = self.held.take() else { return };
        let frame = &mut self.buffer[START - VNET_LEN..held.end];
        let (vnet, packet) = frame.split_at_mut(VNET_LEN);
        vnet.copy_from_slice(&held.finish_headers(packet).to_bytes());
        device.deliver(frame);
    }

    /// Takes the packets out of the bundle in `scratch`.
    fn unbundle(
        &mut self,
        origin: RecordOrigin,
        counter: u64,
        bundle_len: usize,
        device: &mut impl PacketSink,
    ) {
        let mut at = 0;
        while let Some(&[high, low]) = self.scratch[..bundle_len].get(at..at + CHUNK_HEADER_LEN) {
            let ChunkHeader { len, flags } = ChunkHeader::from_bytes([high, low]);
            let start = at + CHUNK_HEADER_LEN;
            // The rest of the bundle is padding.
            if len == 0 {
                return;
            }
            if start + len > bundle_len {
                self.drops.malformed += 1;
                return;
            }

            // The bundle's first packet can continue a packet of the previous record. A later one can
            // continue the packet before it in the bundle, which has already set `next_counter` to
            // `counter + 1`.
            let expected = if at == 0 { counter } else { counter + 1 };
            let packet = &self.scratch[start..start + len];
            if let Some(held) = &mut self.held
                && held.is_continued_by(origin, expected, flags, len)
            {
                let Ok(()) = held.append(&mut self.buffer, len, |segment| {
                    segment.copy_from_slice(packet);
                    Ok::<(), Infallible>(())
                });
                held.next_counter = counter + 1;
                // A chunk header has no flag MORE.
                held.expects_more = false;
            } else {
                self.flush(device);
                self.buffer[START..START + len].copy_from_slice(&self.scratch[start..start + len]);
                self.hold(FirstSegment { origin, next_counter: counter + 1, flags, len }, device);
            }
            at = start + len;
        }
    }

    /// Holds the packet at [`START`], or delivers it at once if it cannot be continued. Drops and counts it
    /// for the reasons in [`DropCounts`].
    fn hold(&mut self, segment: FirstSegment, device: &mut impl PacketSink) {
        let packet = &mut self.buffer[START..START + segment.len];
        let Some(inner) = segment.parse_headers(packet) else {
            self.drops.malformed += 1;
            return;
        };
        if !device.accepts_source(inner.source(packet)) {
            self.drops.source += 1;
            return;
        }

        let ecn = inner.ecn(packet);
        let Some(new_ecn) = ecn.decapsulated(segment.origin.outer) else {
            self.drops.congested += 1;
            return;
        };
        if new_ecn != ecn {
            inner.set_ecn(packet, new_ecn);
        }

        // Only packets whose lengths and checksums the sender has left to this node are joined.
        let can_be_continued = segment.is_partial() && self.coalescing.includes(inner.transport);
        self.held = Some(HeldPacket::new(&segment, inner, packet));
        if !can_be_continued {
            self.flush(device);
        }
    }
}
