//! The identity of a node that signs member lists, and the check that a list allows it to.

use std::sync::Arc;

use weave_proto::peer::Signer;
use weave_proto::peer::members::{MemberList, SeenStamps, Stamp, Stamped};
use weave_proto::{Nickname, PeerKey, PeerName};

use crate::error::ChangeError;

/// A node with an admin key.
#[derive(Debug, Clone)]
pub struct Admin {
    /// Signs with the admin key.
    pub signer: Arc<dyn Signer>,
    /// The public key of `signer`.
    pub key: PeerKey,
    /// A random number per start of the agent, and a part of each [`Stamp`] that it issues. With it, a node
    /// that is restored from a backup never repeats a stamp.
    pub writer: u64,
    /// This node's peer key.
    pub node: PeerKey,
    /// This node's nickname.
    pub nickname: Nickname,
}

impl Admin {
    /// Returns the peer name of this node.
    pub(crate) fn name(&self) -> PeerName {
        self.signer.name_of(&self.node)
    }

    /// Returns the list of a mesh that was never locked.
    pub(crate) fn empty_list(&self) -> MemberList {
        MemberList {
            admin_key: self.key,
            seen: SeenStamps::default(),
            admin_node: Stamped { stamp: Stamp::default(), value: self.name() },
            locked: Stamped::default(),
            members: Vec::new(),
            invitations: Vec::new(),
            ended: Vec::new(),
            revoked: Vec::new(),
            settings: Stamped::default(),
            policies: Stamped::default(),
        }
    }
}

/// Returns an error unless the list names `node` as its admin node.
pub(crate) fn check_admin_node(list: &MemberList, node: PeerName) -> Result<(), ChangeError> {
    let admin_node = list.admin_node.value;
    if admin_node == node {
        return Ok(());
    }
    match list.member(admin_node) {
        Some(member) => Err(ChangeError::NotAdminNode(member.nickname.to_string())),
        None if list.locked.value => Err(ChangeError::AdminNodeGone),
        // An unlocked mesh admits every peer, so its admin node need not be listed.
        None => Err(ChangeError::NotAdminNode(admin_node.to_string())),
    }
}
