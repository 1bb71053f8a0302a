//! The member list of a locked mesh, as the status shows it. It has no secret.
//!
//! A *locked* mesh admits only the peers on its [member list](crate::peer::members). The *admin node* changes
//! that list, and signs it with the *admin key*.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Nickname, PeerName};

/// Who belongs to a locked mesh, and who decides that.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MembershipStatus {
    /// Whether only members are admitted. False after `weave unlock`.
    pub locked: bool,
    /// The public admin key that this node trusts, in hexadecimal.
    pub admin_key: String,
    /// The admin node. `None` while this node has no member list.
    pub admin: Option<PeerName>,
    /// The host name of the admin node.
    pub admin_nickname: Option<Nickname>,
    /// Whether this node is the admin node, and has the private admin key.
    pub has_admin_key: bool,
    /// Whether this node is restored from a backup, and waits for `weave admin accept`. Left out if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// The members, by name.
    pub members: Vec<MemberStatus>,
    /// The open invitations, and then the latest ones that have ended.
    pub invitations: Vec<InvitationStatus>,
    /// The revoked members that still own addresses, and the latest others.
    pub revoked: Vec<RevokedStatus>,
    /// The settings of `weave set`.
    pub settings: BTreeMap<String, String>,
    /// The hash of the policies of `weave policy apply`. `None` if there are none.
    pub policies: Option<String>,
}

/// A member of a locked mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MemberStatus {
    /// The peer's short name.
    pub name: PeerName,
    /// Its host name when it was admitted.
    pub nickname: Nickname,
    /// When it was admitted, in seconds since 1970 by the admin node's clock.
    pub admitted_at: u64,
    /// The ID of its invitation. `None` if it was in the mesh when that was locked.
    pub invitation: Option<String>,
    /// Whether it is or was the admin node, so that its disk may have the present admin key.
    pub has_admin_key: bool,
}

/// An invitation to a locked mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct InvitationStatus {
    /// Its ID, which admits nobody.
    pub id: String,
    /// Whether it is open, or why it has ended.
    pub state: InvitationState,
    /// How many more nodes it admits.
    pub uses_left: u32,
    /// When it expires, in seconds since 1970 by the admin node's clock. `None` if it has ended.
    pub expires_at: Option<u64>,
}

/// Whether an invitation is open, or why it has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum InvitationState {
    /// It admits nodes.
    Open,
    /// It has admitted as many nodes as it may.
    Used,
    /// Its time is over.
    Expired,
    /// The operator has cancelled it.
    Cancelled,
}

impl InvitationState {
    /// Returns the state as in the JSON document.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Used => "used",
            Self::Expired => "expired",
            Self::Cancelled => "cancelled",
        }
    }
}

/// A revoked member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RevokedStatus {
    /// The peer's short name.
    pub name: PeerName,
    /// Its host name, or its short name if it was no member.
    pub nickname: Nickname,
}
