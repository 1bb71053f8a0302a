//! Finds mesh secrets that an attacker could guess offline.

use std::collections::BTreeSet;
use std::fmt;

use zeroize::Zeroizing;

/// Minimum entropy of a secret without a warning, in bits. With 50 ms per guess, 2^64 guesses take ten
/// thousand cores three million years. 2^40 guesses take them two months.
const STRONG_BITS: f64 = 64.0;
/// Minimum number of different characters in a secret without a warning. Nine of ten random texts of sixteen
/// hexadecimal digits have more.
const MIN_DISTINCT: usize = 8;

/// These only choose the wording for a secret that is weak anyway. A long random one may contain them.
const COMMON_WORDS: [&str; 8] =
    ["password", "passwort", "weave", "secret", "qwerty", "letmein", "changeme", "12345"];

/// Entropy of a word from a dictionary of 65,536.
const WORD_BITS: f64 = 16.0;
/// Longer runs of letters count as several words.
const MAX_WORD_LEN: f64 = 8.0;
/// Shorter runs of letters also occur in random text.
const MIN_WORD_LEN: usize = 4;

/// The letters of one case.
const LETTERS: u32 = 26;
const DIGITS: u32 = 10;
/// The other printable ASCII characters, with the space. Characters beyond ASCII count as these, too.
const SYMBOLS: u32 = 33;
/// Keeps the logarithm of an empty alphabet finite.
const MIN_ALPHABET: u32 = 2;

/// Why a secret is easy to guess. Its `Display` form ends the sentence "secret 1 …".
#[derive(Debug)]
pub(super) enum Weakness {
    CommonWord,
    LowEntropy { bits: f64 },
    FewCharacters { distinct: usize },
}

impl Weakness {
    /// Returns `None` if the secret is strong.
    pub(super) fn find(secret: &str) -> Option<Self> {
        let bits = estimate_entropy(secret);
        if bits < STRONG_BITS {
            let lower = Zeroizing::new(secret.to_lowercase());
            if COMMON_WORDS.iter().any(|word| lower.contains(word)) {
                return Some(Self::CommonWord);
            }
            return Some(Self::LowEntropy { bits });
        }

        let distinct = BTreeSet::from_iter(secret.chars()).len();
        if distinct < MIN_DISTINCT {
            return Some(Self::FewCharacters { distinct });
        }
        None
    }
}

impl fmt::Display for Weakness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CommonWord => f.write_str("contains a word that attackers try first"),
            Self::LowEntropy { bits } => {
                write!(
                    f,
                    "is easy to guess (it may have as little as {bits:.0} bits; {STRONG_BITS} are needed)"
                )
            }
            Self::FewCharacters { distinct } => write!(f, "has only {distinct} different characters"),
        }
    }
}

/// Returns a low estimate of a secret's entropy in bits, for an attacker who knows how it was made.
///
/// Characters count as random choices from the classes in use. Runs of small or of capital letters count as
/// dictionary words.
fn estimate_entropy(secret: &str) -> f64 {
    let bits_per_letter = f64::from(alphabet_size(secret).max(MIN_ALPHABET)).log2();
    let letters = Zeroizing::new(Vec::from_iter(secret.chars()));

    let mut bits = 0.0;
    for run in letters.chunk_by(|&one, &next| are_letters_of_one_case(one, next)) {
        #[expect(clippy::cast_precision_loss, reason = "a secret has at most a thousand letters")]
        let len = run.len() as f64;
        let as_random_text = len * bits_per_letter;
        let as_words = (len / MAX_WORD_LEN).ceil() * WORD_BITS;
        bits += if run.len() < MIN_WORD_LEN { as_random_text } else { as_random_text.min(as_words) };
    }
    bits
}

/// Returns the number of characters in the classes that the secret uses.
fn alphabet_size(secret: &str) -> u32 {
    let mut size = 0;
    if secret.chars().any(|letter| letter.is_ascii_lowercase()) {
        size += LETTERS;
    }
    if secret.chars().any(|letter| letter.is_ascii_uppercase()) {
        size += LETTERS;
    }
    if secret.chars().any(|letter| letter.is_ascii_digit()) {
        size += DIGITS;
    }
    if secret.chars().any(|letter| !letter.is_ascii_alphanumeric()) {
        size += SYMBOLS;
    }
    size
}

fn are_letters_of_one_case(one: char, next: char) -> bool {
    (one.is_ascii_lowercase() && next.is_ascii_lowercase())
        || (one.is_ascii_uppercase() && next.is_ascii_uppercase())
}
