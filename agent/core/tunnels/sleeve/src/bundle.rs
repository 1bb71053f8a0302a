//! Collects small packets, so that they share one record: a *bundle*.
//!
//! Each packet follows a chunk header with its length. A length of zero ends the bundle, and the rest is
//! padding.

use crate::ack_filter::supersedes;
use crate::header::{Flags, RecordKind};
use crate::inner_headers::InnerHeaders;

/// Maximum length of a packet in a bundle. For longer packets, the additional copy costs more than a separate
/// record.
const MAX_BUNDLED_LEN: usize = 400;

/// Length of the *chunk header* before each packet of a bundle: two flags, and the packet's length in 14
/// bits.
pub(crate) const CHUNK_HEADER_LEN: usize = 2;
const CHUNK_PARTIAL: u16 = 1 << 15;
const CHUNK_CONTINUES: u16 = 1 << 14;
const CHUNK_LEN_MASK: u16 = CHUNK_CONTINUES - 1;

/// The room that a packet needs in addition: for its chunk header, and for the one that ends the bundle.
const FRAMING_LEN: usize = 2 * CHUNK_HEADER_LEN;
/// Limits a bundle and a padded probe. It is more than a jumbo frame carries.
const BUFFER_LEN: usize = (1 << 14) - 1;

/// Describes one packet of a bundle.
#[derive(Clone, Copy)]
pub(crate) struct ChunkHeader {
    pub(crate) len: usize,
    /// Only [`Flags::PARTIAL`] and [`Flags::CONTINUES`] are encoded.
    pub(crate) flags: Flags,
}

impl ChunkHeader {
    #[inline]
    pub(crate) fn from_bytes(bytes: [u8; CHUNK_HEADER_LEN]) -> Self {
        let bits = u16::from_be_bytes(bytes);
        let mut flags = Flags::empty();
        flags.set(Flags::PARTIAL, bits & CHUNK_PARTIAL != 0);
        flags.set(Flags::CONTINUES, bits & CHUNK_CONTINUES != 0);
        Self { len: usize::from(bits & CHUNK_LEN_MASK), flags }
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "at most MAX_BUNDLED_LEN")]
    const fn to_bytes(self) -> [u8; CHUNK_HEADER_LEN] {
        let mut bits = self.len as u16;
        if self.flags.contains(Flags::PARTIAL) {
            bits |= CHUNK_PARTIAL;
        }
        if self.flags.contains(Flags::CONTINUES) {
            bits |= CHUNK_CONTINUES;
        }
        bits.to_be_bytes()
    }
}

/// Small packets that will share a record.
pub(crate) struct Bundle {
    bytes: Box<[u8]>,
    len: usize,
    packets: usize,
    /// The flags for the record if the first packet stays the only one.
    first_flags: Flags,
    /// Where the last packet's chunk header starts.
    last_start: usize,
    last_flags: Flags,
}

/// How long a bundle's record is made. The kernel sends records of one length together, and a shorter one
/// ends such a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Padding {
    None,
    ToFullRecord,
}

/// The content of the record that carries a bundle.
pub(crate) struct BundleRecord<'b> {
    pub(crate) kind: RecordKind,
    pub(crate) flags: Flags,
    pub(crate) plaintext: &'b [u8],
}

impl Bundle {
    pub(crate) fn new() -> Self {
        Self {
            bytes: vec![0; BUFFER_LEN].into_boxed_slice(),
            len: 0,
            packets: 0,
            first_flags: Flags::empty(),
            last_start: 0,
            last_flags: Flags::empty(),
        }
    }

    /// Returns whether a packet of `len` bytes belongs in a bundle. `capacity` is the longest plaintext of a
    /// record.
    #[inline]
    pub(crate) const fn is_small(len: usize, capacity: usize) -> bool {
        len <= MAX_BUNDLED_LEN && len + FRAMING_LEN <= capacity
    }

    #[inline]
    pub(crate) const fn is_empty(&self) -> bool {
        self.packets == 0
    }

    /// Returns whether a packet of `len` bytes fits after the present ones.
    #[inline]
    pub(crate) fn has_room(&self, len: usize, capacity: usize) -> bool {
        self.len + len + FRAMING_LEN <= self.max_len(capacity)
    }

    #[inline]
    fn max_len(&self, capacity: usize) -> usize {
        capacity.min(self.bytes.len())
    }

    /// Removes the last packet if it is a TCP ACK that `next` supersedes. The caller must then
    /// [push](Self::push) `next`, because the bundle does not know where the packet before that one starts.
    #[inline]
    pub(crate) fn drop_superseded_ack(&mut self, inner: &InnerHeaders, next: &[u8], flags: Flags) {
        if self.is_empty() || self.last_flags != flags {
            return;
        }
        let last = &self.bytes[self.last_start + CHUNK_HEADER_LEN..self.len];
        if supersedes(inner, next, last) {
            self.len = self.last_start;
            self.packets -= 1;
        }
    }

    /// Appends a packet, for which [`Self::is_small`] and [`Self::has_room`] must hold.
    #[inline]
    pub(crate) fn push(&mut self, plaintext: &[u8], flags: Flags) {
        if self.is_empty() {
            self.first_flags = flags;
        }
        self.last_start = self.len;
        self.last_flags = flags;

        let header = ChunkHeader { len: plaintext.len(), flags };
        let body = self.len + CHUNK_HEADER_LEN;
        self.bytes[self.len..body].copy_from_slice(&header.to_bytes());
        self.bytes[body..body + plaintext.len()].copy_from_slice(plaintext);
        self.len = body + plaintext.len();
        self.packets += 1;
    }

    /// Returns the content of the bundle's record. A single packet needs no chunk header, and is not padded.
    /// The packets stay in the bundle until [`Self::clear`].
    #[inline]
    pub(crate) fn finish(&mut self, padding: Padding, capacity: usize) -> BundleRecord<'_> {
        if self.packets == 1 {
            let plaintext = &self.bytes[CHUNK_HEADER_LEN..self.len];
            return BundleRecord { kind: RecordKind::Packet, flags: self.first_flags, plaintext };
        }

        let mut len = self.len;
        if padding == Padding::ToFullRecord {
            len = self.max_len(capacity).max(self.len);
            // The buffer still has earlier packets, also those for other peers. Zeros end the bundle.
            self.bytes[self.len..len].fill(0);
        }
        BundleRecord { kind: RecordKind::Bundle, flags: Flags::empty(), plaintext: &self.bytes[..len] }
    }

    #[inline]
    pub(crate) const fn clear(&mut self) {
        self.len = 0;
        self.packets = 0;
    }

    /// Returns a probe with zeros up to `len` bytes, as far as they fit. It uses the buffer, so the bundle
    /// must be empty. The probe itself must have at most [`BUFFER_LEN`] bytes.
    pub(crate) fn pad_probe(&mut self, probe: &[u8], len: usize) -> &[u8] {
        debug_assert!(self.is_empty());
        let len = len.clamp(probe.len(), self.bytes.len());
        self.bytes[..probe.len()].copy_from_slice(probe);
        self.bytes[probe.len()..len].fill(0);
        &self.bytes[..len]
    }
}
