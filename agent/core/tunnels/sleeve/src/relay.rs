//! The header of relay frames, which bring a record to a peer through another node.
//!
//! If two nodes cannot reach each other, they send their records to a node that reaches both. The record
//! stays encrypted, and the relay does not have its key. A header of 20 unencrypted bytes before the record
//! says where it goes ([`RelayHeader`], `docs/development/wire-sleeve.md`).
//!
//! * **A relay changes five bytes**: the hop limit and the receiver index. So it can forward a whole batch
//!   from the kernel's buffer with one system call.
//! * **The header is not authenticated.** If an attacker changes it, the receiver or the record's own
//!   protection drops the frame.
//! * **An off-path attacker cannot use a relay for its own frames.** The *receiver index* is a random number
//!   that the relay has sent only to its neighbour, over their link. The data plane also checks that the
//!   frame comes from that neighbour's address.
//! * **Frames do not circulate.** There is a hop limit. A frame never returns to the node that it came from,
//!   nor to the node that encrypted the record. A frame never contains another frame.

use weave_proto::PeerName;

use crate::header::{Header, HeaderError, OVERHEAD, VERSION, VERSION_SHIFT};

/// Length of the relay header.
pub const RELAY_LEN: usize = 20;

/// How much longer a relay frame is than the record's plaintext.
pub const RELAYED_OVERHEAD: usize = RELAY_LEN + OVERHEAD;

/// The hop limit of a new frame. Paths through a mesh are short. While routes change, there can be a loop for
/// a moment.
pub const MAX_HOPS: u8 = 8;

/// The kind in the lower half of the first byte. Records have the kinds of [`crate::header::RecordKind`]
/// there.
const KIND: u8 = 3;
const FIRST_BYTE: u8 = VERSION << VERSION_SHIFT | KIND;
const HOPS_OFFSET: usize = 1;
const RECEIVER_OFFSET: usize = 4;

/// The header before a relayed record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayHeader {
    /// How many more nodes may forward the frame.
    pub hops_left: u8,
    /// The queue of the record, at the same position as there. So the kernel selects the socket in the same
    /// way.
    pub queue: u8,
    /// The session between this datagram's sender and receiver. The receiver has chosen this number.
    pub receiver: u32,
    /// The peer that can decrypt the record.
    pub to: PeerName,
    /// The peer that encrypted the record.
    pub from: PeerName,
}

impl RelayHeader {
    /// Returns true if the datagram is a relay frame, and not a record.
    #[inline]
    pub const fn is_relay_frame(datagram: &[u8]) -> bool {
        matches!(datagram.first(), Some(&FIRST_BYTE))
    }

    /// Parses the header of a frame, and checks that a record follows.
    ///
    /// # Errors
    /// Returns an error if the frame is too short, has an unknown version, or contains no record. An invalid
    /// peer name, a set reserved byte and a queue that differs from the record's are
    /// [`HeaderError::Unknown`].
    #[inline]
    pub fn parse(frame: &[u8]) -> Result<Self, HeaderError> {
        let (header, record) = frame.split_first_chunk::<RELAY_LEN>().ok_or(HeaderError::Short)?;
        let [first, hops_left, queue, reserved, r0, r1, r2, r3, to @ .., f0, f1, f2, f3, f4, f5] = *header;
        if first != FIRST_BYTE {
            return Err(HeaderError::Version);
        }
        let to = PeerName::from_mac(to).ok_or(HeaderError::Unknown)?;
        let from = PeerName::from_mac([f0, f1, f2, f3, f4, f5]).ok_or(HeaderError::Unknown)?;
        if reserved != 0 || Header::parse(record)?.queue != queue {
            return Err(HeaderError::Unknown);
        }
        Ok(Self { hops_left, queue, receiver: u32::from_be_bytes([r0, r1, r2, r3]), to, from })
    }

    /// Encodes the header.
    #[inline]
    pub const fn to_bytes(self) -> [u8; RELAY_LEN] {
        let [r0, r1, r2, r3] = self.receiver.to_be_bytes();
        let [t0, t1, t2, t3, t4, t5] = self.to.mac();
        let [f0, f1, f2, f3, f4, f5] = self.from.mac();
        let Self { hops_left, queue, .. } = self;
        [FIRST_BYTE, hops_left, queue, 0, r0, r1, r2, r3, t0, t1, t2, t3, t4, t5, f0, f1, f2, f3, f4, f5]
    }

    /// Returns true if a relay can forward both frames in one batch: they differ in the queue at most.
    #[inline]
    pub fn has_same_next_hop(&self, other: &Self) -> bool {
        Self { queue: 0, ..*self } == Self { queue: 0, ..*other }
    }

    /// Prepares a parsed frame for the next node. `receiver` is the number that the next node has chosen for
    /// its session with the relay.
    ///
    /// # Errors
    /// Returns an error if no hops are left. The frame is not changed then. Bytes that are shorter than a
    /// header have no hops either, but [`Self::parse`] has rejected those.
    #[inline]
    pub fn forward_in_place(frame: &mut [u8], receiver: u32) -> Result<(), HopLimitExceeded> {
        let Some(header) = frame.first_chunk_mut::<RELAY_LEN>() else { return Err(HopLimitExceeded) };
        header[HOPS_OFFSET] = header[HOPS_OFFSET].checked_sub(1).ok_or(HopLimitExceeded)?;
        header[RECEIVER_OFFSET..RECEIVER_OFFSET + size_of::<u32>()].copy_from_slice(&receiver.to_be_bytes());
        Ok(())
    }
}

/// No hops are left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("hop limit exceeded")]
pub struct HopLimitExceeded;

#[cfg(test)]
mod tests;
