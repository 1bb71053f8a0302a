//! The ciphers of a session: how two peers agree on one, and how many records one key may encrypt.

use aws_lc_rs::aead::{AES_128_GCM, AES_256_GCM, Algorithm, CHACHA20_POLY1305};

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
    pub const fn record_limit(self) -> u64 {
        match self {
            Self::Aes128Gcm | Self::Aes256Gcm => AES_RECORD_LIMIT,
            Self::ChaCha20Poly1305 => CHACHA_RECORD_LIMIT,
        }
    }

    pub(super) fn algorithm(self) -> &'static Algorithm {
        match self {
            Self::Aes128Gcm => &AES_128_GCM,
            Self::Aes256Gcm => &AES_256_GCM,
            Self::ChaCha20Poly1305 => &CHACHA20_POLY1305,
        }
    }
}

// RFC 9001 allows 2^23 packets of any size for a key of AES-GCM (section 6.6). Short packets would allow more, but
// the MTU can grow while a key is in use. This limit is half as high, because the peer may confirm the current
// epoch late.
const AES_RECORD_LIMIT: u64 = 1 << 22;
const CHACHA_RECORD_LIMIT: u64 = 1 << 27;
