//! Keeps the list of reachable peers that the allocator gets.

use std::collections::{BTreeMap, BTreeSet};

use weave_ipam::ReachablePeer;
use weave_proto::PeerName;

/// Events only mark a peer as outdated. It is updated once for many events, because the allocator then looks
/// at all peers.
pub(super) struct ReachablePeers {
    peers: BTreeMap<PeerName, ReachablePeer>,
    outdated: BTreeSet<PeerName>,
}

impl ReachablePeers {
    /// Begins without reachable peers. The `known` ones are outdated.
    pub(super) const fn new(known: BTreeSet<PeerName>) -> Self {
        Self { peers: BTreeMap::new(), outdated: known }
    }

    pub(super) const fn all(&self) -> &BTreeMap<PeerName, ReachablePeer> {
        &self.peers
    }

    pub(super) fn invalidate(&mut self, peers: impl IntoIterator<Item = PeerName>) {
        self.outdated.extend(peers);
    }

    pub(super) fn is_up_to_date(&self) -> bool {
        self.outdated.is_empty()
    }

    /// Returns the peers for which to call [`Self::update`].
    pub(super) fn take_outdated(&mut self) -> BTreeSet<PeerName> {
        std::mem::take(&mut self.outdated)
    }

    /// Updates a peer, which is `None` if it is unreachable. Returns whether it has changed.
    pub(super) fn update(&mut self, name: PeerName, peer: Option<ReachablePeer>) -> bool {
        let old = match peer {
            Some(peer) => self.peers.insert(name, peer),
            None => self.peers.remove(&name),
        };
        old != peer
    }
}
