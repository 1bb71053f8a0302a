//! Encrypts (*seals*) the records of one queue, and gives each one its own counter. A queue belongs to one
//! packet thread.
//!
//! The counter is part of the nonce, so it must never repeat for a key. The caller first reserves counters,
//! and then seals one record with each.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::header::{Flags, HEADER_LEN, Header, OVERHEAD, RecordKind};
use crate::keys::QueueKey;

/// The key of one session, direction, queue and epoch, with its counter.
pub struct SealingKey {
    key: QueueKey,
    receiver: u32,
    queue: u8,
    epoch: u8,
    next: AtomicU64,
    /// The first counter that must not be used.
    end: u64,
}

/// The key has encrypted as many records as it may, and the peer has not confirmed the epoch, so there is no
/// new key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the key is exhausted, and the peer has not confirmed its epoch")]
pub struct KeyExhausted;

/// The fields of [`Header`] by which the receiver finds the key.
#[derive(Clone, Copy)]
pub(crate) struct KeyId {
    pub(crate) receiver: u32,
    pub(crate) queue: u8,
    pub(crate) epoch: u8,
}

impl SealingKey {
    /// Creates a key that may use the counters `0..end`.
    pub(crate) const fn new(key: QueueKey, id: KeyId, end: u64) -> Self {
        let KeyId { receiver, queue, epoch } = id;
        Self { key, receiver, queue, epoch, next: AtomicU64::new(0), end }
    }

    /// Reserves `count` consecutive counters, and returns the first. No counter is returned twice, even if
    /// several threads call this.
    ///
    /// # Errors
    /// Returns an error if fewer counters are left. The key is then exhausted, also for smaller counts.
    #[inline]
    pub fn reserve(&self, count: usize) -> Result<u64, KeyExhausted> {
        let count = count as u64;
        // Check before the addition, so that many failing calls cannot make the counter wrap around.
        if self.next.load(Ordering::Relaxed) >= self.end {
            return Err(KeyExhausted);
        }
        let first = self.next.fetch_add(count, Ordering::Relaxed);
        if first + count <= self.end { Ok(first) } else { Err(KeyExhausted) }
    }

    /// Returns the number of reserved counters, including those of the call that has exhausted the key.
    pub fn used(&self) -> u64 {
        self.next.load(Ordering::Relaxed)
    }

    /// Encrypts `plaintext` into `record`, which must be longer by [`OVERHEAD`].
    ///
    /// # Panics
    /// Panics if `record` is too short.
    #[inline]
    pub fn seal(&self, fields: RecordFields, plaintext: &[u8], record: &mut [u8]) {
        let RecordFields { counter, kind, flags, confirmed } = fields;
        let Self { receiver, queue, epoch, .. } = *self;
        let bytes = Header { kind, flags, queue, epoch, receiver, confirmed, counter }.to_bytes();
        record[..HEADER_LEN].copy_from_slice(&bytes);
        self.key.seal(counter, &bytes, plaintext, &mut record[HEADER_LEN..plaintext.len() + OVERHEAD]);
    }
}

/// The fields of [`Header`] that are not the same for all records of a key.
#[expect(missing_docs, reason = "the fields are described in Header")]
#[derive(Debug, Clone, Copy)]
pub struct RecordFields {
    /// A counter from [`SealingKey::reserve`]. It must be used only once.
    pub counter: u64,
    pub kind: RecordKind,
    pub flags: Flags,
    pub confirmed: u8,
}
