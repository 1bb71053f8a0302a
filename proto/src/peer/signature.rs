//! Signatures of what one peer says and others pass on: its advertisement, and its new pods.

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

/// A [`Signature`] without its key. The receiver takes the key from the signer's advertisement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BareSignature([u8; 32], [u8; 32]);

impl BareSignature {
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
    /// The address from which the peer connects, before any NAT.
    pub local: Option<SocketAddr>,
    /// Signs [`advertisement_text`](crate::codec::advertisement_text).
    pub value: BareSignature,
}

/// The signature of a [`PodAnnouncement`](super::PodAnnouncement).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnouncementSignature {
    /// The number of the sender's start, and the number of the announcement since then. They prevent the
    /// replay of an old one.
    pub number: (PeerUid, u64),
    /// Signs [`pods_text`](crate::codec::pods_text).
    pub value: BareSignature,
}
