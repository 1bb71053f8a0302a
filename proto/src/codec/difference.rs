//! Sends the allocator's state as its difference from the last one on the same link.
//!
//! The state grows with the mesh, but one change touches few of its bytes. A difference is a list of pieces:
//! new bytes, followed by a part of the last payload. The receiver rebuilds the whole payload, so the
//! allocator sees only whole states.
//!
//! [`between`] and [`apply`] work on any bytes. Member lists use them, too.

use serde::{Deserialize, Serialize};

use super::{DecodeError, EncodeError, HEADER_LEN, Header, KIB, Kind, append, decode_exactly, encode};
use crate::peer::{Message, WireVersion};

/// The kind number in the header of a frame with a difference.
pub(super) const KIND: u16 = 18;

/// The longest payload of such a frame. A larger change is sent as the whole state.
pub(super) const MAX_LEN: usize = 64 * KIB;

/// The length of the blocks that are searched in the last payload. A shorter match would save nothing.
const BLOCK: usize = 16;

/// The width of a block's hash. It is enough to index the blocks of the longest payload.
const HASH_BITS: u32 = 24;

/// 2^128 divided by the golden ratio: the multiplier of Fibonacci hashing.
const HASH_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// New bytes, followed by a part of the last payload.
#[derive(Debug, Serialize, Deserialize)]
struct Piece {
    new: Vec<u8>,
    /// Where the copied part begins in the last payload.
    from: usize,
    /// The length of the copied part. It is 0 in a final piece that has only new bytes.
    len: usize,
}

/// Encodes the messages of one link, in the order in which they are sent.
#[derive(Debug)]
pub struct Encoder {
    version: WireVersion,
    /// The payload of the last state. If it is empty, no difference is shorter than the whole next state.
    last: Vec<u8>,
}

impl Encoder {
    /// Creates an encoder for a new link.
    pub const fn new(version: WireVersion) -> Self {
        Self { version, last: Vec::new() }
    }

    /// Returns the frames of `message`. All of them must be sent.
    ///
    /// # Errors
    /// As [`encode`].
    pub fn encode(&mut self, message: &Message) -> Result<Vec<u8>, EncodeError> {
        let frames = encode(message, self.version)?;
        let Message::Ipam(_) = message else { return Ok(frames) };

        let Some(payload) = sole_payload(&frames) else {
            // The state was divided into several frames, so the receiver has no whole payload to start from.
            self.last = Vec::new();
            return Ok(frames);
        };

        let difference = between(Kind::Ipam, &self.last, payload)?;
        self.last = payload.to_vec();
        if difference.len() >= payload.len().min(MAX_LEN) {
            return Ok(frames);
        }
        let header = Header { len: difference.len(), kind: KIND };
        Ok([&header.to_bytes()[..], &difference].concat())
    }
}

/// Returns the payload if `frames` is exactly one frame.
fn sole_payload(frames: &[u8]) -> Option<&[u8]> {
    let (header, rest) = frames.split_first_chunk::<HEADER_LEN>()?;
    if Header::from_bytes(*header).len == rest.len() { Some(rest) } else { None }
}

/// Returns the difference from which [`apply`] rebuilds `new`. Errors name the message as `kind`.
pub(super) fn between(kind: Kind, old: &[u8], new: &[u8]) -> Result<Vec<u8>, EncodeError> {
    let mut difference = Vec::new();
    append(&mut difference, kind, &pieces(old, new))?;
    Ok(difference)
}

/// Returns the pieces from which the receiver rebuilds `new` out of `old`.
///
/// As in rsync, `old` is indexed in blocks, and a window moves over `new` byte by byte until it matches a
/// block.
fn pieces(old: &[u8], new: &[u8]) -> Vec<Piece> {
    let blocks = BlockIndex::new(old);

    // The pieces describe `new` up to `done`. The search for a block of `old` has come to `at`.
    let mut pieces = Vec::new();
    let mut done = 0;
    let mut at = 0;
    while let Some(block) = new[at..].first_chunk::<BLOCK>() {
        let Some(from) = blocks.find(block) else {
            at += 1;
            continue;
        };

        // Extend the match in both directions.
        let before = common_suffix_len(&new[done..at], &old[..from]);
        let after = common_prefix_len(&new[at..], &old[from..]);
        pieces.push(Piece { new: new[done..at - before].to_vec(), from: from - before, len: before + after });
        at += after;
        done = at;
    }

    if done < new.len() {
        pieces.push(Piece { new: new[done..].to_vec(), from: 0, len: 0 });
    }
    pieces
}

/// A hash table of the blocks of a payload. Of two blocks that share a slot, it keeps the later one. That
/// only makes a difference longer.
struct BlockIndex<'a> {
    payload: &'a [u8],
    /// Positions in `payload`. The length is a power of two, and at most half of the slots are used.
    slots: Vec<usize>,
}

impl<'a> BlockIndex<'a> {
    fn new(payload: &'a [u8]) -> Self {
        // An unused slot points to position 0. That is harmless, because `find` compares the bytes.
        let slots = vec![0; (2 * payload.len() / BLOCK).next_power_of_two()];
        let mut index = Self { payload, slots };
        let (blocks, _remainder) = payload.as_chunks::<BLOCK>();
        for (number, block) in blocks.iter().enumerate() {
            let slot = index.slot_of(block);
            index.slots[slot] = number * BLOCK;
        }
        index
    }

    /// Returns a position at which the payload has this block.
    fn find(&self, block: &[u8; BLOCK]) -> Option<usize> {
        let position = self.slots[self.slot_of(block)];
        if self.payload[position..].starts_with(block) { Some(position) } else { None }
    }

    fn slot_of(&self, block: &[u8; BLOCK]) -> usize {
        hash(block) & (self.slots.len() - 1)
    }
}

fn common_prefix_len(left: &[u8], right: &[u8]) -> usize {
    left.iter().zip(right).take_while(|(left, right)| left == right).count()
}

fn common_suffix_len(left: &[u8], right: &[u8]) -> usize {
    left.iter().rev().zip(right.iter().rev()).take_while(|(left, right)| left == right).count()
}

/// Returns a Fibonacci hash of [`HASH_BITS`] bits.
fn hash(block: &[u8; BLOCK]) -> usize {
    let mixed = u128::from_le_bytes(*block).wrapping_mul(HASH_MULTIPLIER);
    (mixed >> (u128::BITS - HASH_BITS)) as usize
}

/// Rebuilds a payload from the `last` one and a `difference`. The result must fit the maximum of `kind`.
pub(super) fn apply(kind: Kind, last: &[u8], difference: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let mut payload = Vec::with_capacity(last.len() + difference.len());
    for Piece { new, from, len } in decode_exactly::<Vec<Piece>>(kind, difference)? {
        let Some(old) = last.get(from..).and_then(|rest| rest.get(..len)) else {
            let reason = "its difference names bytes that the last one did not have".to_owned();
            return Err(DecodeError::Malformed { kind, reason });
        };
        let rebuilt_len = payload.len() + new.len() + old.len();
        let max = kind.max_payload();
        if rebuilt_len > max {
            return Err(DecodeError::TooLong { kind: kind.number(), len: rebuilt_len, max });
        }
        payload.extend_from_slice(&new);
        payload.extend_from_slice(old);
    }
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(pieces: &[Piece]) -> Vec<u8> {
        let mut bytes = Vec::new();
        append(&mut bytes, Kind::Ipam, &pieces).unwrap();
        bytes
    }

    proptest! {
        #[test]
        fn difference_restores_any_edit_and_grows_only_with_the_edit(
            old in prop::collection::vec(any::<u8>(), 0..3000),
            edits in prop::collection::vec((any::<prop::sample::Index>(), 0_usize..200, any::<[u8; 5]>()), 0..4),
        ) {
            let mut new = old.clone();
            for (at, removed, inserted) in &edits {
                let at = at.index(new.len() + 1);
                new.splice(at..new.len().min(at + removed), *inserted);
            }
            let difference = encoded(&pieces(&old, &new));
            prop_assert!(difference.len() <= 100 * (1 + edits.len()), "{}", difference.len());
            prop_assert_eq!(apply(Kind::Ipam, &old, &difference), Ok(new));
        }
    }

    #[test]
    fn difference_cannot_read_beyond_the_last_payload_or_exceed_the_limit() {
        let last = vec![7; KIB * KIB];
        let part = |from, len| Piece { new: Vec::new(), from, len };
        for piece in [part(1, last.len()), part(usize::MAX, usize::MAX)] {
            assert!(matches!(
                apply(Kind::Ipam, &last, &encoded(&[piece])),
                Err(DecodeError::Malformed { .. })
            ));
        }
        let copies: Vec<_> = (0..1000).map(|_| part(0, last.len())).collect();
        for rebuilt in [Kind::Ipam, Kind::Members] {
            let error = apply(rebuilt, &last, &encoded(&copies)).unwrap_err();
            assert!(
                matches!(error, DecodeError::TooLong { kind, .. } if kind == rebuilt.number()),
                "{error}"
            );
        }
    }
}
