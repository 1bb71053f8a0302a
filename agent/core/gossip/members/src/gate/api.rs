//! The inputs and outputs of a [`Gate`](crate::Gate).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_proto::peer::members::{Change, Denial, MemberList, MemberRequest, PolicyBundle};
use weave_proto::peer::{AdmissionMessage, MembersMessage, Refusal, Signer};
use weave_proto::{Nickname, PeerKey, PeerName};

use crate::admin::Admin;
use crate::lists::StoredLists;

/// The stored state, and the keys of this node.
#[derive(Debug, Clone, Default)]
pub struct MembersConfig {
    /// False in Kubernetes and on its outside machines, which never adopt a list.
    pub is_enabled: bool,
    /// The trusted admin key, and the signed lists.
    pub saved: StoredLists,
    /// The last bundle that has arrived.
    pub policies: Option<Arc<PolicyBundle>>,
    /// The admin key, if this node has it.
    pub admin: Option<Arc<dyn Signer>>,
    /// The request to join, or to succeed a former key. It is sent on each connection while the list lacks
    /// this node.
    pub request: Option<MemberRequest>,
}

/// The identity of this peer.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct LocalPeer {
    pub name: PeerName,
    pub key: PeerKey,
    pub nickname: Nickname,
    pub signer: Arc<dyn Signer>,
}

/// What this node knows about the members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MembersView {
    /// The trusted admin key.
    pub admin_key: Option<PeerKey>,
    /// The merge of all signed lists.
    pub list: Option<Arc<MemberList>>,
    /// The bundle that `list` names. `None` until it has arrived.
    pub policies: Option<Arc<PolicyBundle>>,
    /// True for at most 5 s after the start, until this node has all lists of one neighbour.
    pub is_comparing: bool,
    /// Whether this node has the admin key, and the list names it as the admin node.
    pub is_admin: bool,
    /// Why a peer does not admit this node. No signature proves it. `None` while the admin node is reachable.
    pub refusal: Option<Refusal>,
    /// The neighbours with a list that is invalid, or that the trusted admin key has not signed.
    pub other_admin: BTreeSet<PeerName>,
    /// One warning per change that a merge or a new admin key has undone. It stays until the operator sets
    /// that value again, or [accepts](MembersCommand::Accept) the loss.
    pub losses: Vec<String>,
    /// True from the restore of a backup until a [`MembersCommand::Accept`].
    pub is_restored: bool,
    /// How many requests and merges this agent has signed. Unlike commands, they are not stored beforehand.
    pub decisions: u64,
}

/// What the operator asks for.
#[derive(Debug)]
pub enum MembersCommand {
    /// Sign a list with this change.
    Change(Change),
    /// Sign one list with new settings and policies.
    Configure {
        /// As in [`Change::Set`].
        settings: BTreeMap<String, String>,
        /// `None` if they stay.
        policies: Option<PolicyBundle>,
    },
    /// Accept only lists of this admin key. The present list applies until the first of them arrives.
    Trust(PeerKey),
    /// End the warnings about losses and about a restore.
    Accept,
}

/// The state after a command. It has no effect until the caller has stored it in one transaction.
#[derive(Debug)]
#[must_use = "the gate refuses other changes until `commit_proposal` or `end_proposal` is called"]
pub struct Proposal {
    /// The lists, with the change.
    pub lists: StoredLists,
    /// `None` if the policies stay.
    pub policies: Option<Arc<PolicyBundle>>,
    /// This node's identity as an admin after the command. `None` without an admin key.
    pub(super) admin: Option<Admin>,
}

/// Identifies a connection. A number is never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// What a gate must know about the rest of the mesh.
pub trait MeshState {
    /// Returns whether both ends have accepted a link with the peer.
    fn has_link(&self, peer: PeerName) -> bool;
    /// Returns whether links lead to the peer, or it is this one.
    fn is_reachable(&self, peer: PeerName) -> bool;
    /// Returns the peers that own addresses.
    fn owners(&self) -> BTreeSet<PeerName>;
}

/// Why the connection of an unlisted key is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dismissal {
    /// The list or the admin node denies the key.
    Denied(Denial),
    /// Nothing is decided yet. The text says what is missing, and is sent to the peer for its operator.
    Undecided(&'static str),
}

/// What the caller must do, in this order.
#[derive(Debug)]
pub enum GateOutput {
    /// Store the lists before any later output.
    StoreLists(StoredLists),
    /// Store the bundle before any later output.
    StorePolicies(Arc<PolicyBundle>),
    /// Enforce and publish this state.
    View(MembersView),
    /// Send a message on a connection.
    Send(ConnectionId, MembersMessage),
    /// Send a message to another peer through the mesh.
    Route(PeerName, AdmissionMessage),
    /// Close the connection of an unlisted key.
    Refuse(ConnectionId, Dismissal),
}
