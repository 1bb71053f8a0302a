//! Derives the keys of all queues and epochs from one shared secret, and encrypts with them.
//!
//! ```text
//! secret that the TLS handshake has exported
//!   └ HKDF-Extract (salt "weave sleeve 1")
//!       ├ HKDF-Expand "initiator to responder" + suite ─ chain key, epoch 0 ─ "next epoch" ─ epoch 1 ─ …
//!       └ HKDF-Expand "responder to initiator" + suite ─ chain key, epoch 0 ─ …
//!                                                          ├ "key" + queue   the AEAD key
//!                                                          └ "iv" + queue    the static part of the nonce
//! nonce = iv xor (queue: 32 bits | counter: 64 bits)
//! ```
//!
//! A *suite* is a cipher. A *queue* belongs to one packet thread of the sender. A *chain key* is the secret
//! of one direction and epoch, and encrypts nothing itself.
//!
//! No two queues use the same key and nonce, because both the key and the nonce depend on the queue.
//!
//! A chain key reveals no earlier one. So once an epoch's keys are erased, nothing in memory decrypts its
//! records, provided that the TLS connection which exported the secret is gone. All later epochs do follow from
//! a chain key: only a new session ends that (`weave-sessions`).

use aws_lc_rs::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use zeroize::Zeroize;

pub use self::suite::Suite;
use crate::header::{HEADER_LEN, TAG_LEN};

mod suite;

const SECRET_LEN: usize = 32;
const SALT: &[u8] = b"weave sleeve 1";

/// How much of the stack is erased after a key was derived on it.
const HKDF_STACK_LEN: usize = 16 * 1024;

/// Where the counter begins in the nonce, after the queue.
const NONCE_COUNTER_OFFSET: usize = size_of::<u32>();

/// The role of a peer in the TLS handshake. The two directions have different keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The TLS client.
    Initiator,
    /// The TLS server.
    Responder,
}

impl Role {
    /// Returns the other peer's role.
    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::Initiator => Self::Responder,
            Self::Responder => Self::Initiator,
        }
    }

    const fn label(self) -> &'static [u8] {
        match self {
            Self::Initiator => b"initiator to responder",
            Self::Responder => b"responder to initiator",
        }
    }
}

/// The key of one direction and epoch, from which the keys of the queues are derived.
pub struct ChainKey {
    /// Boxed, so that moving the key leaves no copy behind.
    secret: Box<[u8; SECRET_LEN]>,
    suite: Suite,
    epoch: u64,
}

impl Drop for ChainKey {
    fn drop(&mut self) {
        self.secret.zeroize();
    }
}

impl ChainKey {
    /// Derives the first chain key for the records that `sender` sends, from the secret that the connection
    /// has exported.
    pub fn first(exported: &[u8], sender: Role, suite: Suite) -> Self {
        let secret = erasing_stack::<HKDF_STACK_LEN, _>(|| {
            let root = Salt::new(HKDF_SHA256, SALT).extract(exported);
            Box::new(expand(&root, &[sender.label(), &[suite as u8]]))
        });
        Self { secret, suite, epoch: 0 }
    }

    /// Derives the chain key of the next epoch.
    pub fn next_epoch(&self) -> Self {
        let secret = erasing_stack::<HKDF_STACK_LEN, _>(|| Box::new(expand(&self.prk(), &[b"next epoch"])));
        Self { secret, suite: self.suite, epoch: self.epoch + 1 }
    }

    /// Returns the epoch. The first one of a session is 0.
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Derives the key of a queue. Both peers derive the same: one encrypts with it, the other decrypts.
    pub fn queue_key(&self, queue: u8) -> QueueKey {
        erasing_stack::<HKDF_STACK_LEN, _>(|| self.derive_queue_key(queue))
    }

    fn derive_queue_key(&self, queue: u8) -> QueueKey {
        let prk = self.prk();
        let bytes: [u8; SECRET_LEN] = expand(&prk, &[b"key", &[queue]]);
        let mut iv: [u8; NONCE_LEN] = expand(&prk, &[b"iv", &[queue]]);
        for (byte, queue_byte) in iv.iter_mut().zip(u32::from(queue).to_be_bytes()) {
            *byte ^= queue_byte;
        }
        QueueKey { cipher: cipher(self.suite, &bytes), iv }
    }

    fn prk(&self) -> Prk {
        Prk::new_less_safe(HKDF_SHA256, &*self.secret)
    }
}

/// Calls `work`, and then erases `LEN` bytes of the stack, where it may have left copies of secrets.
pub fn erasing_stack<const LEN: usize, T>(work: impl FnOnce() -> T) -> T {
    // Inlined work would keep its secrets in the caller's frame, which is not erased.
    #[inline(never)]
    fn call<T>(work: impl FnOnce() -> T) -> T {
        work()
    }

    let result = call(work);
    zeroize::zeroize_stack::<LEN>();
    result
}

struct OutputLen(usize);

impl KeyType for OutputLen {
    fn len(&self) -> usize {
        self.0
    }
}

#[expect(clippy::expect_used, reason = "HKDF-SHA256 can return 8160 bytes, and 32 are needed at most")]
fn expand<const N: usize>(prk: &Prk, info: &[&[u8]]) -> [u8; N] {
    let mut out = [0; N];
    prk.expand(info, OutputLen(N)).and_then(|okm| okm.fill(&mut out)).expect("a short key");
    out
}

/// The key of one session, direction, queue and epoch.
pub struct QueueKey {
    cipher: LessSafeKey,
    iv: [u8; NONCE_LEN],
}

#[expect(clippy::expect_used, reason = "the slice has the length of the algorithm's keys")]
fn cipher(suite: Suite, bytes: &[u8; SECRET_LEN]) -> LessSafeKey {
    let algorithm = suite.algorithm();
    let key = UnboundKey::new(algorithm, &bytes[..algorithm.key_len()]);
    LessSafeKey::new(key.expect("the key has the right length"))
}

/// The record was not encrypted with this key, or was changed on the way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("authentication failed")]
pub struct AuthenticationFailed;

impl QueueKey {
    #[inline]
    fn nonce(&self, counter: u64) -> Nonce {
        let mut nonce = self.iv;
        for (byte, counter_byte) in nonce[NONCE_COUNTER_OFFSET..].iter_mut().zip(counter.to_be_bytes()) {
            *byte ^= counter_byte;
        }
        Nonce::assume_unique_for_key(nonce)
    }

    /// Encrypts `plaintext` into `sealed`, which must be longer by [`TAG_LEN`]. The counter must not have
    /// been used before.
    ///
    /// # Panics
    /// Panics if `sealed` has the wrong length.
    #[inline]
    pub fn seal(&self, counter: u64, header: &[u8; HEADER_LEN], plaintext: &[u8], sealed: &mut [u8]) {
        let (body, tag) = sealed.split_at_mut(plaintext.len());
        let nonce = self.nonce(counter);
        let result =
            self.cipher.seal_out_of_place_scatter(nonce, Aad::from(header), plaintext, body, &[], tag);
        assert!(result.is_ok(), "the sealed part must be {TAG_LEN} bytes longer than the plaintext");
    }

    /// Decrypts `sealed` (ciphertext and tag) into `plaintext`, which must be shorter by [`TAG_LEN`].
    ///
    /// # Errors
    /// Returns an error if the record is not authentic. The bytes in `plaintext` must not be used then.
    #[inline]
    pub fn open(
        &self,
        counter: u64,
        header: &[u8; HEADER_LEN],
        sealed: &[u8],
        plaintext: &mut [u8],
    ) -> Result<(), AuthenticationFailed> {
        let (body, tag) = sealed.split_last_chunk::<TAG_LEN>().ok_or(AuthenticationFailed)?;
        if body.len() != plaintext.len() {
            return Err(AuthenticationFailed);
        }
        let result =
            self.cipher.open_separate_gather(self.nonce(counter), Aad::from(header), body, tag, plaintext);
        result.map_err(|_unspecified| AuthenticationFailed)
    }
}

#[cfg(test)]
mod tests;
