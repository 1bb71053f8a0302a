//! The graph of links, and the next hop to each reachable peer.
//!
//! A link counts only if *both* ends report it. A dead peer still lists its last links, but its former
//! neighbours do not. For its own links, a peer does not wait for the other end's advertisement.
//!
//! A new advertisement changes only the links of its peer. The routes are computed by a breadth-first search.
//! Peers with the same graph compute the same distances, so each hop brings a message one step nearer. While
//! their graphs differ, a message may run in a loop until its hop limit is reached
//! ([`IpamUnicast`](weave_proto::peer::IpamUnicast)). Senders repeat lost messages.

use std::collections::{BTreeMap, VecDeque};
use std::iter::Peekable;

use weave_proto::PeerName;
use weave_proto::hash::fnv1a;

/// The maximum number of relays per peer: one in use and one in reserve.
pub(crate) const MAX_RELAYS: usize = 2;

/// The links that both ends report, and the routes of one peer.
#[derive(Debug, Clone, Default)]
pub(crate) struct Graph {
    /// The position in `nodes` of each peer that has links.
    positions: BTreeMap<PeerName, usize>,
    /// Never shrinks, so every position stays a valid index.
    nodes: Vec<Node>,
    /// The positions that no peer has.
    vacant: Vec<usize>,
}

#[derive(Debug, Clone)]
struct Node {
    name: PeerName,
    /// The positions of its neighbours, sorted by their names.
    links: Vec<usize>,
    /// The route to it. `None` if it is unreachable, or is this peer.
    hop: Option<NextHop>,
}

/// The peers whose routes have changed.
#[derive(Debug, Default)]
pub(crate) struct RouteChanges {
    /// The peers that have become reachable or unreachable.
    pub(crate) reachability: Vec<PeerName>,
    /// The peers that have another next hop.
    pub(crate) rerouted: Vec<PeerName>,
}

impl Graph {
    fn node(&self, peer: PeerName) -> Option<&Node> {
        self.nodes.get(*self.positions.get(&peer)?)
    }

    fn links_of(&self, peer: PeerName) -> &[usize] {
        self.node(peer).map_or(&[], |node| &node.links)
    }

    /// Returns the index of `peer` in a node's `links`, or the index at which it belongs.
    fn search(&self, links: &[usize], peer: PeerName) -> Result<usize, usize> {
        links.binary_search_by_key(&peer, |&at| self.nodes[at].name)
    }

    /// Returns the peers with a link to `peer`, sorted.
    pub(crate) fn neighbours(&self, peer: PeerName) -> impl Iterator<Item = PeerName> {
        self.links_of(peer).iter().map(|&at| self.nodes[at].name)
    }

    pub(crate) fn has_link(&self, one: PeerName, other: PeerName) -> bool {
        self.search(self.links_of(one), other).is_ok()
    }

    /// Returns the number of links of a peer.
    pub(crate) fn degree(&self, peer: PeerName) -> usize {
        self.links_of(peer).len()
    }

    /// Returns up to [`MAX_RELAYS`] peers that have links with `me` and with `peer`, preferred ones first.
    /// Equal ones are ordered by a hash of all three names, so that different pairs of peers use different
    /// relays.
    pub(crate) fn relays(
        &self,
        me: PeerName,
        peer: PeerName,
        is_preferred: impl Fn(PeerName) -> bool,
    ) -> Vec<PeerName> {
        let mut mine = SortedNames::new(self.neighbours(me));
        let mut relays: Vec<PeerName> =
            self.neighbours(peer).filter(|&relay| mine.advance_to(relay)).collect();
        relays.sort_by_cached_key(|&relay| {
            let hash = fnv1a([me, relay, peer].into_iter().flat_map(|name| name.mac()));
            (!is_preferred(relay), hash, relay)
        });
        relays.truncate(MAX_RELAYS);
        relays
    }

    /// Updates the links of `peer` from `reported`, the sorted neighbours that it lists. Removes the links
    /// that are not listed. Adds a listed link only if the other end `confirms` it. Returns the other ends of
    /// the links that were added or removed.
    pub(crate) fn set_links(
        &mut self,
        peer: PeerName,
        reported: &[PeerName],
        confirms: impl Fn(&PeerName) -> bool,
    ) -> Vec<PeerName> {
        let added: Vec<PeerName> =
            difference(reported.iter().copied(), self.neighbours(peer)).filter(confirms).collect();
        let removed: Vec<PeerName> = difference(self.neighbours(peer), reported.iter().copied()).collect();
        for &other in &added {
            self.add_link(peer, other);
        }
        for &other in &removed {
            self.remove_link(peer, other);
        }
        [added, removed].concat()
    }

    /// Returns the position of a peer. Adds the peer if it has none.
    fn position_or_insert(&mut self, name: PeerName) -> usize {
        if let Some(&at) = self.positions.get(&name) {
            return at;
        }

        let at = if let Some(vacant) = self.vacant.pop() {
            // A vacant node has neither links nor a route, so only its name is stale.
            self.nodes[vacant].name = name;
            vacant
        } else {
            self.nodes.push(Node { name, links: Vec::new(), hop: None });
            self.nodes.len() - 1
        };
        self.positions.insert(name, at);
        at
    }

    fn add_link(&mut self, one: PeerName, other: PeerName) {
        let one = self.position_or_insert(one);
        let other = self.position_or_insert(other);
        for (from, to) in [(one, other), (other, one)] {
            if let Err(index) = self.search(&self.nodes[from].links, self.nodes[to].name) {
                self.nodes[from].links.insert(index, to);
            }
        }
    }

    fn remove_link(&mut self, one: PeerName, other: PeerName) {
        for (from, to) in [(one, other), (other, one)] {
            if let Some(&at) = self.positions.get(&from)
                && let Ok(index) = self.search(&self.nodes[at].links, to)
            {
                self.nodes[at].links.remove(index);
            }
        }
    }

    /// Returns the route from `me` to each node, by its position.
    fn breadth_first(&self, me: PeerName) -> Vec<Option<NextHop>> {
        let mut hops: Vec<Option<NextHop>> = vec![None; self.nodes.len()];
        let Some(&own) = self.positions.get(&me) else { return hops };

        let mut queue = VecDeque::from([own]);
        while let Some(at) = queue.pop_front() {
            for &next in &self.nodes[at].links {
                if next == own || hops[next].is_some() {
                    continue;
                }
                let hop = match hops[at] {
                    Some(NextHop { via, distance }) => NextHop { via, distance: distance + 1 },
                    // Of the queued nodes, only `me` has no route.
                    None => NextHop { via: self.nodes[next].name, distance: 1 },
                };
                hops[next] = Some(hop);
                queue.push_back(next);
            }
        }
        hops
    }

    /// Computes the routes of `me`, and forgets the peers without links.
    pub(crate) fn update_routes(&mut self, me: PeerName) -> RouteChanges {
        let hops = self.breadth_first(me);
        let mut changes = RouteChanges::default();
        for (at, (node, hop)) in self.nodes.iter_mut().zip(hops).enumerate() {
            match (node.hop, hop) {
                (Some(old), Some(new)) if old.via != new.via => changes.rerouted.push(node.name),
                (Some(_), None) | (None, Some(_)) => changes.reachability.push(node.name),
                (Some(_), Some(_)) | (None, None) => {}
            }
            node.hop = hop;

            // A vacant node has no links either. It keeps its old name, which may have another position now.
            if node.links.is_empty() && self.positions.get(&node.name) == Some(&at) {
                self.positions.remove(&node.name);
                self.vacant.push(at);
                node.links.shrink_to_fit();
            }
        }
        changes
    }

    pub(crate) fn next_hop(&self, peer: PeerName) -> Option<NextHop> {
        self.node(peer)?.hop
    }

    pub(crate) fn is_reachable(&self, peer: PeerName) -> bool {
        self.next_hop(peer).is_some()
    }

    /// Returns all reachable peers, sorted by name.
    pub(crate) fn reachable_peers(&self) -> impl Iterator<Item = PeerName> {
        self.positions.iter().filter(|(_, at)| self.nodes[**at].hop.is_some()).map(|(&name, _)| name)
    }
}

/// Returns the `names` that are not among the `others`. Both are sorted.
fn difference(
    names: impl Iterator<Item = PeerName>,
    others: impl Iterator<Item = PeerName>,
) -> impl Iterator<Item = PeerName> {
    let mut others = SortedNames::new(others);
    names.filter(move |&name| !others.advance_to(name))
}

/// Searches a sorted list for names in ascending order. All searches together take one pass.
pub(crate) struct SortedNames<I: Iterator>(Peekable<I>);

impl<I: Iterator<Item = PeerName>> SortedNames<I> {
    pub(crate) fn new(names: I) -> Self {
        Self(names.peekable())
    }

    /// Consumes the list up to and including `name`, and returns whether it was there. The next call must ask
    /// for a larger name.
    pub(crate) fn advance_to(&mut self, name: PeerName) -> bool {
        while self.0.next_if(|&next| next < name).is_some() {}
        self.0.next_if_eq(&name).is_some()
    }
}

/// The first hop of a shortest route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NextHop {
    pub(crate) via: PeerName,
    /// The number of links to the destination.
    pub(crate) distance: usize,
}

#[cfg(test)]
mod tests;
