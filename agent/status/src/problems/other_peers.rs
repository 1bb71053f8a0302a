//! Merges what the control plane and the allocator know about the other peers.
//!
//! A *method* is the transport that carries packets to a peer. A peer is *listed* if the control plane's part of the
//! status has it. A *brief* status, as a large mesh publishes it, lists no peers.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;
use weave_proto::local::status::{MethodStatus, PeerStatus, ShareStatus, Status};

use crate::peers::has_left;

/// Another peer that is listed or owns addresses.
pub(super) struct OtherPeer<'a> {
    /// The host name, or the name if that is unknown.
    pub(super) label: String,
    pub(super) is_reachable: bool,
    pub(super) role: Role,
    pub(super) method: Option<&'a MethodStatus>,
}

/// What is known of a peer's addresses and its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It is listed, and owns no addresses.
    WithoutAddresses,
    Owner,
    /// It owns addresses, but this agent has never received an advertisement that it has signed.
    UnprovedOwner,
}

impl<'a> OtherPeer<'a> {
    fn from_share(share: &ShareStatus) -> Self {
        Self {
            label: share.nickname.as_ref().map_or_else(|| share.peer.to_string(), ToString::to_string),
            is_reachable: share.reachable,
            role: if share.key_unproved { Role::UnprovedOwner } else { Role::Owner },
            method: None,
        }
    }

    fn from_listed(peer: &'a PeerStatus, role: Role) -> Self {
        Self {
            label: peer.nickname.to_string(),
            is_reachable: peer.reachable,
            role,
            method: peer.method.as_ref(),
        }
    }

    pub(super) fn owns_addresses(&self) -> bool {
        self.role != Role::WithoutAddresses
    }
}

pub(super) type OtherPeers<'a> = BTreeMap<PeerName, OtherPeer<'a>>;

/// Returns the other peers that have not left.
pub(super) fn other_peers(status: &Status) -> OtherPeers<'_> {
    let mut peers = BTreeMap::new();
    // An unreachable peer is listed for a minute only, but it keeps its addresses.
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    for share in shares.filter(|share| share.peer != status.name && !share.node_deleted) {
        peers.insert(share.peer, OtherPeer::from_share(share));
    }

    // A brief status lists no peers, but its connections show some of the methods.
    if status.router.peers.is_empty() {
        for connection in &status.router.connections {
            if let Some(peer) = connection.peer.and_then(|name| peers.get_mut(&name)) {
                peer.method = connection.method.as_ref();
            }
        }
    }

    for peer in &status.router.peers {
        if peer.name != status.name && !has_left(status, peer) {
            // A listed peer has proved its key.
            let role = if peers.contains_key(&peer.name) { Role::Owner } else { Role::WithoutAddresses };
            peers.insert(peer.name, OtherPeer::from_listed(peer, role));
        }
    }
    peers
}

/// Returns the other peers whose pods this node reaches.
pub fn reached_peers(status: &Status) -> BTreeSet<PeerName> {
    let mut peers = other_peers(status);
    peers.retain(|_, peer| peer.is_reachable);
    // The brief status of a large mesh has the paths of only the peers with a control connection. The others are
    // assumed to have a path, unless all of those lack one.
    let known: Vec<_> = peers.values().filter_map(|peer| peer.method).collect();
    let is_path_likely = known.is_empty() || known.into_iter().any(MethodStatus::has_path);
    peers.retain(|_, peer| peer.method.map_or(is_path_likely, MethodStatus::has_path));
    peers.into_keys().collect()
}
