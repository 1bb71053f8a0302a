//! Identities and names of peers, and the identity of a mesh.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A peer's raw Ed25519 public key. It identifies the peer: names and addresses of different peers may be equal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PeerKey(pub [u8; 32]);

impl fmt::Debug for PeerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Writes the first eight bytes in hexadecimal.
impl fmt::Display for PeerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..8].iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A peer's short name: 48 bits of its key's hash. It is a locally administered unicast MAC address (IEEE 802: bit 1 of the
/// first byte is set, bit 0 is cleared), and the MAC address of the peer's VTEP.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct PeerName([u8; 6]);

/// Orders names by their bytes, as one number. Names are the keys of most maps, and the derived order would call `memcmp`.
impl Ord for PeerName {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let number = |&Self([a, b, c, d, e, f]): &Self| u64::from_be_bytes([a, b, c, d, e, f, 0, 0]);
        number(self).cmp(&number(other))
    }
}

impl PartialOrd for PeerName {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PeerName {
    /// Returns the name from the first 48 bits of `digest`, the hash of a [`PeerKey`].
    pub const fn from_digest(digest: &[u8; 32]) -> Self {
        Self::from_bits([digest[0], digest[1], digest[2], digest[3], digest[4], digest[5]])
    }

    /// Returns the name with these bits, after setting the local bit and clearing the group bit.
    pub const fn from_bits(mut bits: [u8; 6]) -> Self {
        bits[0] = (bits[0] | 0b10) & !0b1;
        Self(bits)
    }

    /// Returns the name that is this MAC address. `None` unless the address is locally administered and unicast.
    #[inline]
    pub fn from_mac(mac: [u8; 6]) -> Option<Self> {
        let name = Self::from_bits(mac);
        if name.0 == mac { Some(name) } else { None }
    }

    /// Returns the name as a MAC address.
    pub const fn mac(self) -> [u8; 6] {
        self.0
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text that is not a peer name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a peer name: six bytes such as 7a:3f:00:00:00:01, local and unicast")]
pub struct PeerNameError(String);

impl FromStr for PeerName {
    type Err = PeerNameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        mac_from_text(text).and_then(Self::from_mac).ok_or_else(|| PeerNameError(text.to_owned()))
    }
}

impl Serialize for PeerName {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for PeerName {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
        } else {
            let mac = <[u8; 6]>::deserialize(deserializer)?;
            Self::from_mac(mac).ok_or_else(|| serde::de::Error::custom("peer name is not local unicast"))
        }
    }
}

/// Returns the MAC address in the usual notation.
pub fn mac_to_text([a, b, c, d, e, f]: [u8; 6]) -> String {
    format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
}

/// Parses a MAC address: six bytes with colons between.
pub fn mac_from_text(text: &str) -> Option<[u8; 6]> {
    let mut mac = [0; 6];
    let mut parts = text.split(':');
    for byte in &mut mac {
        [*byte] = bytes_from_hex(parts.next()?)?;
    }
    parts.next().is_none().then_some(mac)
}

/// Returns two hexadecimal digits for each byte.
pub fn bytes_to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Parses `N` bytes of two hexadecimal digits each. Unlike `u8::from_str_radix`, it refuses a sign.
pub fn bytes_from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    let mut digits = text.chars().map(|digit| digit.to_digit(16));
    for byte in &mut bytes {
        *byte = u8::try_from(digits.next()?? * 16 + digits.next()??).ok()?;
    }
    digits.next().is_none().then_some(bytes)
}

/// The number of a peer's start, also called its *incarnation*. An advertisement with a larger UID replaces older ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PeerUid(pub u64);

impl fmt::Display for PeerUid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies the first split: a hash of the range and its founders. Meshes with different ids have allocated the same
/// addresses independently, and must never be joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UniverseId(pub u64);

/// The host name, or another name that the operator chose. It is printable, not empty, and at most 253 bytes long like a
/// DNS name (RFC 1035 section 2.3.4). It is only shown: two peers may have the same.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Nickname(String);

impl Nickname {
    /// The longest nickname in bytes.
    pub const MAX_LEN: usize = 253;

    /// Returns the nickname for `text`. Control characters become `?`, long text is cut, and empty text becomes `unnamed`.
    pub fn lossy(text: &str) -> Self {
        let mut clean = text.replace(char::is_control, "?");
        clean.truncate(clean.floor_char_boundary(Self::MAX_LEN));
        Self(if clean.is_empty() { "unnamed".to_owned() } else { clean })
    }

    /// Returns the text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Nickname {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Nickname {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let clean = Self::lossy(&text);
        if clean.0 == text {
            Ok(clean)
        } else {
            Err(serde::de::Error::custom("nickname is not printable or too long"))
        }
    }
}
