//! The operator's requests about a locked mesh, and their answers.
//!
//! A *locked* mesh admits only the peers on its [member list](crate::peer::members). One node, the *admin
//! node*, changes that list and signs it with the *admin key*. A new node joins with an *invitation*.

use std::fmt;

use serde::{Deserialize, Serialize};
use zeroize::Zeroize as _;

use super::configuration::{Author, Configuration, Edit, Transition};
use super::status::{InvitationStatus, MembershipStatus};
use crate::peer::members::PolicyBundle;
use crate::{Nickname, PeerKey, PeerName};

/// A request about the member list or the admin key. The answer is [`MembersAnswer::Changed`], unless a
/// variant names another.
// Variants without fields have braces, because serde does not apply `deny_unknown_fields` to unit variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case", deny_unknown_fields)]
pub enum MembersRequest {
    /// Returns [`MembersAnswer::Preview`], and changes nothing.
    Preview {},
    /// Locks the mesh, with this node as its admin node.
    Lock {
        /// The peers of the preview that become members.
        keys: Vec<PeerKey>,
    },
    /// Admits every node that has the mesh secret again.
    Unlock {},
    /// Creates an invitation. Returns [`MembersAnswer::Invited`].
    Invite {
        /// How long it is valid.
        seconds: u64,
        /// How many nodes it admits.
        uses: u32,
        /// Addresses of this node as `host` or `host:port`. If empty, the agent finds them.
        addresses: Vec<String>,
        /// How the absence of its nodes is treated. With `None`, it is reported as a problem.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mark: Option<AbsenceMark>,
    },
    /// Ends an open invitation.
    Cancel {
        /// Its ID, as the status shows it.
        invitation: String,
    },
    /// Revokes members, or owners of addresses that the list lacks.
    Revoke {
        /// Their names.
        peers: Vec<PeerName>,
        /// Whether the invitations that have admitted them stay open.
        keep_invitations: bool,
    },
    /// Returns [`MembersAnswer::Configuration`], on any node.
    Configuration {},
    /// Checks an edit, and changes nothing. Returns [`MembersAnswer::Tried`].
    Try {
        /// As for [`Self::Configure`].
        edit: Edit,
    },
    /// Changes settings, routes and policies of the whole mesh in one step.
    Configure {
        /// What changes, and what the client has seen.
        edit: Edit,
        /// For the log.
        author: Author,
    },
    /// Returns [`MembersAnswer::Policies`], on any node.
    ShowPolicies {},
    /// Returns the policies that this node had before the present ones, as [`MembersAnswer::Policies`].
    PreviousPolicies {},
    /// Ends this node's warning about lost changes. Returns [`MembersAnswer::Accepted`].
    Accept {},
    /// Restarts the agent as the node of a backup. The answer still has the present list.
    Restore {
        /// The content of a whole backup.
        backup: SecretText,
    },
    /// Returns a backup with the private admin key, as [`MembersAnswer::Key`].
    Backup {},
    /// Makes this node the admin node.
    TakeOver {
        /// The content of a backup.
        key: SecretText,
    },
    /// Signs this node's list with a new admin key, and makes this node the admin node.
    NewKey {},
    /// Makes this node accept only the lists of another admin key.
    Trust {
        /// The public key, as the status shows it.
        key: String,
    },
}

/// How an invitation marks its nodes. The absence of a marked node is no problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AbsenceMark {
    /// The nodes are often switched off, and stay members however long they are absent.
    OftenOff,
    /// The admin node revokes each node after an absence of this many seconds.
    Temporary(u32),
}

/// The answer to a [`MembersRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MembersAnswer {
    /// The change is on this node's disk, with this result.
    Changed(Box<MembershipStatus>),
    /// The present settings, routes and policies.
    Configuration(Configuration),
    /// What a valid edit would do.
    Tried(Transition),
    /// What locking the mesh would do.
    Preview(LockPreview),
    /// The new invitation.
    Invited {
        /// Its entry in the list.
        invitation: InvitationStatus,
        /// The command for the new node.
        command: SecretText,
    },
    /// The policies of the mesh. `None` if there are none, or they have not arrived.
    Policies(Option<PolicyBundle>),
    /// The content of a backup. Its first line is the private admin key.
    Key(SecretText),
    /// The lost changes that the status no longer names.
    Accepted(Vec<String>),
}

/// What the operator must know before the mesh is locked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockPreview {
    /// Whether this is a Node of Kubernetes, or a machine outside such a cluster. Then the mesh cannot be
    /// locked.
    pub kubernetes: bool,
    /// Whether other hosts can route packets to the containers through this node.
    pub gateway: bool,
    /// This peer, all peers in reach, and all owners of addresses.
    pub peers: Vec<LockCandidate>,
}

/// A peer that may become a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockCandidate {
    /// The peer's short name.
    pub name: PeerName,
    /// Its host name, if that is known.
    pub nickname: Option<Nickname>,
    /// `None` if the peer has never proved its key to this agent. Then it cannot be admitted.
    pub key: Option<PeerKey>,
    /// Whether links lead to it now.
    pub reachable: bool,
    /// Whether its agent keeps a member list, which depends on its options.
    pub supported: bool,
}

/// A text with a private key. Its `Debug` form does not show it, and dropping it erases it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretText(pub String);

impl Drop for SecretText {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretText(..)")
    }
}
