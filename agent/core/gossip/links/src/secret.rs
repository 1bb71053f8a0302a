//! Reads the mesh secrets from their file. `derivation` derives keys from them, and `strength` finds weak
//! ones.
//!
//! If there are several secrets, the first one signs, and all are trusted. So an operator can replace a
//! secret without an outage, in three rounds over all nodes: `old, new`, then `new, old`, then `new`.
//!
//! **Byte order marks.** Some editors put this invisible character at the start of a file. Existing meshes
//! have derived their keys from a secret with its mark, so the mark stays when this peer signs. Each secret
//! is trusted both with and without a mark. So peers connect however their files were saved.

mod derivation;
mod strength;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use weave_os::random::random_bytes;
use weave_os::text::{self, BOM, MAX_SETTINGS_MIB, trim as trim_blanks_and_marks};
use weave_proto::name::bytes_to_hex;
use zeroize::Zeroizing;

use self::strength::Weakness;

/// Maximum number of secrets. A replacement needs two, and each costs 100 ms.
const MAX_SECRETS: usize = 8;
/// Maximum length of a secret in bytes. A longer line means that the file is a wrong one.
const MAX_SECRET_LEN: usize = 1024;
/// The random bytes of a new secret. They are as many as the key that is derived from it has.
const RANDOM_SECRET_LEN: usize = 32;
/// The secret of a mesh without one, so that two commands are enough to try weave. Everybody knows it.
const PUBLIC_SECRET: &str = "weave public secret: anyone may join this mesh";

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

/// Where secrets come from.
#[derive(Clone, PartialEq, Eq)]
enum Source {
    /// The mesh has no secret, and uses [`PUBLIC_SECRET`].
    Public,
    /// A file, or a text in its format.
    Lines {
        /// Names the source in warnings.
        origin: String,
    },
}

/// One or more secrets. The first one signs. Its `Debug` form does not show them, and they are
/// zeroized when it is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets {
    texts: Zeroizing<Vec<String>>,
    source: Source,
    /// The file that keeps the derived seeds for the next agent.
    pub(crate) seed_file: Option<PathBuf>,
}

impl Secrets {
    /// Reads the secrets from a file, one per line. Ignores empty lines, lines that start with `#`, and
    /// blanks around a secret.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, or if [`Self::from_lines`] refuses its text.
    pub fn from_file(path: &Path) -> Result<Self, SecretError> {
        let text = text::read_file(path, MAX_SETTINGS_MIB)
            .map_err(|error| SecretError::Unreadable { path: path.to_owned(), error })?;
        Self::from_lines(&Zeroizing::new(text), &format!("the secret file {}", path.display()))
    }

    /// Reads the secrets from a text in the same format. `origin` names its source in errors and warnings.
    ///
    /// # Errors
    /// Returns an error if there is no secret, if there are too many, or if one is too long.
    pub fn from_lines(text: &str, origin: &str) -> Result<Self, SecretError> {
        let mut texts = Zeroizing::new(Vec::new());
        let mut seen = BTreeSet::new();
        for (number, line) in (1..).zip(text.lines()) {
            // Unlike `trim_blanks_and_marks`, this keeps a byte order mark, on which the derived key depends.
            let line = line.trim();
            if is_comment(line) {
                continue;
            }
            let is_new = seen.insert(line);
            if !is_new {
                continue;
            }
            if line.len() > MAX_SECRET_LEN {
                let origin = origin.to_owned();
                return Err(SecretError::TooLong { origin, line: number, len: line.len() });
            }
            texts.push(line.to_owned());
        }

        let origin = origin.to_owned();
        if texts.is_empty() {
            return Err(SecretError::Empty { origin });
        }
        if texts.len() > MAX_SECRETS {
            return Err(SecretError::TooMany { origin, count: texts.len() });
        }
        Ok(Self { texts, source: Source::Lines { origin }, seed_file: None })
    }

    /// Returns the well-known secret of a mesh without a secret.
    pub fn public() -> Self {
        Self {
            texts: Zeroizing::new(vec![PUBLIC_SECRET.to_owned()]),
            source: Source::Public,
            seed_file: None,
        }
    }

    /// Caches the derived keys in this file. Encrypted traffic pauses while an agent restarts, and deriving
    /// the keys again would double that pause.
    #[must_use]
    pub fn cached_in(self, file: PathBuf) -> Self {
        Self { seed_file: Some(file), ..self }
    }

    /// Returns true if this is the well-known secret.
    pub const fn is_public(&self) -> bool {
        matches!(self.source, Source::Public)
    }

    /// Returns true if both have a secret in common.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.texts.iter().any(|text| other.contains(text))
    }

    fn contains(&self, secret: &str) -> bool {
        self.texts.iter().any(|own| trim_blanks_and_marks(own) == trim_blanks_and_marks(secret))
    }

    /// Returns the secrets in the format of the file.
    pub fn to_lines(&self) -> Zeroizing<String> {
        // A string that grows would leave copies in freed memory.
        let len = self.texts.iter().map(|text| text.len() + 1).sum();
        let mut lines = Zeroizing::new(String::with_capacity(len));
        for text in self.texts.iter() {
            lines.push_str(text);
            lines.push('\n');
        }
        lines
    }

    /// Returns a warning for each weak secret and each harmful byte order mark, without the secret itself.
    pub fn warnings(&self) -> Vec<String> {
        let Source::Lines { origin } = &self.source else {
            return vec![
                "anyone who reaches this port can join the mesh and take its addresses (--open-to-anyone)"
                    .to_owned(),
            ];
        };

        let mut warnings = Vec::new();
        for (number, text) in (1..).zip(self.texts.iter()) {
            if let Some(weakness) = Weakness::find(trim_blanks_and_marks(text)) {
                warnings.push(format!(
                    "secret {number} of {origin} {weakness}: a host that can reach this port can guess it; use the \
                     output of `openssl rand -base64 32`"
                ));
            }
        }
        if self.texts.iter().any(|text| has_blanks_after_mark(text)) {
            warnings.push(format!(
                "{origin} has blanks between a byte order mark and a secret: peers without the same blanks are refused; \
                 save it as UTF-8 without the mark on all nodes"
            ));
        }
        warnings
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = match &self.source {
            Source::Public => "no secret",
            Source::Lines { origin, .. } => origin.as_str(),
        };
        write!(f, "{} secret(s) of {origin}", self.texts.len())
    }
}

/// Returns whether a line has no secret, because it is empty or begins with `#`.
fn is_comment(line: &str) -> bool {
    let line = trim_blanks_and_marks(line);
    line.is_empty() || line.starts_with('#')
}

fn has_blanks_after_mark(secret: &str) -> bool {
    secret.strip_prefix(BOM).unwrap_or(secret) != trim_blanks_and_marks(secret)
}

/// Returns a new random secret in the format of the file.
pub fn random_secret() -> Zeroizing<String> {
    let bytes = Zeroizing::new(random_bytes::<RANDOM_SECRET_LEN>());
    let hex = Zeroizing::new(bytes_to_hex(&*bytes));
    Zeroizing::new([hex.as_str(), "\n"].concat())
}

#[cfg(test)]
mod tests;
