//! The member list of a locked mesh, and the requests that change it (docs/adr/0032).
//!
//! A *locked* mesh admits only the peers on this list. The *admin node* changes the list, and signs it with
//! the *admin key*. Each run of that node's agent is a *writer*. A member's *successor* is the same node with
//! a new key. A peer is *in the ring* while it owns addresses.
//!
//! The crate `weave-members` verifies, merges and changes lists. All times are seconds since 1970 on the
//! admin node's clock.

mod changes;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use self::changes::{Change, ChangeOutcome, Denial, MemberAction, MemberRequest};
use super::MAX_PEERS;
use super::signature::BareSignature;
use crate::hash::{fnv1a, mix};
use crate::name::bytes_from_hex;
use crate::{Nickname, PeerKey, PeerName};

/// The most members and revoked peers of a list together. With the longest nicknames, they take 3.3 MiB.
pub const MAX_LISTED_PEERS: usize = 2 * MAX_PEERS;
/// The most open invitations. A script can create one for each of many new machines.
pub const MAX_INVITATIONS: usize = 1024;
/// The most ended invitations in a list, and the most revoked peers that have left the ring. They explain
/// refusals.
pub const MAX_HISTORY: usize = 64;
/// The most writers that [`SeenStamps`] tells apart.
pub const MAX_WRITERS: usize = 32;
/// The most settings of a list.
pub const MAX_SETTINGS: usize = 64;
/// The most bytes in the keys and values of all settings.
pub const MAX_SETTINGS_BYTES: usize = 32 * 1024;
/// The most files of a [`PolicyBundle`].
pub const MAX_POLICY_FILES: usize = 1000;
/// The most bytes in the names and texts of a [`PolicyBundle`].
pub const MAX_POLICY_BYTES: usize = 1024 * 1024;

/// Identifies one change of the list. A change has a higher stamp than all changes that its writer knew.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// A Lamport clock. A writer's first number follows from the time, so that a restored admin node outranks
    /// its lost changes.
    pub number: u64,
    /// A random number per start of the admin node's agent.
    pub writer: u64,
}

/// A value with the stamp of its last change. In a merge, the higher stamp wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct Stamped<T> {
    pub stamp: Stamp,
    pub value: T,
}

/// The changes that a list includes: a version vector of bounded size.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenStamps {
    /// All numbers up to this one count as seen, for every writer.
    pub floor: u64,
    /// The highest [`Stamp::number`] by [`Stamp::writer`], for the last [`MAX_WRITERS`] writers.
    pub writers: BTreeMap<u64, u64>,
}

impl SeenStamps {
    /// Returns whether the change with this stamp is included.
    pub fn contains(&self, stamp: Stamp) -> bool {
        stamp.number <= self.floor
            || self.writers.get(&stamp.writer).is_some_and(|seen| stamp.number <= *seen)
    }

    /// Returns the last stamp of each recent writer.
    pub fn stamps(&self) -> impl Iterator<Item = Stamp> {
        self.writers.iter().map(|(&writer, &number)| Stamp { number, writer })
    }

    /// Returns the highest stamp. The `floor` belongs to no writer, and counts as a stamp of the writer 0.
    pub fn latest(&self) -> Stamp {
        self.stamps().fold(Stamp { number: self.floor, writer: 0 }, Stamp::max)
    }
}

/// Names a change, so that a node can be asked whether it knows the change: see [`MemberList::includes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct ListVersion {
    pub admin_key: PeerKey,
    pub stamp: Stamp,
}

/// The short name of an invitation for the operator: eight hexadecimal digits. It proves nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InvitationId(pub u32);

impl InvitationId {
    /// Returns the ID of the invitation with this public key.
    pub fn from_key(key: &PeerKey) -> Self {
        // The ID is the lower half of the hash.
        Self(mix(fnv1a(key.0)) as u32)
    }
}

impl fmt::Display for InvitationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// A text is not the ID of an invitation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the ID of an invitation has eight hexadecimal digits; `weave invite --list` shows the IDs")]
pub struct ParseInvitationIdError;

impl FromStr for InvitationId {
    type Err = ParseInvitationIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = bytes_from_hex(text).ok_or(ParseInvitationIdError)?;
        Ok(Self(u32::from_be_bytes(bytes)))
    }
}

/// An admitted peer. Of two entries with one stamp, the greater one is the newer one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Member {
    /// The stamp of the admission. A successor keeps it, so that a revocation covers the successor too.
    pub stamp: Stamp,
    /// How often a successor has replaced the key.
    pub generation: u32,
    pub name: PeerName,
    pub key: PeerKey,
    /// The nickname at the time of the admission.
    pub nickname: Nickname,
    pub admitted_at: u64,
    /// `None` if the peer was in the mesh when it was locked.
    pub invitation: Option<InvitationId>,
    /// The member's name before the last replacement of its key.
    pub predecessor: Option<PeerName>,
    /// True if the member is or was the admin node with the present admin key. Its disk may still have that
    /// key.
    pub has_admin_key: bool,
}

/// An open invitation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Invitation {
    pub stamp: Stamp,
    /// The public half of the signing key in the token.
    pub key: PeerKey,
    pub created_at: u64,
    pub expires_at: u64,
    /// How many nodes it admits in all.
    pub uses: u32,
    /// How many nodes it has admitted.
    pub used: u32,
}

impl Invitation {
    /// Returns the name by which the operator knows the invitation.
    pub fn id(&self) -> InvitationId {
        InvitationId::from_key(&self.key)
    }
}

/// The reason why an invitation admits no more nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the variants")]
pub enum EndReason {
    Used,
    Expired,
    Cancelled,
}

/// An invitation that has ended recently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct EndedInvitation {
    pub stamp: Stamp,
    pub id: InvitationId,
    pub reason: EndReason,
    pub ended_at: u64,
}

/// A peer that was revoked recently, or that is revoked and still in the ring.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct RevokedPeer {
    pub stamp: Stamp,
    pub name: PeerName,
    /// `None` if the peer was no member.
    pub nickname: Option<Nickname>,
    pub revoked_at: u64,
}

/// The members, invitations and settings of a mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// The public key that signs the list. It also identifies the mesh.
    pub admin_key: PeerKey,
    /// The changes that this list includes. In a merge, an entry that only the other list has counts as
    /// removed if its stamp is among them, and as new otherwise.
    pub seen: SeenStamps,
    /// The node that changes the list.
    pub admin_node: Stamped<PeerName>,
    /// False after `weave unlock`: the mesh secret alone admits a peer.
    pub locked: Stamped<bool>,
    /// Ordered by name.
    pub members: Vec<Member>,
    /// The oldest is first.
    pub invitations: Vec<Invitation>,
    /// The oldest is first.
    pub ended: Vec<EndedInvitation>,
    /// The oldest is first.
    pub revoked: Vec<RevokedPeer>,
    /// The values of `weave set`. An agent keeps keys that it does not know.
    pub settings: Stamped<BTreeMap<String, String>>,
    /// `None` if the mesh has no policies.
    pub policies: Stamped<Option<PolicyHash>>,
}

impl MemberList {
    /// Returns the member with this name. It relies on the order that [`Self::is_valid`] checks.
    pub fn member(&self, name: PeerName) -> Option<&Member> {
        let index = self.members.binary_search_by_key(&name, |member| member.name).ok()?;
        self.members.get(index)
    }

    /// Returns true if the mesh is unlocked, or the member `name` has this key.
    pub fn admits(&self, name: PeerName, key: &PeerKey) -> bool {
        !self.locked.value || self.member(name).is_some_and(|member| member.key == *key)
    }

    /// Returns whether the list still names this peer as revoked.
    pub fn is_revoked(&self, name: PeerName) -> bool {
        self.revoked.iter().any(|peer| peer.name == name)
    }

    /// Returns the version of the latest change.
    pub fn version(&self) -> ListVersion {
        ListVersion { admin_key: self.admin_key, stamp: self.seen.latest() }
    }

    /// Returns whether the list includes this change.
    pub fn includes(&self, version: &ListVersion) -> bool {
        self.admin_key == version.admin_key && self.seen.contains(version.stamp)
    }

    /// Returns whether the list is within all limits, and its members are in order.
    pub fn is_valid(&self) -> bool {
        self.members.len() + self.revoked.len() <= MAX_LISTED_PEERS
            && self.members.is_sorted_by(|first, second| first.name < second.name)
            && self.invitations.len() <= MAX_INVITATIONS
            && self.ended.len() <= MAX_HISTORY
            && self.seen.writers.len() <= MAX_WRITERS
            && self.has_valid_settings()
    }

    /// Returns whether the settings are within their limits.
    pub fn has_valid_settings(&self) -> bool {
        self.settings.value.len() <= MAX_SETTINGS && text_len(&self.settings.value) <= MAX_SETTINGS_BYTES
    }
}

/// A list with the signature of its admin key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the name explains the other field")]
pub struct SignedList {
    pub list: MemberList,
    /// Signs [`member_list_text`](crate::codec::member_list_text).
    pub signature: BareSignature,
}

/// The SHA-256 of [`policies_text`](crate::codec::policies_text).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PolicyHash(pub [u8; 32]);

/// The network policies of a mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyBundle {
    /// The text of each file, by its path relative to the folder.
    pub files: BTreeMap<String, String>,
}

impl PolicyBundle {
    /// Returns whether the bundle is within its limits, and each path is printable and stays inside a folder.
    pub fn is_valid(&self) -> bool {
        self.files.len() <= MAX_POLICY_FILES
            && text_len(&self.files) <= MAX_POLICY_BYTES
            && self.files.keys().all(|path| path.split('/').all(is_valid_path_component))
    }
}

fn is_valid_path_component(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(char::is_control)
}

fn text_len(texts: &BTreeMap<String, String>) -> usize {
    texts.iter().map(|(key, value)| key.len() + value.len()).sum()
}
