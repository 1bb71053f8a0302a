//! The messages by which the agents of a locked mesh exchange member lists, policies and requests.
//!
//! They name a signed list or a policy bundle by its [`ContentId`].

use serde::{Deserialize, Serialize};

use super::members::{Denial, MemberRequest, PolicyBundle, PolicyHash, SignedList};
use crate::PeerKey;
use crate::hash::fnv1a;

/// The most lists in an [`Inventory`].
pub const MAX_OFFERED_LISTS: usize = 16;

/// A short name of a signed list or a policy bundle. It proves nothing: the receiver verifies the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContentId(pub u64);

impl From<&SignedList> for ContentId {
    fn from(signed: &SignedList) -> Self {
        // The signature depends on the whole list, so the list need not be encoded to hash it.
        Self(fnv1a(signed.signature.bytes()))
    }
}

impl From<&PolicyHash> for ContentId {
    fn from(hash: &PolicyHash) -> Self {
        Self(fnv1a(hash.0))
    }
}

/// What an agent can send on request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Its signed lists, at most [`MAX_OFFERED_LISTS`].
    pub lists: Vec<ContentId>,
    /// Its policy bundle.
    pub policies: Option<ContentId>,
}

/// A message between two directly connected agents. Unlike other kinds of [`Message`](super::Message), it is
/// also accepted from a peer that is not a member, so that the peer can apply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the comment on each variant explains its fields")]
pub enum MembersMessage {
    /// Sent on each new link, after each change, and with each [`Summary`](super::Summary).
    Inventory(Inventory),
    /// Requests the list `wanted`, if possible as its difference from `base`.
    ListRequest { wanted: ContentId, base: Option<ContentId> },
    /// The requested list, for [`decode_list`](crate::codec::decode_list). Without a `base`, the difference
    /// contains the whole list.
    List { id: ContentId, base: Option<ContentId>, difference: Vec<u8> },
    /// Requests the receiver's policy bundle.
    PoliciesRequest,
    /// The sender's policy bundle.
    Policies(PolicyBundle),
    /// Applies for membership: asks the receiver to pass the request to the admin node.
    Apply(MemberRequest),
}

/// A message between a member and the admin node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the comment on each variant explains its fields")]
pub enum AdmissionMessage {
    /// For the admin node. If it agrees, the next list is its only answer.
    Request(MemberRequest),
    /// The admin node does not admit `key`.
    Denied { key: PeerKey, denial: Denial },
}
