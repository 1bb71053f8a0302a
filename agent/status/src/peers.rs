//! Finds peers in a status by the names that the operator knows: the peer name, or the host name.

use std::collections::{BTreeMap, BTreeSet};

use weave_dns::node_name;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::{MembershipStatus, Status};
use weave_proto::{Nickname, PeerName};
use weave_settings::values::{did_you_mean, list_items, plain_name};

use super::problems::has_left;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoSuchPeer {
    #[error("no peer is called {name:?}: `weave nodes` lists all{offer}")]
    Unknown { name: String, offer: String },
    #[error("{nickname:?} is the host name of {}: name the peer by its MAC-like name", list(.peers))]
    Ambiguous { nickname: String, peers: BTreeSet<PeerName> },
}

impl From<NoSuchPeer> for Failure {
    fn from(error: NoSuchPeer) -> Self {
        let code = match error {
            NoSuchPeer::Unknown { .. } => FailureCode::NotFound,
            NoSuchPeer::Ambiguous { .. } => FailureCode::Ambiguous,
        };
        Self::new(code, error.to_string())
    }
}

fn list(peers: &BTreeSet<PeerName>) -> String {
    peers.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}

/// Returns the peer with this peer name, or with this host name or DNS name if only one peer has it. Also finds unreachable peers
/// that own addresses, because the operator can remove them.
pub fn resolve_peer(status: &Status, text: &str) -> Result<PeerName, NoSuchPeer> {
    resolve_among(&known_peers(status), text)
}

/// Like [`resolve_peer`], but chooses the only reachable one of several peers with a host name, as after a new installation.
pub fn resolve_running(status: &Status, text: &str) -> Result<PeerName, NoSuchPeer> {
    let result = resolve_peer(status, text);
    if let Err(NoSuchPeer::Ambiguous { peers, .. }) = &result
        && let [only] = Vec::from_iter(peers & &reachable_peers(status))[..]
    {
        return Ok(only);
    }
    result
}

/// Like [`resolve_peer`], but also finds the members of a locked mesh that own nothing, and each member by the host name that it
/// had at its admission. It finds a revoked peer only if no other has the name.
pub fn resolve_member(status: &Status, text: &str) -> Result<PeerName, NoSuchPeer> {
    let mut known = known_peers(status);
    let mut revoked = BTreeMap::new();
    if let Some(membership) = &status.membership {
        for member in &membership.members {
            known.entry(member.name).or_default().push(&member.nickname);
        }
        for peer in &membership.revoked {
            known.remove(&peer.name);
            revoked.insert(peer.name, vec![&peer.nickname]);
        }
    }
    match resolve_among(&known, text) {
        Err(unknown @ NoSuchPeer::Unknown { .. }) => resolve_among(&revoked, text).map_err(|_| unknown),
        result => result,
    }
}

fn resolve_among(known: &BTreeMap<PeerName, Vec<&Nickname>>, text: &str) -> Result<PeerName, NoSuchPeer> {
    let unknown = || {
        let offer = did_you_mean(text, known.values().flatten().map(|nickname| nickname.as_str()));
        NoSuchPeer::Unknown { name: text.to_owned(), offer }
    };
    let plain = plain_name(text);
    // `weave status` prints `NAME(HOST)`, and `weave flows` prints `node HOST`.
    if let Some(Ok(name)) = plain.split('(').next().map(str::parse::<PeerName>) {
        return if known.contains_key(&name) { Ok(name) } else { Err(unknown()) };
    }
    let select = |is_meant: &dyn Fn(&str) -> bool| -> BTreeSet<PeerName> {
        let peers = known.iter().filter(|(_, nicknames)| nicknames.iter().any(|it| is_meant(it.as_str())));
        peers.map(|(name, _)| *name).collect()
    };
    let mut matching = select(&|nickname| nickname == text);
    if matching.is_empty() {
        matching = select(&|nickname| plain_name(nickname) == plain.trim_start_matches("node "));
    }
    if matching.is_empty() {
        matching = select(&|nickname| node_name(&nickname.replace('.', "-")).as_ref() == Some(&plain));
    }
    if matching.is_empty() {
        matching = select(&|nickname| node_name(nickname).as_ref() == Some(&plain));
    }
    match matching.first() {
        None => Err(unknown()),
        Some(&only) if matching.len() == 1 => Ok(only),
        Some(_) => Err(NoSuchPeer::Ambiguous { nickname: text.to_owned(), peers: matching }),
    }
}

/// Splits the words that are lists of peers. A host name with a comma or a blank stays whole.
pub fn split_lists(status: &Status, words: &[String]) -> Vec<String> {
    let mut names = Vec::new();
    for word in words {
        let is_unknown = matches!(resolve_peer(status, word), Err(NoSuchPeer::Unknown { .. }));
        if is_unknown && list_items(word).next().is_some() {
            names.extend(list_items(word).map(str::to_owned));
        } else {
            names.push(word.clone());
        }
    }
    names
}

/// Returns the peers of the mesh and of the ring, each with the host names by which the operator can select it.
fn known_peers(status: &Status) -> BTreeMap<PeerName, Vec<&Nickname>> {
    let mut known: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for peer in &status.router.peers {
        // A node that has left may have returned as a new peer, with the same host name.
        let is_replaced = has_left(status, peer)
            && status.router.peers.iter().any(|it| it.nickname == peer.nickname && !has_left(status, it));
        let nicknames = known.entry(peer.name).or_default();
        if !is_replaced {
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
        for peer in
            mesh.revoked.iter().filter(|peer| mesh.members.iter().any(|it| it.nickname == peer.nickname))
        {
            known.entry(peer.name).and_modify(Vec::clear);
        }
    }
    known
}

/// Returns all peers that this node knows, with their host names. An unreachable peer counts only if it may own addresses.
pub fn host_names(status: &Status) -> BTreeMap<PeerName, String> {
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    let owners = shares.map(|share| {
        let name = share.nickname.as_ref().map_or_else(|| share.peer.to_string(), ToString::to_string);
        (share.peer, name)
    });
    let peers = status.router.peers.iter().filter(|peer| !has_left(status, peer));
    owners.chain(peers.map(|peer| (peer.name, peer.nickname.to_string()))).collect()
}

/// Returns the owners that are revoked, or whose Kubernetes Nodes are deleted.
fn deleted_nodes(status: &Status) -> BTreeSet<PeerName> {
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    let is_locked = locked_membership(status).is_some();
    shares
        .filter(|share| share.node_deleted || (is_locked && is_revoked(status, share.peer)))
        .map(|share| share.peer)
        .collect()
}

/// Returns the nodes that should answer a query: those of [`host_names`] that are not deleted.
pub fn expected_nodes(status: &Status) -> BTreeMap<PeerName, String> {
    let deleted = deleted_nodes(status);
    host_names(status).into_iter().filter(|(peer, _)| !deleted.contains(peer)).collect()
}

/// Adds the peer name to each host name that several nodes have.
pub fn unique_labels(names: BTreeMap<PeerName, String>) -> BTreeMap<PeerName, String> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for name in names.values() {
        *counts.entry(name.clone()).or_default() += 1;
    }
    let label = |peer, name| if counts.get(&name) == Some(&1) { name } else { format!("{peer}({name})") };
    names.into_iter().map(|(peer, name)| (peer, label(peer, name))).collect()
}

pub fn reachable_peers(status: &Status) -> BTreeSet<PeerName> {
    status.router.peers.iter().filter(|peer| peer.reachable).map(|peer| peer.name).collect()
}

/// Returns the member list, if the mesh is locked.
pub fn locked_membership(status: &Status) -> Option<&MembershipStatus> {
    status.membership.as_deref().filter(|membership| membership.locked)
}

pub fn is_revoked(status: &Status, peer: PeerName) -> bool {
    status.membership.iter().flat_map(|membership| &membership.revoked).any(|revoked| revoked.name == peer)
}

/// Returns the peers of the member list with their host names: the present one if it is known, or else that of the admission.
pub fn member_names(status: &Status) -> BTreeMap<PeerName, String> {
    let known = known_peers(status);
    let mut names = BTreeMap::new();
    for member in status.membership.iter().flat_map(|membership| &membership.members) {
        let present = known.get(&member.name).and_then(|nicknames| nicknames.first().copied());
        names.insert(member.name, present.unwrap_or(&member.nickname).to_string());
    }
    names
}

/// Returns the present host name of the admin node. After a restore, the member list still has that of the lost machine.
pub fn admin_name(status: &Status) -> Option<String> {
    let admin = status.membership.as_ref()?.admin?;
    Some(member_names(status).remove(&admin).unwrap_or_else(|| admin.to_string()))
}
