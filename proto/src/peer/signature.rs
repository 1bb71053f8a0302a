//! The signatures of a peer's advertisement and of its announcements of pods. Other peers forward both, so
//! the connection on which they arrive proves nothing.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::ownership::Signature;
use crate::{PeerKey, PeerName, PeerUid};

/// Signs for this peer, and verifies the signatures of all peers.
pub trait Signer: fmt::Debug + Send + Sync {
    /// Returns this peer's signature of `text`.
    fn sign(&self, text: &[u8]) -> Signature;

    /// Returns true if `peer` has signed `text`. The name of `peer` must follow from the key in `signature`.
    fn verify(&self, peer: PeerName, text: &[u8], signature: &Signature) -> bool;

    /// Returns the name that follows from this key.
    fn name_of(&self, key: &PeerKey) -> PeerName;
}

/// The halves `r` and `s` of a [`Signature`], without its key. The receiver takes the key from the signer's
/// advertisement, or from the signed member list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BareSignature([u8; 32], [u8; 32]);

impl BareSignature {
    /// Returns the 64 bytes of the signature: `r`, then `s`.
    pub(super) fn bytes(self) -> impl Iterator<Item = u8> {
        self.0.into_iter().chain(self.1)
    }

    /// Returns the whole signature.
    pub const fn with_key(self, key: PeerKey) -> Signature {
        Signature { key, r: self.0, s: self.1 }
    }
}

impl From<Signature> for BareSignature {
    fn from(signature: Signature) -> Self {
        Self(signature.r, signature.s)
    }
}

/// The signature of an [`Advertisement`](super::Advertisement).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvertisementSignature {
    /// The address from which the peer connects, before any NAT. It is signed with the advertisement.
    pub local: Option<SocketAddr>,
    /// Signs [`advertisement_text`](crate::codec::advertisement_text).
    pub value: BareSignature,
}

/// Orders the announcements of one peer. A later announcement has a greater number, also after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AnnouncementNumber {
    /// Increases with each start of the sender's agent.
    pub uid: PeerUid,
    /// Counts the announcements since that start, from 1.
    pub count: u64,
}

/// The signature of a [`PodAnnouncement`](super::PodAnnouncement).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnouncementSignature {
    /// Prevents the replay of an old announcement.
    pub number: AnnouncementNumber,
    /// Signs [`pods_text`](crate::codec::pods_text).
    pub value: BareSignature,
}
