//! The links of all peers, for `weave status`.
//!
//! A member may invent a thousand peers with a thousand links each. To list them all at once would delay
//! requests for addresses. So each update reads a portion, and takes the other lists from earlier updates.

use std::collections::BTreeMap;
use std::sync::Arc;

use weave_proto::PeerName;
use weave_proto::local::status::{PeerLinkStatus, PeerStatus};

/// The number of links after which an update stops. It takes about 2 ms. In a mesh of 250 peers with 200
/// links each, the default limit, one update reads all.
const LINKS_PER_UPDATE: usize = 50_000;

/// The lists of links as they were last read.
#[derive(Debug, Default)]
pub struct LinkLists {
    lists: BTreeMap<PeerName, Arc<[PeerLinkStatus]>>,
    /// The position of the peer whose list is read next.
    next: usize,
    /// How many lists may be outdated, starting at `next`.
    outdated: usize,
    /// Whether all lists may be outdated. Only the next update knows their number.
    has_changed: bool,
}

impl LinkLists {
    /// Notes that the links of any peer may have changed.
    pub const fn mark_changed(&mut self) {
        self.has_changed = true;
    }

    /// Returns whether the last update has left outdated lists.
    pub const fn is_outdated(&self) -> bool {
        self.has_changed || self.outdated > 0
    }

    /// Sets the links of `peers`, which are all peers in any fixed order. `links_of` returns the present
    /// links of a peer.
    pub fn update(&mut self, peers: &mut [PeerStatus], links_of: impl Fn(PeerName) -> Vec<PeerLinkStatus>) {
        if std::mem::take(&mut self.has_changed) || self.outdated > peers.len() {
            self.outdated = peers.len();
        }

        let mut read = 0;
        while self.outdated > 0 && read < LINKS_PER_UPDATE {
            self.next %= peers.len();
            let name = peers[self.next].name;
            let links = links_of(name);
            read += links.len();
            self.lists.insert(name, links.into());
            self.next += 1;
            self.outdated -= 1;
        }

        // Only the lists of present peers are put back, so those of departed peers are dropped.
        let mut known = std::mem::take(&mut self.lists);
        for peer in peers {
            if let Some(links) = known.remove(&peer.name) {
                peer.links = Arc::clone(&links);
                self.lists.insert(peer.name, links);
            }
        }
    }
}

#[cfg(test)]
mod tests;
