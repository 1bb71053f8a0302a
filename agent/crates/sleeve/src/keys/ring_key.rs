//! Encrypts records with ring, on the processors where it is faster than aws-lc: docs/adr/0017-aws-lc-rs.md.

use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, Algorithm, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN};
use ring::aead::{Nonce, Tag, UnboundKey};

use super::{AuthenticationFailed, SECRET_LEN, Suite};
use crate::header::{HEADER_LEN, TAG_LEN};

/// Returns true if this processor has VAES without AVX-512. ring uses these instructions there, and aws-lc does not.
#[must_use]
pub fn is_ring_faster() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("vaes")
        && is_x86_feature_detected!("vpclmulqdq")
        && !is_x86_feature_detected!("avx512f");
    #[cfg(not(target_arch = "x86_64"))]
    false
}

/// The key stays at one address, where it is overwritten at its end. ring does not erase keys.
pub(super) struct RingKey(Box<LessSafeKey>);

impl Drop for RingKey {
    fn drop(&mut self) {
        *self.0 = expand_key(self.0.algorithm(), &[0; SECRET_LEN]);
        // Otherwise the optimiser removes the write to memory that is freed next.
        std::hint::black_box(&self.0);
    }
}

#[expect(clippy::expect_used, reason = "the slice has the length of the algorithm's keys")]
fn expand_key(algorithm: &'static Algorithm, bytes: &[u8; SECRET_LEN]) -> LessSafeKey {
    let key = UnboundKey::new(algorithm, &bytes[..algorithm.key_len()]);
    LessSafeKey::new(key.expect("the key has the right length"))
}

impl RingKey {
    pub(super) fn new(suite: Suite, bytes: &[u8; SECRET_LEN]) -> Self {
        let algorithm = match suite {
            Suite::Aes128Gcm => &AES_128_GCM,
            Suite::Aes256Gcm => &AES_256_GCM,
            Suite::ChaCha20Poly1305 => &CHACHA20_POLY1305,
        };
        Self(Box::new(expand_key(algorithm, bytes)))
    }

    /// Encrypts `body` in place, and returns its tag.
    #[inline]
    #[expect(clippy::expect_used, reason = "the ciphers take up to 64 GiB")]
    pub(super) fn seal(&self, nonce: [u8; NONCE_LEN], header: &[u8; HEADER_LEN], body: &mut [u8]) -> Tag {
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.0.seal_in_place_separate_tag(nonce, Aad::from(header), body).expect("a short record")
    }

    /// Decrypts `body` in place.
    #[inline]
    pub(super) fn open(
        &self,
        nonce: [u8; NONCE_LEN],
        header: &[u8; HEADER_LEN],
        body: &mut [u8],
        tag: [u8; TAG_LEN],
    ) -> Result<(), AuthenticationFailed> {
        let nonce = Nonce::assume_unique_for_key(nonce);
        let result = self.0.open_in_place_separate_tag(nonce, Aad::from(header), Tag::from(tag), body, 0..);
        result.map(drop).map_err(|_unspecified| AuthenticationFailed)
    }
}
