//! Keeps the UID of a pod in 16 bytes. As text, it would take a fifth of a pod's memory.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

const UID_LEN: usize = 16;
const HEX_DIGITS: usize = 2 * UID_LEN;
/// The bytes before which the text of a UUID has a dash (RFC 9562).
const DASH_POSITIONS: [usize; 4] = [4, 6, 8, 10];

/// The UID of a pod, for comparisons. The default value is an unknown UID, which is written as an empty text.
///
/// The API server and the kubelet make UIDs of 32 hexadecimal digits. Any other text is replaced by its hash.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", from = "String")]
pub struct PodUid([u8; UID_LEN]);

impl PodUid {
    /// All zeros, which is also the default. An `Option` would make each pod larger.
    const UNKNOWN: Self = Self([0; UID_LEN]);

    /// Returns whether the UID is known, and differs from `text`.
    pub(crate) fn differs_from(self, text: &str) -> bool {
        self != Self::UNKNOWN && self != Self::from(text)
    }

    /// Parses hexadecimal digits, with or without dashes. `None` for other texts, and for the nil UUID, which
    /// would pass for [`Self::UNKNOWN`].
    fn from_digits(text: &str) -> Option<Self> {
        let digits = text.replace('-', "");
        if digits.len() != HEX_DIGITS {
            return None;
        }
        let uid = Self(u128::from_str_radix(&digits, 16).ok()?.to_be_bytes());
        if uid == Self::UNKNOWN { None } else { Some(uid) }
    }

    /// Returns the first bytes of the text's hash.
    fn from_hash_of(text: &str) -> Self {
        let mut bytes = [0; UID_LEN];
        bytes.copy_from_slice(&digest(&SHA256, text.as_bytes()).as_ref()[..UID_LEN]);
        Self(bytes)
    }
}

impl From<&str> for PodUid {
    fn from(text: &str) -> Self {
        if text.is_empty() {
            return Self::UNKNOWN;
        }
        Self::from_digits(text).unwrap_or_else(|| Self::from_hash_of(text))
    }
}

impl From<String> for PodUid {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl From<PodUid> for String {
    fn from(uid: PodUid) -> Self {
        uid.to_string()
    }
}

impl fmt::Display for PodUid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::UNKNOWN {
            return Ok(());
        }
        for (at, byte) in self.0.iter().enumerate() {
            let dash = if DASH_POSITIONS.contains(&at) { "-" } else { "" };
            write!(f, "{dash}{byte:02x}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::PodUid;

    #[test]
    fn saved_uid_still_matches_only_its_own_text() {
        let uuid = "0000002a-1f0c-4c3e-9d52-7be0c1a4f6d8";
        let texts =
            [uuid, "9d527be0c1a4f6d80000002a1f0c4c3e", "first", "00000000-0000-0000-0000-000000000000"];
        for text in texts {
            let saved = PodUid::from(PodUid::from(text).to_string());
            assert_eq!(texts.map(|other| saved.differs_from(other)), texts.map(|other| other != text));
        }
        assert_eq!([uuid, ""].map(|text| PodUid::from(text).to_string()), [uuid, ""]);
        assert!(!PodUid::default().differs_from(uuid));
    }
}
