//! The graph of links, and the next hop to each reachable peer.
//!
//! A link counts only if *both* ends report it. A dead peer still lists its last links, but its former neighbours do not. For
//! its own links, a peer does not wait for the other end's record.
//!
//! A member may invent a thousand peers with a thousand links each. So the graph is computed in steps, between which other work
//! is done ([`GraphBuilder`]). The routes are computed by a breadth-first search. Peers with the
//! same graph compute the same distances, so each hop brings a message one step nearer. While their graphs differ, a message
//! may run in a loop until its hop limit is reached ([`IpamUnicast`](weave_proto::peer::IpamUnicast)). Senders repeat lost
//! messages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::Peekable;

use weave_proto::PeerName;
use weave_proto::peer::PeerRecord;

/// The maximum number of relays per peer: one in use and one in reserve.
const MAX_RELAYS: usize = 2;

/// The parameters of the hash FNV-1a with 64 bits.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// The links that both ends report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Graph {
    /// All peers, sorted.
    names: Vec<PeerName>,
    /// The neighbours of each peer, as positions in `names`, sorted.
    links: Vec<Vec<usize>>,
}

impl Graph {
    fn links_of(&self, peer: PeerName) -> &[usize] {
        let links = self.names.binary_search(&peer).ok().and_then(|at| self.links.get(at));
        links.map_or(&[], Vec::as_slice)
    }

    /// Returns the peers with a link to `peer`, sorted.
    pub(crate) fn neighbours(&self, peer: PeerName) -> impl Iterator<Item = PeerName> {
        self.links_of(peer).iter().filter_map(|&at| self.names.get(at).copied())
    }

    pub(crate) fn has_link(&self, one: PeerName, other: PeerName) -> bool {
        self.names.binary_search(&other).is_ok_and(|at| self.links_of(one).binary_search(&at).is_ok())
    }

    /// Returns the number of links of a peer.
    pub(crate) fn degree(&self, peer: PeerName) -> usize {
        self.links_of(peer).len()
    }

    /// Returns for each peer up to [`MAX_RELAYS`] of the `neighbours` of `me` that have a link with it, the best first. The
    /// choice depends on both peers, so that the load is spread.
    pub(crate) fn relays(
        &self,
        me: PeerName,
        neighbours: impl Iterator<Item = PeerName>,
    ) -> BTreeMap<PeerName, Vec<PeerName>> {
        let mut best = vec![[None; MAX_RELAYS]; self.names.len()];
        for relay in neighbours {
            let prefix = hash_name(hash_name(FNV_OFFSET_BASIS, me), relay);
            for &at in self.links_of(relay) {
                let Some((&peer, best)) = self.names.get(at).zip(best.get_mut(at)) else { continue };
                // `None` is less than all others, so the largest rank is the best.
                let mut rank = Some(Reverse((hash_name(prefix, peer), relay)));
                for place in best {
                    if rank > *place {
                        std::mem::swap(place, &mut rank);
                    }
                }
            }
        }
        let relays = best.iter().map(|best| best.iter().flatten().map(|rank| rank.0.1).collect::<Vec<_>>());
        self.names.iter().copied().zip(relays).filter(|(_, relays)| !relays.is_empty()).collect()
    }
}

/// Continues an FNV-1a hash with a name.
fn hash_name(hash: u64, name: PeerName) -> u64 {
    name.mac().iter().fold(hash, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME))
}

/// Computes a [`Graph`] from the records in several steps.
#[derive(Debug)]
pub(crate) struct GraphBuilder {
    me: PeerName,
    /// The peers with which this one has links.
    neighbours: BTreeSet<PeerName>,
    names: Vec<PeerName>,
    /// The links that each peer reports, as positions in `names`, sorted.
    reported: Vec<Vec<usize>>,
    /// One bit per pair of peers, set if the first reports a link to the second. Searching the other end's links would take several
    /// times as long.
    pairs: Vec<u64>,
    /// Number of peers whose unconfirmed links were removed.
    confirmed: usize,
}

impl GraphBuilder {
    /// Begins the graph of `me`, which has links with `neighbours`. `others` are the peers with records.
    pub(crate) fn new(
        me: PeerName,
        neighbours: BTreeSet<PeerName>,
        others: impl Iterator<Item = PeerName>,
    ) -> Self {
        let names: BTreeSet<PeerName> = others.chain(neighbours.iter().copied()).chain([me]).collect();
        let names: Vec<PeerName> = names.into_iter().collect();
        let pairs = vec![0; names.len().div_ceil(64) * names.len()];
        Self { me, neighbours, reported: Vec::with_capacity(names.len()), names, pairs, confirmed: 0 }
    }

    /// Reads about `count` links. `record` returns the record of another peer. Returns the graph once it is complete.
    pub(crate) fn advance<'a>(
        &mut self,
        record: impl Fn(PeerName) -> Option<&'a PeerRecord>,
        mut count: usize,
    ) -> Option<Graph> {
        let row = self.names.len().div_ceil(64);
        while let Some(&name) = self.names.get(self.reported.len()) {
            if count == 0 {
                return None;
            }
            let from = self.reported.len();
            let links = self.links_of(name, &record);
            for to in &links {
                self.pairs.get_mut(from * row + to / 64).into_iter().for_each(|bits| *bits |= 1 << (to % 64));
            }
            // Links to unknown peers take time, too.
            count = count.saturating_sub(1 + record(name).map_or(0, |record| record.links.len()));
            self.reported.push(links);
        }
        while let Some(links) = self.reported.get_mut(self.confirmed) {
            if count == 0 {
                return None;
            }
            let (to, pairs) = (self.confirmed, &self.pairs);
            count = count.saturating_sub(links.len() + 1);
            links.retain(|from| {
                pairs.get(from * row + to / 64).is_some_and(|bits| bits >> (to % 64) & 1 == 1)
            });
            self.confirmed += 1;
        }
        Some(Graph { names: std::mem::take(&mut self.names), links: std::mem::take(&mut self.reported) })
    }

    /// Returns the links that a peer reports. Whether it has a link with this peer is known without its record.
    fn links_of<'a>(
        &self,
        name: PeerName,
        record: impl Fn(PeerName) -> Option<&'a PeerRecord>,
    ) -> Vec<usize> {
        if name == self.me {
            return positions(self.neighbours.iter().copied(), &self.names);
        }
        let others = record(name).map_or(&[][..], |record| &record.links).iter().map(|link| link.peer);
        let mut links = positions(others.filter(|&peer| peer != self.me), &self.names);
        if self.neighbours.contains(&name)
            && let Ok(me) = self.names.binary_search(&self.me)
        {
            links.insert(links.partition_point(|&other| other < me), me);
        }
        links
    }
}

/// Returns the positions of `peers` in `names`. Both are sorted. Peers that are not in `names` are left out.
fn positions(peers: impl Iterator<Item = PeerName>, names: &[PeerName]) -> Vec<usize> {
    let (mut at, mut positions) = (0, Vec::with_capacity(peers.size_hint().1.unwrap_or(0) + 1));
    for peer in peers {
        // In a full mesh this is the next name, and no search is needed.
        if names.get(at).is_some_and(|&name| name < peer) {
            at += names.get(at..).map_or(0, |rest| rest.partition_point(|&name| name < peer));
        }
        if names.get(at) == Some(&peer) {
            positions.push(at);
            at += 1;
        }
    }
    positions
}

/// Searches a sorted list for names in ascending order. All searches together take one pass.
pub(crate) struct SortedNames<I: Iterator>(Peekable<I>);

impl<I: Iterator<Item = PeerName>> SortedNames<I> {
    pub(crate) fn new(names: I) -> Self {
        Self(names.peekable())
    }

    /// Skips the smaller names. Returns whether the list contains `name`.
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

/// The next hop to each reachable peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Routes {
    hops: BTreeMap<PeerName, NextHop>,
}

impl Routes {
    /// Computes the routes of `me`.
    pub(crate) fn new(me: PeerName, graph: &Graph) -> Self {
        let mut hops: Vec<Option<NextHop>> = vec![None; graph.names.len()];
        let mut queue: VecDeque<(usize, Option<NextHop>)> =
            graph.names.binary_search(&me).into_iter().map(|own| (own, None)).collect();
        while let Some((at, hop)) = queue.pop_front() {
            for &next in graph.links.get(at).into_iter().flatten() {
                let (Some(&name), Some(known @ None)) = (graph.names.get(next), hops.get_mut(next)) else {
                    continue;
                };
                if name != me {
                    let (via, distance) = hop.map_or((name, 1), |hop| (hop.via, hop.distance + 1));
                    *known = Some(NextHop { via, distance });
                    queue.push_back((next, *known));
                }
            }
        }
        let hops = graph.names.iter().zip(hops).filter_map(|(&name, hop)| Some((name, hop?))).collect();
        Self { hops }
    }

    pub(crate) fn next_hop(&self, peer: PeerName) -> Option<NextHop> {
        self.hops.get(&peer).copied()
    }

    pub(crate) fn is_reachable(&self, peer: PeerName) -> bool {
        self.hops.contains_key(&peer)
    }

    /// Returns all reachable peers, sorted by name.
    pub(crate) fn reachable_peers(&self) -> impl Iterator<Item = PeerName> {
        self.hops.keys().copied()
    }
}

#[cfg(test)]
mod tests;
