//! The cluster secrets: reads them from a file, warns about weak ones, and derives keys from them.
//!
//! ```text
//!   secret --Argon2id--> 32 bytes --Ed25519--> key of a certificate authority --> its certificate
//!                                                        |
//!                              this peer's own key --signed by it--> this peer's certificate
//! ```
//!
//! Each peer derives the same authority from the secret, signs its own certificate with it, and trusts certificates that
//! the authority has signed. The secret is never sent. Ordinary mutual TLS proves that a peer has it (docs/adr/0002).
//!
//! If there are several secrets, the first one signs, and all are trusted. So an operator can replace a secret without an
//! outage, in three rounds over all nodes: `old, new`, then `new, old`, then `new`.
//!
//! **Byte order marks.** Some editors put this invisible character at the start of a file. Existing meshes have derived their
//! keys from a secret with its mark, so the mark stays when this peer signs.
//! Each secret is trusted both with and without a mark. So peers connect however their files were saved.
//!
//! **Attacks from outside.** A host that can reach the UDP port receives a certificate that the authority has signed. It
//! can then guess secrets offline and check them against the signature. With Argon2id each guess costs about 50 ms and
//! 19 MiB. That is enough for a random secret, but not for a word, so weak secrets cause a warning.
//!
//! **Attacks from inside.** A host that has the secret can sign a certificate for any key. But TLS makes it prove that it
//! holds the private key, so it cannot use the certificate of another peer.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use argon2::{Algorithm, Argon2, Block, Params, Version};
use aws_lc_rs::hmac;
use weave_os::random::random_bytes;
use weave_os::text::{self, BOM, MAX_SETTINGS_MIB, trim as without_mark};

/// The salt. It is fixed, because nodes that have never met must derive the same key. It separates this use of a secret
/// from others. A change would change the authority of every cluster.
const SALT: &[u8] = b"weave cluster secret, version 1";

/// Argon2id's cost: the first choice in OWASP's password storage cheat sheet. It takes about 50 ms on a server's core.
/// Fixed like the salt.
const ARGON2_MEMORY_KIB: u32 = 19 * 1024;
const ARGON2_PASSES: u32 = 2;
const ARGON2_LANES: u32 = 1;

/// Number of 1 KiB blocks to allocate for Argon2id. It is more than needed, so that glibc returns the memory to the
/// kernel. glibc does so only with mapped memory, and always maps blocks above 32 MiB (mallopt(3), M_MMAP_THRESHOLD).
/// Blocks that are never written take no memory.
const RESERVED_BLOCKS: usize = 33 * 1024;

/// Maximum number of secrets. A replacement needs two, and each costs 100 ms.
const MAX_SECRETS: usize = 8;
/// Maximum length of a secret in bytes. A longer line means that the file is a wrong one.
const MAX_SECRET_LEN: usize = 1024;
/// Minimum entropy of a secret without a warning, in bits. With 50 ms per guess, 2^64 guesses take ten thousand cores
/// three million years. 2^40 guesses take them two months.
const STRONG_BITS: f64 = 64.0;
/// Minimum number of different characters in a secret without a warning. Nine of ten random texts of sixteen hexadecimal
/// digits have more.
const MIN_DISTINCT: usize = 8;
/// The secret of a mesh without one, so that two commands are enough to try weave. Everybody knows it.
const PUBLIC_SECRET: &str = "weave public secret: anyone may join this mesh";
/// What Argon2id derives from [`PUBLIC_SECRET`]. Nobody needs to guess this secret, so the time for Argon2id would be wasted.
const PUBLIC_SEED: [u8; 32] = [
    0x60, 0xee, 0x3d, 0x3b, 0x80, 0x25, 0x80, 0xab, 0x36, 0xc3, 0xd1, 0xef, 0xfc, 0xf5, 0xe7, 0x9b, 0xbe,
    0x18, 0x09, 0x71, 0x45, 0x90, 0xba, 0xb5, 0xa6, 0xb6, 0xb1, 0x8d, 0x67, 0x7f, 0xd4, 0x1a,
];

/// Why a text or file has no usable secrets.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file cannot be read.
    #[error("cannot read the secret file {path}: {error}")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The system's error.
        error: std::io::Error,
    },
    /// There is no secret.
    #[error(
        "{origin} contains no secret: write one per line, for example the output of `openssl rand -base64 32`"
    )]
    Empty {
        /// The source of the secrets, such as a file.
        origin: String,
    },
    /// There are more than [`MAX_SECRETS`].
    #[error(
        "{origin} contains {count} secrets, at most {MAX_SECRETS} are allowed: remove those no longer in use"
    )]
    TooMany {
        /// The source of the secrets.
        origin: String,
        /// The number of secrets.
        count: usize,
    },
    /// One is longer than [`MAX_SECRET_LEN`].
    #[error(
        "line {line} of {origin} has {len} bytes, at most {MAX_SECRET_LEN} are allowed: is it the right file?"
    )]
    TooLong {
        /// The source of the secrets.
        origin: String,
        /// The line, counted from one.
        line: usize,
        /// The line's length in bytes.
        len: usize,
    },
}

/// One or more secrets. The first one signs. Its `Debug` form does not show them.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets {
    texts: Vec<String>,
    origin: String,
    public: bool,
    /// Whether a byte order mark precedes a comment or an empty line. Older agents use such a line as a secret.
    has_marked_comment: bool,
    /// The file that keeps the derived seeds for the next agent.
    pub(crate) seed_file: Option<PathBuf>,
}

impl Secrets {
    /// Reads the secrets from a file, one per line. Ignores empty lines, lines that start with `#`, and blanks around a
    /// secret.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or has no usable secret.
    pub fn from_file(path: &Path) -> Result<Self, SecretError> {
        let text = text::read_file(path, MAX_SETTINGS_MIB)
            .map_err(|error| SecretError::Unreadable { path: path.to_owned(), error })?;
        Self::from_lines(&text, &format!("the secret file {}", path.display()))
    }

    /// Reads the secrets from a text in the same format. `origin` names its source in errors and warnings.
    ///
    /// # Errors
    /// Returns an error if there is no usable secret.
    pub fn from_lines(text: &str, origin: &str) -> Result<Self, SecretError> {
        let mut texts: Vec<String> = Vec::new();
        let (mut seen, mut has_marked_comment) = (BTreeSet::new(), false);
        for (index, line) in text.lines().enumerate() {
            // This removes blanks, but keeps a byte order mark.
            let line = line.trim();
            if without_mark(line).is_empty() || without_mark(line).starts_with('#') {
                has_marked_comment |= line.starts_with(BOM);
                continue;
            }
            if !seen.insert(line) {
                continue;
            }
            if line.len() > MAX_SECRET_LEN {
                let origin = origin.to_owned();
                return Err(SecretError::TooLong { origin, line: index + 1, len: line.len() });
            }
            texts.push(line.to_owned());
        }
        match texts.len() {
            0 => Err(SecretError::Empty { origin: origin.to_owned() }),
            count if count > MAX_SECRETS => Err(SecretError::TooMany { origin: origin.to_owned(), count }),
            _ => Ok(Self {
                texts,
                origin: origin.to_owned(),
                public: false,
                has_marked_comment,
                seed_file: None,
            }),
        }
    }

    /// Returns the well-known secret of a mesh without a secret.
    pub fn public() -> Self {
        let texts = vec![PUBLIC_SECRET.to_owned()];
        Self {
            texts,
            origin: "no secret".to_owned(),
            public: true,
            has_marked_comment: false,
            seed_file: None,
        }
    }

    /// Keeps the derived keys in this file. Encrypted packets wait for a restarting agent, and Argon2id would double that time.
    #[must_use]
    pub fn cached_in(self, file: PathBuf) -> Self {
        Self { seed_file: Some(file), ..self }
    }

    /// Returns true if this is the well-known secret.
    pub const fn is_public(&self) -> bool {
        self.public
    }

    /// Returns true if both have a secret in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.texts
            .iter()
            .any(|text| other.texts.iter().any(|other| without_mark(other) == without_mark(text)))
    }

    /// Returns the secrets in the format of the file.
    pub fn to_lines(&self) -> String {
        self.texts.iter().flat_map(|text| [text, "\n"]).collect()
    }

    /// Returns a warning for each weak secret and each harmful byte order mark, without the secret itself.
    pub fn warnings(&self) -> Vec<String> {
        if self.public {
            return vec![
                "anyone who reaches this port can join the mesh and take its addresses (--open-to-anyone)"
                    .to_owned(),
            ];
        }
        let origin = &self.origin;
        let mut warnings = Vec::new();
        for (number, text) in (1..).zip(&self.texts) {
            if let Some(weakness) = weakness(without_mark(text)) {
                warnings.push(format!(
                    "secret {number} of {origin} {weakness}: a host that can reach this port can guess it; use the \
                     output of `openssl rand -base64 32`"
                ));
            }
        }
        if self.has_marked_comment {
            warnings.push(format!(
                "{origin} has a byte order mark before a comment or an empty line: older agents use that line as their \
                 secret, and are refused; save it as UTF-8 without the mark on all nodes"
            ));
        }
        if self.texts.iter().any(|text| text.strip_prefix(BOM).unwrap_or(text) != without_mark(text)) {
            warnings.push(format!(
                "{origin} has blanks between a byte order mark and a secret: peers without the same blanks are refused; \
                 save it as UTF-8 without the mark on all nodes"
            ));
        }
        warnings
    }

    /// Derives the seeds of the trusted authorities' keys with Argon2id. First comes one seed per secret as it is written. Then
    /// comes one per secret with its byte order mark added or removed, except for the public secret. Takes about 50 ms per
    /// seed, so it must run on a thread for blocking work.
    pub(super) fn stretch(&self) -> Result<Vec<[u8; 32]>, argon2::Error> {
        if self.texts == [PUBLIC_SECRET] {
            return Ok(vec![PUBLIC_SEED]);
        }
        let Some(file) = &self.seed_file else { return self.run_argon2() };
        if let Some(seeds) = self.read_seeds(file) {
            return Ok(seeds);
        }
        let seeds = self.run_argon2()?;
        let content = [self.seed_tag(&seeds).as_ref(), seeds.as_flattened()].concat();
        // Without the file, the next agent derives the seeds again.
        let _ = weave_files::replace_without_sync(file, &content, 0o600);
        Ok(seeds)
    }

    /// Reads a file that has a tag and then the seeds. Returns `None` if it is damaged, or belongs to other secrets.
    fn read_seeds(&self, file: &Path) -> Option<Vec<[u8; 32]>> {
        let content = std::fs::read(file).ok()?;
        let (tag, seeds) = content.as_chunks::<32>().0.split_first()?;
        (self.seed_tag(seeds).as_ref() == tag).then(|| seeds.to_vec())
    }

    fn seed_tag(&self, seeds: &[[u8; 32]]) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, seeds.as_flattened()), self.to_lines().as_bytes())
    }

    fn run_argon2(&self) -> Result<Vec<[u8; 32]>, argon2::Error> {
        let params = Params::new(ARGON2_MEMORY_KIB, ARGON2_PASSES, ARGON2_LANES, Some(32))?;
        let mut memory = Vec::with_capacity(RESERVED_BLOCKS.max(params.block_count()));
        weave_kernel::sys::prefer_huge_pages(memory.spare_capacity_mut());
        memory.resize(params.block_count(), Block::default());
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let stretch_one = |text: String| {
            let mut seed = [0; 32];
            argon2.hash_password_into_with_memory(text.as_bytes(), SALT, &mut seed, &mut memory)?;
            Ok(seed)
        };
        let other_form = |text: &String| {
            if text.starts_with(BOM) { without_mark(text).to_owned() } else { format!("{BOM}{text}") }
        };
        // The public secret is in no file, so it never has a mark.
        let saved = self.texts.iter().filter(|text| *text != PUBLIC_SECRET);
        self.texts.iter().cloned().chain(saved.map(other_form)).map(stretch_one).collect()
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} secret(s) of {}", self.texts.len(), self.origin)
    }
}

/// Returns a new random secret in the format of the file.
pub fn random_secret() -> String {
    random_bytes::<32>().iter().map(|byte| format!("{byte:02x}")).chain(["\n".to_owned()]).collect()
}

/// Returns why a secret is easy to guess, as the end of the sentence "secret 1 …". `None` if it is strong.
fn weakness(secret: &str) -> Option<String> {
    const COMMON_WORDS: [&str; 8] =
        ["password", "passwort", "weave", "secret", "qwerty", "letmein", "changeme", "12345"];
    let lower = secret.to_lowercase();
    let distinct = secret.chars().collect::<BTreeSet<_>>().len();
    let bits = estimate_entropy(secret);
    if bits < STRONG_BITS && COMMON_WORDS.iter().any(|word| lower.contains(word)) {
        Some("contains a word that attackers try first".to_owned())
    } else if bits < STRONG_BITS {
        Some(format!("is easy to guess (it may have as little as {bits:.0} bits; {STRONG_BITS} are needed)"))
    } else if distinct < MIN_DISTINCT {
        Some(format!("has only {distinct} different characters"))
    } else {
        None
    }
}

/// Returns a low estimate of a secret's entropy in bits, for an attacker who knows how it was made. Characters count as
/// random choices from the classes in use. Runs of small or of capital letters count as dictionary words.
fn estimate_entropy(secret: &str) -> f64 {
    /// Entropy of a word from a dictionary of 65,536.
    const WORD_BITS: f64 = 16.0;
    /// Longer runs count as several words.
    const MAX_WORD_LEN: f64 = 8.0;
    /// Shorter runs also occur in random text.
    const MIN_WORD_LEN: usize = 4;
    let class = |contains: fn(&char) -> bool, size: u32| {
        if secret.chars().any(|letter| contains(&letter)) { size } else { 0 }
    };
    let alphabet = class(char::is_ascii_lowercase, 26)
        + class(char::is_ascii_uppercase, 26)
        + class(char::is_ascii_digit, 10)
        + class(|letter| !letter.is_ascii_alphanumeric(), 33);
    let bits_per_letter = f64::from(alphabet.max(2)).log2();

    let letters: Vec<char> = secret.chars().collect();
    let runs = letters.chunk_by(|one, next| {
        one.is_ascii_alphabetic()
            && next.is_ascii_alphabetic()
            && one.is_ascii_lowercase() == next.is_ascii_lowercase()
    });
    let bits = |run: &[char]| {
        #[expect(clippy::cast_precision_loss, reason = "a secret has at most a thousand letters")]
        let len = run.len() as f64;
        let random = len * bits_per_letter;
        if run.len() < MIN_WORD_LEN { random } else { random.min((len / MAX_WORD_LEN).ceil() * WORD_BITS) }
    };
    runs.map(bits).sum()
}

#[cfg(test)]
mod tests;
