//! The peer's identity: an Ed25519 key pair, created at the first start and bound to the machine.
//!
//! The [`PeerName`] is the first 48 bits of the public key's SHA-256. Every address range and advertisement
//! belongs to a name, so two machines must never use the same key. A cloned disk, or an image of a running
//! node, would cause that. So the store records the [`Machine`] that it was created on. If the agent finds
//! the store on another machine, it creates a new identity.
//!
//! A machine is recognised by two numbers. Either may be missing, for example in a container:
//!
//! | part | source | changes when |
//! |---|---|---|
//! | product | `/sys/class/dmi/id/product_uuid` | a virtual machine is cloned, a board is replaced |
//! | installation | `/etc/machine-id` | the system is installed, or cloned with the proper tool |
//!
//! Two machines differ if a part that is known of both differs. Only hashes are stored, because the
//! machine-id is confidential (machine-id(5)).

use std::fmt;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use weave_os::random::random_bytes;
use weave_proto::name::bytes_to_hex;
use weave_proto::peer::ipam::Signature;
use weave_proto::{PeerKey, PeerName, PeerUid};
use zeroize::{Zeroize as _, Zeroizing};

/// The file with the firmware's number of this machine. Only root can read it.
const PRODUCT_UUID: &str = "/sys/class/dmi/id/product_uuid";
/// The file with the installation's number.
const MACHINE_ID: &str = "/etc/machine-id";

/// How many bytes of its SHA-256 are stored for each number of a machine.
const FINGERPRINT_LEN: usize = 16;

/// Why the identity cannot be created or read.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The stored bytes are not a key.
    #[error("the stored identity is not an Ed25519 key")]
    Malformed,
}

/// This peer's key pair, and its UID: a number that increases with each start of the agent.
#[derive(Clone)]
pub struct Identity {
    seed: [u8; 32],
    key: PeerKey,
    uid: PeerUid,
}

impl Drop for Identity {
    fn drop(&mut self) {
        self.seed.zeroize();
    }
}

impl Identity {
    /// Creates a new key pair.
    ///
    /// # Errors
    /// Returns an error if the key algorithm refuses the seed.
    pub fn generate(uid: PeerUid) -> Result<Self, IdentityError> {
        Self::from_seed(random_bytes(), uid)
    }

    /// Derives the key pair from `seed`.
    ///
    /// # Errors
    /// Returns an error if the key algorithm refuses the seed.
    pub fn from_seed(seed: [u8; 32], uid: PeerUid) -> Result<Self, IdentityError> {
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).map_err(|_| IdentityError::Malformed)?;
        let key = <[u8; 32]>::try_from(pair.public_key().as_ref()).map_err(|_| IdentityError::Malformed)?;
        Ok(Self { seed, key: PeerKey(key), uid })
    }

    /// Sets the UID, which changes at each start.
    #[must_use]
    pub const fn with_uid(mut self, uid: PeerUid) -> Self {
        self.uid = uid;
        self
    }

    /// Returns the public key.
    pub const fn key(&self) -> PeerKey {
        self.key
    }

    /// Returns the name, which is derived from the key.
    pub fn name(&self) -> PeerName {
        name_of(&self.key)
    }

    /// Returns the UID, which increases at each start.
    pub const fn uid(&self) -> PeerUid {
        self.uid
    }

    /// Returns the secret that the key pair is derived from. It is the private key.
    pub const fn seed(&self) -> &[u8; 32] {
        &self.seed
    }

    /// Rebuilds the key pair. Only the seed is kept, because a pair cannot be cloned.
    fn pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.seed)
            .unwrap_or_else(|_| unreachable!("the constructor has checked the seed"))
    }

    /// Returns a secret for one purpose. It is the same at each start, and does not reveal the key.
    pub fn derived(&self, purpose: &str) -> [u8; 32] {
        sha256(&[b"weave derived secret\0", purpose.as_bytes(), b"\0", &self.seed])
    }
}

/// Signs this peer's advertisements, announcements of pods, and statements about the owners of addresses.
impl weave_proto::peer::Signer for Identity {
    fn sign(&self, text: &[u8]) -> Signature {
        let signature = self.pair().sign(text);
        // An Ed25519 signature is R and S, of 32 bytes each (RFC 8032, section 5.1.6).
        let mut r = [0; 32];
        let mut s = [0; 32];
        r.copy_from_slice(&signature.as_ref()[..32]);
        s.copy_from_slice(&signature.as_ref()[32..]);
        Signature { key: self.key, r, s }
    }

    fn verify(&self, peer: PeerName, text: &[u8], signature: &Signature) -> bool {
        let Signature { key, r, s } = signature;
        let public = UnparsedPublicKey::new(&ED25519, key.0);
        name_of(key) == peer && public.verify(text, &[*r, *s].concat()).is_ok()
    }

    fn name_of(&self, key: &PeerKey) -> PeerName {
        name_of(key)
    }
}

/// Shows only public fields.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("name", &self.name())
            .field("key", &self.key)
            .field("uid", &self.uid)
            .finish_non_exhaustive()
    }
}

/// Returns the name of the peer with this key.
pub fn name_of(key: &PeerKey) -> PeerName {
    PeerName::from_digest(&sha256(&[&key.0]))
}

/// The hashed numbers that identify a machine.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Machine {
    #[serde(default)]
    product: Option<String>,
    #[serde(default)]
    installation: Option<String>,
}

impl Machine {
    /// Reads the numbers of this machine.
    pub fn this() -> Self {
        Self::at(Path::new(PRODUCT_UUID), Path::new(MACHINE_ID))
    }

    /// Returns the machine that the operator identifies by a text (`--machine-id`).
    pub fn named(text: &str) -> Self {
        Self { product: fingerprint(text), installation: fingerprint(text) }
    }

    fn at(product: &Path, installation: &Path) -> Self {
        Self { product: read_fingerprint(product), installation: read_fingerprint(installation) }
    }

    /// Returns true if both numbers are missing. Then a copy of the store cannot be detected.
    pub const fn is_unknown(&self) -> bool {
        self.product.is_none() && self.installation.is_none()
    }

    /// Returns true if both may be the same machine: each part is equal, or is missing in one of them.
    pub fn may_be(&self, other: &Self) -> bool {
        may_be_equal(self.product.as_deref(), other.product.as_deref())
            && may_be_equal(self.installation.as_deref(), other.installation.as_deref())
    }

    /// Fills missing parts from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            product: self.product.or(other.product),
            installation: self.installation.or(other.installation),
        }
    }
}

fn may_be_equal(one: Option<&str>, other: Option<&str>) -> bool {
    one.is_none() || other.is_none() || one == other
}

/// Returns `None` also for a file that is missing or unreadable, as in many containers. That part of the
/// machine is unknown then.
fn read_fingerprint(path: &Path) -> Option<String> {
    fingerprint(&std::fs::read_to_string(path).ok()?)
}

/// Returns the hash of a number. `None` for a machine without one: the text is empty or `uninitialized`
/// (machine-id(5)).
fn fingerprint(text: &str) -> Option<String> {
    let text = text.trim();
    if text.is_empty() || text == "uninitialized" {
        return None;
    }
    let hash = sha256(&[b"weave machine\0", text.to_ascii_lowercase().as_bytes()]);
    Some(bytes_to_hex(&hash[..FINGERPRINT_LEN]))
}

fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    // A part may be a private key.
    let input = Zeroizing::new(parts.concat());
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, &input).as_ref());
    hash
}

#[cfg(test)]
mod tests;
