//! The requests and commands that change the member list of a locked mesh, and their results.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{EndReason, InvitationId, ListVersion, PolicyHash, RevokedPeer};
use crate::peer::MAX_PEERS;
use crate::peer::ownership::Signature;
use crate::{Nickname, PeerKey, PeerName};

/// What a node asks the admin node to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub enum MemberAction {
    /// Admit this key. The request is signed with the key of an invitation.
    Join { key: PeerKey, nickname: Nickname },
    /// Replace the signing member's key by this one, its *successor*.
    Succeed { key: PeerKey },
    /// Drop the signing member.
    Leave,
}

/// A signed request. A member that forwards it cannot use it for another key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the name explains the other field")]
pub struct MemberRequest {
    pub action: MemberAction,
    /// Signs [`member_request_text`](crate::codec::member_request_text).
    pub signature: Signature,
}

impl MemberRequest {
    /// Returns the key that is to be admitted or dropped.
    pub const fn key(&self) -> PeerKey {
        match &self.action {
            MemberAction::Join { key, .. } | MemberAction::Succeed { key } => *key,
            MemberAction::Leave => self.signature.key,
        }
    }
}

/// The reason why a locked mesh does not admit a node. The texts address the operator of that node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum Denial {
    #[error("the mesh is locked, and this node is not a member; run `weave invite` on the admin node")]
    NotMember,
    #[error(
        "this node was revoked; to join again, run `weave reset --force` here and `weave invite` on the admin node"
    )]
    Revoked,
    #[error("the invitation has already been used; run `weave invite` on the admin node for a new one")]
    InvitationUsed,
    #[error("the invitation has expired; run `weave invite` on the admin node for a new one")]
    InvitationExpired,
    #[error("the invitation was cancelled; run `weave invite` on the admin node for a new one")]
    InvitationCancelled,
    #[error(
        "the invitation is unknown, or ended long ago; run `weave invite` on the admin node for a new one"
    )]
    InvitationUnknown,
    #[error(
        "the admin node's clock shows a time before the creation of the invitation; correct that clock, or run \
         `weave invite` there again"
    )]
    ClockBehind,
    #[error("the signature of the request is wrong")]
    BadSignature,
    #[error("another member has or had this node's peer name; run `weave reset` here, and join again")]
    NameTaken,
    #[error(
        "the mesh has {MAX_PEERS} members, which is the limit; run `weave revoke` for nodes that are gone"
    )]
    Full,
}

impl From<EndReason> for Denial {
    fn from(reason: EndReason) -> Self {
        match reason {
            EndReason::Used => Self::InvitationUsed,
            EndReason::Expired => Self::InvitationExpired,
            EndReason::Cancelled => Self::InvitationCancelled,
        }
    }
}

/// A change that the admin node makes. It never travels between agents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Change {
    /// Makes this node and `peers` the only members, except for revoked peers. `settings` are applied as by
    /// [`Self::Set`].
    Lock { peers: Vec<(PeerKey, Nickname)>, settings: BTreeMap<String, String> },
    /// Lets the secret admit peers again, and cancels all invitations.
    Unlock,
    /// Opens an invitation with this public key.
    Invite { key: PeerKey, lifetime_secs: u64, uses: u32 },
    /// Ends an open invitation.
    Cancel(InvitationId),
    /// Admits a new node or a successor, or drops a member that leaves.
    Request(MemberRequest),
    /// Revokes members, or owners of addresses that are no members. Cancels their open invitations, unless
    /// `keep_invitation`.
    Revoke { peers: Vec<PeerName>, keep_invitation: bool },
    /// Forgets all but the last [`MAX_HISTORY`](super::MAX_HISTORY) of the revoked peers that are not
    /// `in_ring`, which lists the peers that still own addresses.
    ForgetRevoked { in_ring: BTreeSet<PeerName> },
    /// Changes these settings. An empty value removes its key.
    Set(BTreeMap<String, String>),
    /// Replaces the policies.
    Policies(Option<PolicyHash>),
    /// Makes this node the admin node. It must have the admin key.
    TakeOver,
    /// Makes this node the admin node with a new admin key, and cancels all invitations.
    NewKey,
    /// Signs the merge of the known lists, and ends expired invitations. All other changes include this.
    Refresh,
}

/// The result of a [`Change`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeOutcome {
    /// A list that includes this version has the change.
    pub version: ListVersion,
    /// False if the list was already as requested. Then there is nothing to store or to publish.
    pub is_new: bool,
    /// The peers that the change has revoked, or has found to be revoked already.
    pub revoked: Vec<RevokedPeer>,
    /// The invitations that the change has cancelled.
    pub cancelled: Vec<InvitationId>,
}
