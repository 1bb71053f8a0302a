//! Keeps the last known addresses of other peers, and decides when to store them and for how long to dial
//! them. The data plane needs these addresses even when the peers' advertisements are gone.
//!
//! An unreachable peer is *searched for*: it is dialled at its last known address. After `SEARCH_TIMEOUT`, it
//! is *given up*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::Advertisement;

use crate::SavedPeer;

/// How long a lost peer is dialled at its last known address.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_secs(3600);

/// The minimum interval between two writes of the known peers, because a mesh that starts changes them often.
/// A change of a peer's *path*, the pair of its overlay and underlay addresses, does not wait for it. If a
/// crash lost a path in use, the next start would interrupt the traffic to that peer's pods.
const PERSIST_INTERVAL: Duration = Duration::from_secs(1);

/// Whether to dial a peer at its last known address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SearchState {
    /// It is reachable, so there is no need.
    Reachable,
    Until(Instant),
    GivenUp,
}

#[derive(Debug)]
struct Entry {
    peer: SavedPeer,
    search: SearchState,
}

#[derive(Debug, Default)]
pub(crate) struct SavedPeers {
    peers: BTreeMap<PeerName, Entry>,
    /// Peers that have changed since the last [`Self::take_unsaved`].
    unsaved: BTreeSet<PeerName>,
    /// A new path is among the changes, so they must be written at once.
    path_unsaved: bool,
    last_write: Option<Instant>,
    /// The new source addresses of the encrypted packets of peers that have moved. An attacker on the path
    /// can rewrite a source address, so these are dialled but never stored.
    tunnel_addresses: BTreeMap<PeerName, IpAddr>,
}

impl SavedPeers {
    pub(crate) fn new(peers: Vec<SavedPeer>, now: Instant) -> Self {
        let search = SearchState::Until(now + SEARCH_TIMEOUT);
        let peers = peers.into_iter().map(|peer| (peer.name, Entry { peer, search })).collect();
        Self { peers, ..Self::default() }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &SavedPeer> {
        self.peers.values().map(|entry| &entry.peer)
    }

    pub(crate) fn get(&self, name: PeerName) -> Option<&SavedPeer> {
        self.peers.get(&name).map(|entry| &entry.peer)
    }

    /// Returns the peers that are reachable or still searched for.
    pub(crate) fn expected(&self) -> impl Iterator<Item = &SavedPeer> {
        self.peers.values().filter(|entry| entry.search != SearchState::GivenUp).map(|entry| &entry.peer)
    }

    /// Returns the unreachable peers that are still searched for.
    pub(crate) fn lost(&self) -> impl Iterator<Item = &SavedPeer> {
        let lost = self.peers.values().filter(|entry| matches!(entry.search, SearchState::Until(_)));
        lost.map(|entry| &entry.peer)
    }

    /// Returns the addresses at which to search for a lost peer.
    pub(crate) fn search_addresses(&self, peer: &SavedPeer) -> Vec<SocketAddr> {
        let Some(last) = peer.underlay else { return Vec::new() };
        match self.tunnel_addresses.get(&peer.name) {
            Some(&address) if address != last.ip() => vec![last, SocketAddr::new(address, last.port())],
            Some(_) | None => vec![last],
        }
    }

    /// Notes the address from which a known peer's encrypted packets come now.
    pub(crate) fn set_tunnel_address(&mut self, name: PeerName, address: IpAddr) {
        if self.peers.contains_key(&name) {
            self.tunnel_addresses.insert(name, address);
        }
    }

    /// Adds or updates a peer from its advertisement. A new one is searched for until [`Self::end_search`].
    pub(crate) fn update(&mut self, advertisement: &Advertisement, now: Instant) {
        let old = self.peers.get(&advertisement.name);
        let peer = SavedPeer {
            name: advertisement.name,
            key: advertisement.key,
            nickname: advertisement.nickname.clone(),
            features: advertisement.features,
            // An agent that has just started may not know its address yet. Its pods are still behind the old
            // one.
            overlay: advertisement.overlay.or_else(|| old.and_then(|old| old.peer.overlay)),
            underlay: old.and_then(|old| old.peer.underlay),
        };
        if old.is_some_and(|old| old.peer == peer) {
            return;
        }

        let has_new_overlay = old.is_none_or(|old| old.peer.overlay != peer.overlay);
        if has_new_overlay && has_path(&peer) {
            self.path_unsaved = true;
        }

        let search = old.map_or(SearchState::Until(now + SEARCH_TIMEOUT), |old| old.search);
        self.unsaved.insert(peer.name);
        self.peers.insert(peer.name, Entry { peer, search });
    }

    /// Sets the underlay address of a known peer.
    pub(crate) fn set_address(&mut self, name: PeerName, underlay: SocketAddr) {
        let Some(Entry { peer, .. }) = self.peers.get_mut(&name) else { return };
        if peer.underlay != Some(underlay) {
            peer.underlay = Some(underlay);
            self.tunnel_addresses.remove(&name);
            if has_path(peer) {
                self.path_unsaved = true;
            }
            self.unsaved.insert(name);
        }
    }

    /// Sets a peer's underlay address to the first at which others have `seen` it. Keeps the present one if
    /// it is among those.
    pub(crate) fn choose_address(&mut self, name: PeerName, seen: &[SocketAddr]) {
        let present = self.get(name).and_then(|peer| peer.underlay);
        let is_confirmed = present.is_some_and(|present| seen.contains(&present));
        if !is_confirmed && let Some(&best) = seen.first() {
            self.set_address(name, best);
        }
    }

    /// Ends the search for a peer, because it is reachable.
    pub(crate) fn end_search(&mut self, name: PeerName) {
        if let Some(entry) = self.peers.get_mut(&name) {
            entry.search = SearchState::Reachable;
        }
    }

    /// Starts the search for a peer that has become unreachable.
    pub(crate) fn start_search(&mut self, name: PeerName, now: Instant) {
        if let Some(entry) = self.peers.get_mut(&name) {
            entry.search = SearchState::Until(now + SEARCH_TIMEOUT);
        }
    }

    /// Ends searches that have timed out, and returns their peers.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<PeerName> {
        let mut given_up = Vec::new();
        for (&name, entry) in &mut self.peers {
            if matches!(entry.search, SearchState::Until(end) if end <= now) {
                entry.search = SearchState::GivenUp;
                given_up.push(name);
            }
        }
        given_up
    }

    /// Returns when to call [`Self::expire`].
    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        let ends = self.peers.values().filter_map(|entry| match entry.search {
            SearchState::Until(end) => Some(end),
            SearchState::Reachable | SearchState::GivenUp => None,
        });
        ends.min()
    }

    pub(crate) fn forget(&mut self, name: PeerName) {
        self.peers.remove(&name);
        self.unsaved.remove(&name);
        self.tunnel_addresses.remove(&name);
    }

    /// Returns when [`PERSIST_INTERVAL`] stops holding back the unsaved changes. `None` if there are none, or
    /// if nothing was written yet.
    pub(crate) fn next_write(&self) -> Option<Instant> {
        if !self.has_unsaved() {
            return None;
        }
        Some(self.last_write? + PERSIST_INTERVAL)
    }

    /// Returns the changed peers if it is time to store them. Call it after each change, because the first
    /// write and a new path are due at once. Call it again at [`Self::next_write`].
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<Vec<SavedPeer>> {
        let is_due = self.has_unsaved() && self.next_write().is_none_or(|at| at <= now);
        if !is_due && !self.path_unsaved {
            return None;
        }
        self.last_write = Some(now);
        Some(self.take_unsaved())
    }

    fn has_unsaved(&self) -> bool {
        !self.unsaved.is_empty()
    }

    fn take_unsaved(&mut self) -> Vec<SavedPeer> {
        self.path_unsaved = false;
        let names = std::mem::take(&mut self.unsaved);
        names.iter().filter_map(|name| Some(self.peers.get(name)?.peer.clone())).collect()
    }
}

/// Returns whether both addresses are known that a route to the peer's pods needs.
const fn has_path(peer: &SavedPeer) -> bool {
    peer.overlay.is_some() && peer.underlay.is_some()
}

#[cfg(test)]
mod tests;
