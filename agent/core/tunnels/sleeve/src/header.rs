//! The record's header: 16 bytes that are authenticated, but not encrypted.
//!
//! ```text
//! byte  0               1       2       3       4 to 7     8           9 to 15
//!     | version, kind | flags | queue | epoch | receiver | confirmed | counter |
//! ```
//!
//! Numbers are big-endian. An *epoch* is the lifetime of one key.

/// Length of the header.
pub const HEADER_LEN: usize = 16;

/// Length of the authentication tag after the encrypted part. It is the same for all ciphers.
pub const TAG_LEN: usize = 16;

/// How much longer a record is than its plaintext.
pub const OVERHEAD: usize = HEADER_LEN + TAG_LEN;

/// Position of the queue number. The receiver's kernel selects a socket by this byte.
pub const QUEUE_OFFSET: usize = 2;

/// The protocol version, in the upper half of the first byte. It is not 0, which VXLAN has there. So
/// stray VXLAN packets, like those of QUIC, are rejected by their first byte.
pub(crate) const VERSION: u8 = 1;

/// The first byte has the version in its upper half, and the kind in its lower half.
pub(crate) const VERSION_SHIFT: u32 = 4;
const KIND_MASK: u8 = 0x0f;

/// The highest possible counter. Keys are replaced long before.
pub const MAX_COUNTER: u64 = (1 << 56) - 1;

/// The content of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordKind {
    /// One packet.
    Packet = 0,
    /// Several small packets.
    Bundle = 1,
    /// A probe of the path. This crate does not know its format.
    Probe = 2,
}

bitflags::bitflags! {
    /// Flags of a [`RecordKind::Packet`].
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
    pub struct Flags: u8 {
        /// The receiver can join this packet with the one in the previous record.
        const CONTINUES = 1;
        /// The next record has the flag CONTINUES.
        const MORE = 2;
        /// The receiver must compute the lengths, the IPv4 header checksum and the transport checksum.
        const PARTIAL = 4;
    }
}

/// The header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The content of the record.
    pub kind: RecordKind,
    /// They have a meaning only for [`RecordKind::Packet`].
    pub flags: Flags,
    /// The sender's queue, of which each packet thread has one. Each queue has its own key and counter.
    pub queue: u8,
    /// The low byte of the epoch, which selects the key.
    pub epoch: u8,
    /// The session. The receiver has chosen this number.
    pub receiver: u32,
    /// The low byte of the newest epoch from which the sender has decrypted a record.
    pub confirmed: u8,
    /// The number of the record, at most [`MAX_COUNTER`].
    pub counter: u64,
}

/// Why a datagram is not a record.
#[expect(missing_docs, reason = "each variant has a message")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("shorter than a header and a tag")]
    Short,
    #[error("unknown version")]
    Version,
    #[error("unknown kind or flag")]
    Unknown,
}

impl Header {
    /// Parses the header of a complete record.
    ///
    /// # Errors
    /// Returns an error if the record is too short, or has an unknown version, kind or flag.
    #[inline]
    pub fn parse(record: &[u8]) -> Result<Self, HeaderError> {
        if record.len() < OVERHEAD {
            return Err(HeaderError::Short);
        }
        let header: &[u8; HEADER_LEN] = record.first_chunk().ok_or(HeaderError::Short)?;
        let [first, flags, queue, epoch, r0, r1, r2, r3, confirmed, c0, c1, c2, c3, c4, c5, c6] = *header;
        if first >> VERSION_SHIFT != VERSION {
            return Err(HeaderError::Version);
        }
        let kind = match first & KIND_MASK {
            0 => RecordKind::Packet,
            1 => RecordKind::Bundle,
            2 => RecordKind::Probe,
            _ => return Err(HeaderError::Unknown),
        };
        Ok(Self {
            kind,
            flags: Flags::from_bits(flags).ok_or(HeaderError::Unknown)?,
            queue,
            epoch,
            receiver: u32::from_be_bytes([r0, r1, r2, r3]),
            confirmed,
            counter: u64::from_be_bytes([0, c0, c1, c2, c3, c4, c5, c6]),
        })
    }

    /// Encodes the header.
    #[inline]
    pub fn to_bytes(self) -> [u8; HEADER_LEN] {
        let [r0, r1, r2, r3] = self.receiver.to_be_bytes();
        let [_, c0, c1, c2, c3, c4, c5, c6] = self.counter.to_be_bytes();
        let first = VERSION << VERSION_SHIFT | self.kind as u8;
        let flags = self.flags.bits();
        [first, flags, self.queue, self.epoch, r0, r1, r2, r3, self.confirmed, c0, c1, c2, c3, c4, c5, c6]
    }
}

#[cfg(test)]
mod tests;
