//! Derives the keys of all queues and epochs from one shared secret, and encrypts with them.
//!
//! ```text
//! exporter secret of the QUIC connection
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
//! A chain key is erased when it is dropped, and cannot be computed from its successor. So the keys of one
//! epoch reveal no records of earlier ones. No two queues use the same key and nonce, because both the key
//! and the nonce depend on the queue.

use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, Aad, Algorithm, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN};
use aws_lc_rs::aead::{Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use zeroize::Zeroize;

use crate::header::{HEADER_LEN, TAG_LEN};

const SECRET_LEN: usize = 32;
const SALT: &[u8] = b"weave sleeve 1";

/// Where the counter begins in the nonce, after the queue.
const NONCE_COUNTER_OFFSET: usize = size_of::<u32>();

// RFC 9001 allows 2^28 packets of at most 2^11 bytes for a key of AES-GCM (appendix B.1), and 2^23 packets of
// any size (section 6.6). These limits are half as high, because the peer may confirm the current epoch late.
const MAX_SHORT_RECORD_LEN: usize = 1 << 11;
const RECORD_LIMIT: u64 = 1 << 27;
const LONG_RECORD_LIMIT: u64 = 1 << 22;

/// An AEAD cipher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suite {
    /// The fastest on processors with AES instructions.
    Aes128Gcm = 1,
    /// 10 % slower than AES-128. Some regulations require it.
    Aes256Gcm = 2,
    /// For processors without AES instructions. There, it is the fastest, and the only one without timing
    /// side channels.
    ChaCha20Poly1305 = 3,
}

impl Suite {
    /// Returns the suites that this node offers to its peers, best first.
    pub const fn offered(has_aes_instructions: bool) -> &'static [Self] {
        if has_aes_instructions {
            &[Self::Aes128Gcm, Self::Aes256Gcm, Self::ChaCha20Poly1305]
        } else {
            &[Self::ChaCha20Poly1305]
        }
    }

    /// Selects a suite that is in both offers. Both peers get the same result.
    ///
    /// For each common suite, take the worse of its two ranks. The suite whose worse rank is best is
    /// selected. If two are equal, it is the one with the lower number.
    pub fn agreed(mine: &[Self], theirs: &[Self]) -> Option<Self> {
        let common = mine.iter().copied().filter(|suite| theirs.contains(suite));
        common.min_by_key(|&suite| {
            let worse_rank = suite.rank_in(mine).max(suite.rank_in(theirs));
            (worse_rank, suite)
        })
    }

    fn rank_in(self, offer: &[Self]) -> Option<usize> {
        offer.iter().position(|&offered| offered == self)
    }

    /// Returns the suite with this number on the wire.
    pub const fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Aes128Gcm),
            2 => Some(Self::Aes256Gcm),
            3 => Some(Self::ChaCha20Poly1305),
            _ => None,
        }
    }

    /// Returns after how many records a key is replaced.
    pub const fn record_limit(self, record_len: usize) -> u64 {
        match self {
            Self::Aes128Gcm | Self::Aes256Gcm if record_len > MAX_SHORT_RECORD_LEN => LONG_RECORD_LIMIT,
            Self::Aes128Gcm | Self::Aes256Gcm | Self::ChaCha20Poly1305 => RECORD_LIMIT,
        }
    }

    fn algorithm(self) -> &'static Algorithm {
        match self {
            Self::Aes128Gcm => &AES_128_GCM,
            Self::Aes256Gcm => &AES_256_GCM,
            Self::ChaCha20Poly1305 => &CHACHA20_POLY1305,
        }
    }
}

/// The role of a peer in the QUIC connection. The two directions have different keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The peer that dialled.
    Initiator,
    /// The peer that accepted the connection.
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
    secret: [u8; SECRET_LEN],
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
        let root = Salt::new(HKDF_SHA256, SALT).extract(exported);
        let secret = expand(&root, &[sender.label(), &[suite as u8]]);
        Self { secret, suite, epoch: 0 }
    }

    /// Derives the chain key of the next epoch.
    pub fn next_epoch(&self) -> Self {
        let secret = expand(&self.prk(), &[b"next epoch"]);
        Self { secret, suite: self.suite, epoch: self.epoch + 1 }
    }

    /// Returns the epoch. The first one of a session is 0.
    pub const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Derives the key of a queue. Both peers derive the same: one encrypts with it, the other decrypts.
    pub fn queue_key(&self, queue: u8) -> QueueKey {
        let prk = self.prk();
        let mut bytes: [u8; SECRET_LEN] = expand(&prk, &[b"key", &[queue]]);
        let mut iv: [u8; NONCE_LEN] = expand(&prk, &[b"iv", &[queue]]);
        for (byte, queue_byte) in iv.iter_mut().zip(u32::from(queue).to_be_bytes()) {
            *byte ^= queue_byte;
        }
        let key = QueueKey { cipher: cipher(self.suite, &bytes), iv };
        bytes.zeroize();
        key
    }

    fn prk(&self) -> Prk {
        Prk::new_less_safe(HKDF_SHA256, &self.secret)
    }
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
