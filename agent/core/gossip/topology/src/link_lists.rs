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

/// The most portions that [`LinkLists::catch_up`] reads.
const PORTIONS_PER_CATCH_UP: usize = 2;

/// The lists of links as they were last read.
#[derive(Debug, Default)]
pub struct LinkLists {
    lists: BTreeMap<PeerName, Arc<[PeerLinkStatus]>>,
    /// The position of the peer whose list is read next.
    next: usize,
    outdated: Outdated,
}

/// The lists that must be read again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Outdated {
    #[default]
    Nothing,
    /// This many, starting at [`LinkLists::next`].
    Remaining(usize),
    All,
}

impl LinkLists {
    /// Notes that the links of any peer may have changed.
    pub const fn mark_changed(&mut self) {
        self.outdated = Outdated::All;
    }

    /// Returns whether another [`Self::update`] is needed to bring all lists up to date.
    pub const fn is_outdated(&self) -> bool {
        !matches!(self.outdated, Outdated::Nothing)
    }

    /// Reads the next portion of the outdated lists with `links_of`. Then gives each of the `peers` its list
    /// as it was last read, if any. `peers` must be all peers, in the same order at each call.
    pub fn update(&mut self, peers: &mut [PeerStatus], links_of: impl Fn(PeerName) -> Vec<PeerLinkStatus>) {
        self.read_portion(peers, links_of);
        self.fill_in(peers);
    }

    /// Like [`Self::update`], with a larger budget, for a status that no further update follows. Lists beyond
    /// that budget stay outdated.
    pub fn catch_up(&mut self, peers: &mut [PeerStatus], links_of: impl Fn(PeerName) -> Vec<PeerLinkStatus>) {
        for _ in 0..PORTIONS_PER_CATCH_UP {
            self.read_portion(peers, &links_of);
        }
        self.fill_in(peers);
    }

    fn read_portion(&mut self, peers: &[PeerStatus], links_of: impl Fn(PeerName) -> Vec<PeerLinkStatus>) {
        let mut remaining = match self.outdated {
            Outdated::Nothing => return,
            Outdated::Remaining(count) => count.min(peers.len()),
            Outdated::All => peers.len(),
        };

        let mut links_read = 0;
        for (position, peer) in peers.iter().enumerate().cycle().skip(self.next) {
            if remaining == 0 || links_read >= LINKS_PER_UPDATE {
                break;
            }
            let links = links_of(peer.name);
            links_read += links.len();
            self.lists.insert(peer.name, links.into());
            self.next = position + 1;
            remaining -= 1;
        }
        self.outdated = if remaining == 0 { Outdated::Nothing } else { Outdated::Remaining(remaining) };
    }

    /// Gives the `peers` their lists, and drops the lists of all other peers, which have departed.
    fn fill_in(&mut self, peers: &mut [PeerStatus]) {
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
