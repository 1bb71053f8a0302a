//! Shortens the status of a mesh with more than 200 nodes.
//!
//! Metrics, `weave report --bundle` (the *bundle*) and answers to other agents then describe only a selection
//! of the peers. The web page gets all peers, but with fewer details.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weave_proto::PeerName;
use weave_proto::local::status::{MethodStatus, PeerStatus, Status};

use crate::absence::excused;

/// The most nodes for which metrics, `weave check` and the bundle cover all pairs. 200 nodes have 39,800
/// paths.
pub const MAX_ALL_PAIRS: usize = 200;

/// The most peers in each list of a [`PeerSelection`].
pub const MAX_SELECTED: usize = 32;

/// The peers that matter most to this node. Each list has its own limit, so one kind of fault does not hide
/// another.
#[derive(Debug)]
pub struct PeerSelection {
    /// The first unreachable peers by name, so that all nodes select the same ones.
    pub unreachable: Vec<PeerName>,
    /// Reachable peers without a path, and then those with a slow or lossy one.
    pub impaired: Vec<PeerName>,
    /// Other peers with a link or traffic: the linked ones, and then those that have sent the most bytes.
    pub active: Vec<PeerName>,
}

impl PeerSelection {
    /// Selects peers. Returns `None` if the mesh has at most [`MAX_ALL_PAIRS`] nodes.
    pub fn new(status: &Status) -> Option<Self> {
        if !has_many_nodes(status) {
            return None;
        }

        let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
        let owners: BTreeSet<_> = shares.map(|share| share.peer).collect();
        let (impaired, healthy): (Vec<_>, Vec<_>) =
            other_peers(status).filter(|peer| peer.reachable).partition(|peer| is_impaired(peer, &owners));

        Some(Self {
            unreachable: first_unreachable(status),
            impaired: most_impaired(impaired),
            active: most_active(status, &healthy),
        })
    }

    pub fn into_set(self) -> BTreeSet<PeerName> {
        self.unreachable.into_iter().chain(self.impaired).chain(self.active).collect()
    }
}

fn has_many_nodes(status: &Status) -> bool {
    let owners = status.ipam.as_ref().map_or(0, |ipam| ipam.shares.len());
    status.router.peers.len().max(owners) > MAX_ALL_PAIRS
}

fn other_peers(status: &Status) -> impl Iterator<Item = &PeerStatus> {
    status.router.peers.iter().filter(|peer| peer.name != status.name)
}

fn has_path(peer: &PeerStatus) -> bool {
    peer.method.as_ref().is_some_and(MethodStatus::has_path)
}

/// Returns whether a peer's path is slow, or missing although the peer is one of the `owners` of addresses.
fn is_impaired(peer: &PeerStatus, owners: &BTreeSet<PeerName>) -> bool {
    let is_cut_off = !has_path(peer) && owners.contains(&peer.name);
    is_cut_off || peer.method.as_ref().is_some_and(is_slow)
}

fn is_slow(method: &MethodStatus) -> bool {
    method.via.is_some() || !method.blocked.is_empty() || method.sustained_loss().is_some()
}

/// Returns [`PeerSelection::unreachable`]. Peers that may be absent are left out.
fn first_unreachable(status: &Status) -> Vec<PeerName> {
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    let mut peers: BTreeSet<_> = shares.filter(|share| !share.reachable).map(|share| share.peer).collect();
    peers.extend(other_peers(status).filter(|peer| !peer.reachable).map(|peer| peer.name));

    let excused = excused(status);
    peers.into_iter().filter(|peer| !excused.contains_key(peer)).take(MAX_SELECTED).collect()
}

/// Returns [`PeerSelection::impaired`].
fn most_impaired(mut peers: Vec<&PeerStatus>) -> Vec<PeerName> {
    // `false` sorts before `true`.
    peers.sort_unstable_by_key(|peer| (has_path(peer), peer.name));
    peers.iter().take(MAX_SELECTED).map(|peer| peer.name).collect()
}

/// Returns [`PeerSelection::active`].
fn most_active(status: &Status, peers: &[&PeerStatus]) -> Vec<PeerName> {
    let connections = status.router.connections.iter();
    let linked: BTreeSet<_> = connections.filter_map(|connection| connection.peer).collect();

    let mut ranked = Vec::new();
    for peer in peers {
        let is_linked = linked.contains(&peer.name);
        let activity = activity(status, peer.name);
        if is_linked || activity > 0 {
            ranked.push((Reverse((is_linked, activity)), peer.name));
        }
    }
    ranked.sort_unstable();
    ranked.into_iter().take(MAX_SELECTED).map(|(_, peer)| peer).collect()
}

/// Returns a score for a peer's traffic by VXLAN and by tunnels: the received bytes, plus the dropped packets.
/// So a peer counts as active even if all of its packets are dropped.
fn activity(status: &Status, peer: PeerName) -> u64 {
    let by_tunnel = status.tunnels.as_ref().and_then(|tunnels| tunnels.peers.get(&peer));
    let transports = status.node.vxlan_peers.get(&peer).into_iter().chain(by_tunnel);
    let counts = transports.flat_map(|traffic| traffic.drops.values().chain([&traffic.received_bytes]));
    counts.copied().fold(0, u64::saturating_add)
}

/// Returns the status for another agent. It omits the links of other peers, because each peer reports its
/// own.
///
/// Above `MAX_ALL_PAIRS` nodes, it keeps only this peer, the selected peers, and the peer with the overlay
/// address `traced`. It then also omits the targets that have no problem.
pub fn excerpt(status: &Status, traced: Option<IpAddr>) -> Status {
    let mut excerpt = status.clone();
    // The asking agent has the member list itself.
    excerpt.membership = None;
    for peer in excerpt.router.peers.iter_mut().filter(|peer| peer.name != status.name) {
        peer.links = Arc::default();
    }

    let Some(mut selected) = PeerSelection::new(status).map(PeerSelection::into_set) else { return excerpt };
    let is_traced = |peer: &&PeerStatus| traced.is_some() && peer.overlay == traced;
    selected.extend(status.router.peers.iter().find(is_traced).map(|peer| peer.name));
    selected.insert(status.name);
    shorten(&mut excerpt, &selected);
    excerpt
}

/// Keeps the entries, traffic and addresses of only the `listed` peers, and only the targets with a problem.
/// All connections stay.
fn shorten(excerpt: &mut Status, listed: &BTreeSet<PeerName>) {
    let is_listed = |peer: &PeerName| listed.contains(peer);
    let all_peers = excerpt.router.peers.len();
    excerpt.router.peers.retain(|peer| is_listed(&peer.name));
    excerpt.router.absent_peers.retain(|peer| is_listed(&peer.name));
    excerpt.omitted_peers = Some(all_peers - excerpt.router.peers.len());
    excerpt.router.targets.retain(|target| target.problem.is_some());
    excerpt.node.vxlan_peers.retain(|peer, _| is_listed(peer));
    if let Some(tunnels) = &mut excerpt.tunnels {
        tunnels.peers.retain(|peer, _| is_listed(peer));
    }
    if let Some(ipam) = &mut excerpt.ipam {
        ipam.shares.retain(|share| is_listed(&share.peer));
        ipam.entries.retain(|entry| is_listed(&entry.owner));
    }
}

/// Returns the status for the web page. `open` is the peer whose details the page shows.
///
/// Above `MAX_ALL_PAIRS` nodes, all peers stay listed, but only this peer and `open` keep their links, VXLAN
/// counters, and the reasons for their transports. The targets and the entries of the ring are left out.
pub fn overview(status: &Status, open: Option<PeerName>) -> Status {
    let mut overview = status.clone();
    if !has_many_nodes(status) {
        return overview;
    }

    let is_detailed = |peer: PeerName| peer == status.name || Some(peer) == open;
    for peer in overview.router.peers.iter_mut().filter(|peer| !is_detailed(peer.name)) {
        peer.links = Arc::default();
        if let Some(method) = &mut peer.method {
            method.reason = String::new();
            method.rejected = Vec::new();
        }
    }
    overview.router.targets.clear();
    overview.node.vxlan_peers.retain(|&peer, _| is_detailed(peer));
    if let Some(ipam) = &mut overview.ipam {
        ipam.entries.clear();
    }
    overview
}

#[cfg(test)]
mod tests;
