//! Encrypts the packets for one peer, and groups the records into batches.
//!
//! A **batch** is what one send with `UDP_SEGMENT` accepts: datagrams of one length, of which only the last
//! may be shorter. A **GSO packet** is up to 64 KiB of one flow, as the TUN device passes it. Its segments
//! have the form of a batch already. For other packets:
//!
//! * **Bundles.** Small packets, such as ACKs and requests, share a record. A full bundle is padded to the
//!   length of a full record, so that it does not end the batch. Other bundles are sent when the device has
//!   nothing more to read. A TCP ACK replaces the previous packet of the bundle if that is an older ACK of
//!   the same flow ([`crate::ack_filter`]).
//! * **UDP runs.** If a UDP packet follows one of the same flow and length, its record gets the flag
//!   CONTINUES. The receiver then joins the packets into one GSO packet. Each packet is compared with the
//!   previous one only, so there is no table of flows.
//!
//! While the device has more to read, up to [`MAX_BATCHES`] batches wait. One system call then sends all of
//! them.
//!
//! An [`Encapsulator`] holds packets for one peer at a time, and keeps their order.

mod batch;

use self::batch::BatchBuffer;
pub use self::batch::{Batch, MAX_BATCH_LEN, MAX_BATCHES, MAX_RECORDS, Transmit};
use crate::bundle::{Bundle, BundleRecord, Padding};
use crate::fragment;
use crate::header::{Flags, OVERHEAD, RecordKind};
use crate::inner_headers::{InnerHeaders, finish_checksum};
use crate::sealing_key::{KeyExhausted, RecordFields, SealingKey};
use crate::segment::{SegmentError, Segmenter, TunPacket};
use crate::udp_run::{Position, SinglePacket, UdpRunTracker};
use crate::vnet::VnetHeader;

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

    /// Encrypts a record, and adds its datagram to the batches.
    #[inline]
    fn seal_into(
        &self,
        batches: &mut BatchBuffer,
        fields: RecordFields,
        plaintext: &[u8],
        out: &mut impl Transmit,
    ) {
        let len = plaintext.len() + self.overhead();
        batches.push(len, |datagram| self.write_datagram(fields, plaintext, datagram), out);
    }

    /// Writes the relay header and the encrypted record. `datagram` is longer than `plaintext` by the
    /// overhead.
    #[inline]
    fn write_datagram(&self, fields: RecordFields, plaintext: &[u8], datagram: &mut [u8]) {
        let (relay_header, record) = datagram.split_at_mut(self.relay_header.len());
        relay_header.copy_from_slice(self.relay_header);
        self.key.seal(fields, plaintext, record);
    }
}

/// Collects the records for one peer until they are sent.
pub struct Encapsulator {
    batches: BatchBuffer,
    bundle: Bundle,
    udp_runs: UdpRunTracker,
    /// Gives the fragments of each packet another identification. It wraps around.
    fragment_serial: u32,
}

impl Default for Encapsulator {
    fn default() -> Self {
        Self::new()
    }
}

impl Encapsulator {
    /// Creates an encapsulator without packets.
    pub fn new() -> Self {
        Self {
            batches: BatchBuffer::new(),
            bundle: Bundle::new(),
            udp_runs: UdpRunTracker::default(),
            fragment_serial: 0,
        }
    }

    /// Returns true if no packet waits to be sent.
    pub const fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.bundle.is_empty()
    }

    /// Adds a packet of the device. Sends the batches if [`MAX_BATCHES`] are complete.
    ///
    /// # Errors
    /// Returns an error if the packet is malformed or too long for the path, or if the key is exhausted. No
    /// part of the packet is sent then, unless the key runs out between two IPv6 fragments. An exhausted key
    /// also drops the open bundle.
    #[inline]
    pub fn push(
        &mut self,
        packet: TunPacket<'_>,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        let inner = packet.inner;
        let traffic_class = inner.traffic_class(packet.bytes);
        if traffic_class != self.batches.traffic_class() {
            self.seal_bundle(Padding::None, params, out)?;
            self.batches.change_traffic_class(traffic_class, out);
            self.udp_runs.end_run();
        }

        // The bytes are only lent, because an IPv6 packet that is too long is still needed for its fragments.
        let lent = TunPacket { bytes: &mut *packet.bytes, ..packet };
        let mut segmenter = match Segmenter::new(lent, params.capacity()) {
            Ok(segmenter) => segmenter,
            Err(SegmentError::TooLong) if !inner.is_ipv4() => {
                return self.push_fragments(packet, params, out);
            }
            Err(error) => return Err(error.into()),
        };
        if segmenter.segments() > 1 {
            self.seal_bundle(Padding::None, params, out)?;
            self.udp_runs.end_run();
            return self.push_segments(&mut segmenter, params, out);
        }

        let Some((flags, plaintext)) = segmenter.next_segment() else { return Ok(()) };
        let packet = SinglePacket { inner, flags, plaintext };
        if Bundle::is_small(plaintext.len(), params.capacity()) {
            return self.push_small(&packet, params, out);
        }

        self.seal_bundle(Padding::None, params, out)?;
        let counter = params.key.reserve(1)?;
        let flags = flags | self.udp_runs.on_own_record(&packet, counter);
        params.seal_into(
            &mut self.batches,
            params.fields(counter, RecordKind::Packet, flags),
            plaintext,
            out,
        );
        Ok(())
    }

    /// Adds an IPv6 packet that is too long for the path as fragments. Its segments must not exceed the
    /// minimum MTU of IPv6.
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
            self.fragment_serial = self.fragment_serial.wrapping_add(1);
            let serial = self.fragment_serial;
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
        let counter = params.key.reserve(1)?;
        let plaintext = self.bundle.pad_probe(probe, len.saturating_sub(params.overhead()));
        let fields = params.fields(counter, RecordKind::Probe, Flags::empty());
        let write = |datagram: &mut [u8]| params.write_datagram(fields, plaintext, datagram);
        self.batches.send_single(plaintext.len() + params.overhead(), write, out);
        Ok(())
    }

    /// Sends all waiting packets. Call it when the device has nothing more to read, and before the first
    /// packet for another peer.
    ///
    /// # Errors
    /// Returns an error if the key is exhausted. The open bundle is dropped then.
    #[inline]
    pub fn flush(
        &mut self,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        let sealed = self.seal_bundle(Padding::None, params, out);
        self.batches.flush(out);
        self.udp_runs.end_run();
        sealed
    }

    fn push_segments(
        &mut self,
        segmenter: &mut Segmenter<'_>,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        let mut counter = params.key.reserve(segmenter.segments())?;
        while let Some((flags, plaintext)) = segmenter.next_segment() {
            params.seal_into(
                &mut self.batches,
                params.fields(counter, RecordKind::Packet, flags),
                plaintext,
                out,
            );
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
        self.bundle.drop_superseded_ack(&packet.inner, packet.plaintext, packet.flags);
        if !self.bundle.is_empty() && !self.bundle.has_room(packet.plaintext.len(), params.capacity()) {
            self.seal_bundle(Padding::ToFullRecord, params, out)?;
        }

        // The bundle gets its counter later. It is the key's next one, because an open bundle is always
        // sealed first.
        let position = if self.bundle.is_empty() {
            Position::StartOfRecord(params.key.used())
        } else {
            Position::InOpenBundle
        };
        let flags = packet.flags | self.udp_runs.on_bundled(packet, position);
        self.bundle.push(packet.plaintext, flags);
        Ok(())
    }

    /// Encrypts the open bundle as one record, if there is one.
    fn seal_bundle(
        &mut self,
        padding: Padding,
        params: &SendParams<'_>,
        out: &mut impl Transmit,
    ) -> Result<(), EncapsulateError> {
        if self.bundle.is_empty() {
            return Ok(());
        }

        let counter = match params.key.reserve(1) {
            Ok(counter) => counter,
            Err(exhausted) => {
                // The next packets may be for another peer, so these must not stay.
                self.bundle.clear();
                return Err(exhausted.into());
            }
        };
        let BundleRecord { kind, flags, plaintext } = self.bundle.finish(padding, params.capacity());
        params.seal_into(&mut self.batches, params.fields(counter, kind, flags), plaintext, out);
        self.bundle.clear();
        self.udp_runs.on_bundle_sealed(counter);
        Ok(())
    }
}
