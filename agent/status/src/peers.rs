//! Lists the peers of a status with their host names, and tells which of them are reachable, revoked or gone.
//!
//! `resolve` finds the peer that the operator means by a name.

mod resolve;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_proto::local::status::{MembershipStatus, PeerStatus, Status};
use weave_proto::{Nickname, PeerName};

pub use self::resolve::{NoSuchPeer, resolve_member, resolve_peer, resolve_running, split_lists};

/// The host names of each peer.
type KnownPeers<'a> = BTreeMap<PeerName, Vec<&'a Nickname>>;

/// Returns the peers of the mesh and of the ring, each with the host names by which the operator can select
/// it.
fn known_peers(status: &Status) -> KnownPeers<'_> {
    let mut known = KnownPeers::new();
    for peer in &status.router.peers {
        let nicknames = known.entry(peer.name).or_default();
        if !has_returned_as_new_peer(status, peer) {
            nicknames.push(&peer.nickname);
        }
    }

    for share in status.ipam.iter().flat_map(|ipam| &ipam.shares) {
        known.entry(share.peer).or_default().extend(&share.nickname);
    }
    for entry in status.ipam.iter().flat_map(|ipam| &ipam.entries) {
        known.entry(entry.owner).or_default();
    }

    // A revoked node leaves its host name to the member that has replaced it.
    if let Some(mesh) = locked_membership(status) {
        for peer in &mesh.revoked {
            let is_replaced = mesh.members.iter().any(|member| member.nickname == peer.nickname);
            if is_replaced && let Some(nicknames) = known.get_mut(&peer.name) {
                nicknames.clear();
            }
        }
    }
    known
}

/// Returns whether a peer has left, and a current peer has its host name.
fn has_returned_as_new_peer(status: &Status, peer: &PeerStatus) -> bool {
    let mut namesakes = status.router.peers.iter().filter(|other| other.nickname == peer.nickname);
    has_left(status, peer) && namesakes.any(|other| !has_left(status, other))
}

/// Returns all peers that this node knows, with their host names. An unreachable peer counts only if it may
/// own addresses.
pub fn host_names(status: &Status) -> BTreeMap<PeerName, String> {
    let mut names = BTreeMap::new();
    for share in status.ipam.iter().flat_map(|ipam| &ipam.shares) {
        let name = match &share.nickname {
            Some(nickname) => nickname.to_string(),
            None => share.peer.to_string(),
        };
        names.insert(share.peer, name);
    }
    for peer in &status.router.peers {
        if !has_left(status, peer) {
            names.insert(peer.name, peer.nickname.to_string());
        }
    }
    names
}

/// Returns the owners that are revoked, or whose Kubernetes Nodes are deleted.
fn revoked_or_deleted(status: &Status) -> BTreeSet<PeerName> {
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    let is_locked = locked_membership(status).is_some();
    shares
        .filter(|share| share.node_deleted || (is_locked && is_revoked(status, share.peer)))
        .map(|share| share.peer)
        .collect()
}

/// Returns the nodes that should answer a query: those of [`host_names`] that are neither revoked nor deleted.
pub fn expected_nodes(status: &Status) -> BTreeMap<PeerName, String> {
    let gone = revoked_or_deleted(status);
    host_names(status).into_iter().filter(|(peer, _)| !gone.contains(peer)).collect()
}

/// Adds the peer name to each host name that several nodes have.
pub fn unique_labels(mut names: BTreeMap<PeerName, String>) -> BTreeMap<PeerName, String> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for name in names.values() {
        *counts.entry(name.clone()).or_default() += 1;
    }

    for (peer, name) in &mut names {
        if counts[name] > 1 {
            *name = format!("{peer}({name})");
        }
    }
    names
}

/// Returns whether a node has this address in the overlay, or is connected at it.
pub fn is_node_address(status: &Status, address: IpAddr) -> bool {
    let in_overlay = Some(status.node.to_ipv4(address));
    let has_address = |peer: &PeerStatus| {
        peer.overlay == in_overlay || peer.links.iter().any(|link| link.address.ip() == address)
    };
    status.node.address == in_overlay || status.router.peers.iter().any(has_address)
}

pub fn reachable_peers(status: &Status) -> BTreeSet<PeerName> {
    status.router.peers.iter().filter(|peer| peer.reachable).map(|peer| peer.name).collect()
}

/// Returns whether a peer is unreachable and owns no addresses, as after `weave reset --force` or
/// `weave rmpeer`. No pod depends on such a peer, and the status lists it for a minute only.
pub(crate) fn has_left(status: &Status, peer: &PeerStatus) -> bool {
    !peer.reachable && lacks_live_share(status, peer.name)
}

/// Returns whether the peer has no share of the pod CIDR, or its Kubernetes Node is deleted. Before the initial
/// allocation any peer may still get a share, so the result is false.
pub(crate) fn lacks_live_share(status: &Status, peer: PeerName) -> bool {
    let shares = status.ipam.as_ref().map(|ipam| ipam.shares.as_slice()).unwrap_or_default();
    !shares.is_empty() && shares.iter().all(|share| share.peer != peer || share.node_deleted)
}

/// Returns the member list, if the mesh is locked.
pub fn locked_membership(status: &Status) -> Option<&MembershipStatus> {
    status.membership.as_deref().filter(|membership| membership.locked)
}

pub fn is_revoked(status: &Status, peer: PeerName) -> bool {
    status.membership.iter().flat_map(|membership| &membership.revoked).any(|revoked| revoked.name == peer)
}

/// Returns the peers of the member list with their host names: the present one if it is known, or else that
/// of the admission.
pub fn member_names(status: &Status) -> BTreeMap<PeerName, String> {
    let known = known_peers(status);
    let mut names = BTreeMap::new();
    for member in status.membership.iter().flat_map(|membership| &membership.members) {
        let present = known.get(&member.name).and_then(|nicknames| nicknames.first().copied());
        names.insert(member.name, present.unwrap_or(&member.nickname).to_string());
    }
    names
}

/// Returns the present host name of the admin node. After a restore, the member list still has that of the
/// lost machine.
pub fn admin_name(status: &Status) -> Option<String> {
    let admin = status.membership.as_ref()?.admin?;
    Some(member_names(status).remove(&admin).unwrap_or_else(|| admin.to_string()))
}
