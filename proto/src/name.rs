//! Identities and names of peers, and the identity of a mesh.

mod hex;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use self::hex::{bytes_from_hex, bytes_to_hex, mac_from_text, mac_to_text};

/// The bit in the first byte of a MAC address that marks it as multicast (IEEE 802).
const GROUP_BIT: u8 = 0b01;
/// The bit in the first byte of a MAC address that marks it as locally administered.
const LOCAL_BIT: u8 = 0b10;

/// How many bytes of a key are shown: enough for the operator to tell keys apart.
const SHOWN_KEY_BYTES: usize = 8;

/// Turns any six bytes into a locally administered unicast MAC address.
pub(crate) const fn local_unicast(mut mac: [u8; 6]) -> [u8; 6] {
    mac[0] = (mac[0] | LOCAL_BIT) & !GROUP_BIT;
    mac
}

/// A peer's raw Ed25519 public key. Only the key is unique: names and addresses of two peers may collide.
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
        f.write_str(&bytes_to_hex(&self.0[..SHOWN_KEY_BYTES]))
    }
}

/// A peer's short name: 48 bits of its key's hash. It is a locally administered unicast MAC address (IEEE
/// 802: bit 1 of the first byte is set, bit 0 is cleared), and the MAC address of the peer's VXLAN device.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct PeerName([u8; 6]);

/// Orders names by their bytes, as one number. Names are the keys of most maps, and the derived order would
/// call `memcmp`.
impl Ord for PeerName {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.as_number().cmp(&other.as_number())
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
    pub const fn from_bits(bits: [u8; 6]) -> Self {
        Self(local_unicast(bits))
    }

    /// Returns the name that is this MAC address. `None` unless the address is locally administered and
    /// unicast.
    #[inline]
    pub fn from_mac(mac: [u8; 6]) -> Option<Self> {
        let name = Self::from_bits(mac);
        if name.0 == mac { Some(name) } else { None }
    }

    /// Returns the name as a MAC address.
    pub const fn mac(self) -> [u8; 6] {
        self.0
    }

    #[inline]
    const fn as_number(self) -> u64 {
        let [a, b, c, d, e, f] = self.0;
        u64::from_be_bytes([a, b, c, d, e, f, 0, 0])
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, f] = self.0;
        write!(formatter, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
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

/// A peer's *incarnation*: a number that increases with each start of its agent. An
/// [`Advertisement`](crate::peer::Advertisement) with a larger one replaces older ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PeerUid(pub u64);

impl fmt::Display for PeerUid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies a mesh by its *first split*, in which the founding peers divided the pod CIDR among themselves.
///
/// It is a hash of the range and the founders. Meshes with different ids have allocated the same addresses
/// independently, and must never be joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UniverseId(pub u64);

/// The host name, or another name that the operator chose. It is printable, not empty, and at most 253 bytes
/// long like a DNS name (RFC 1035 section 2.3.4). It is only shown: two peers may have the same.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Nickname(String);

impl Nickname {
    /// The longest nickname in bytes.
    pub const MAX_LEN: usize = 253;

    /// Returns the nickname for `text`. Control characters become `?`, long text is cut, and empty text
    /// becomes `unnamed`.
    pub fn lossy(text: &str) -> Self {
        let mut clean = crate::text::one_line(text);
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
