//! The graph of the mesh, with the routes and addresses that follow from it, as of one moment.
//!
//! Every new record changes the graph a little. The snapshot is updated at once after a quiet time, and otherwise at most
//! every [`MIN_INTERVAL`]. Only links that both ends report count, because a peer may invent others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use crate::links::Links;
use crate::name_ring::NameRing;
use crate::peers::{Peers, link_to};
use crate::routes::{Graph, GraphBuilder, Routes};

/// The minimum interval between two updates in a small mesh.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum interval per link in a record. An update takes less than a tenth of this.
const INTERVAL_PER_LINK: Duration = Duration::from_micros(2);
/// The number of links that are read in one step, which takes about a millisecond. The graph of 200 peers that are all linked takes one
/// step.
const LINKS_PER_STEP: usize = 80_000;
/// The maximum number of addresses to try per peer. Nodes have few interfaces, but a broken NAT may report many addresses.
const MAX_ADDRESSES: usize = 3;
/// The maximum number of neighbours whose records are searched for a peer's addresses. Most of them report the same ones.
const MAX_WITNESSES: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct MeshSnapshot {
    pub(crate) graph: Graph,
    pub(crate) routes: Routes,
    /// All reachable peers and this one.
    pub(crate) ring: NameRing,
    /// The addresses at which others see the peers without a link with this one, the best first.
    pub(crate) addresses: BTreeMap<PeerName, Vec<SocketAddr>>,
    /// The earliest time of the next update. `None` before the first one.
    next: Option<Instant>,
    outdated: bool,
    /// Whether the graph or the addresses may have changed since the last update began.
    graph_outdated: bool,
    /// The next graph, and when it was begun.
    building: Option<(Instant, GraphBuilder)>,
}

/// The present state of the mesh. Links are always up to date, the snapshot may be older.
#[derive(Clone, Copy)]
pub(crate) struct MeshView<'a> {
    pub(crate) links: &'a Links,
    pub(crate) peers: &'a Peers,
    pub(crate) snapshot: &'a MeshSnapshot,
}

impl MeshSnapshot {
    pub(crate) const fn invalidate(&mut self) {
        self.note_record(true);
    }

    /// Makes an update due because of a new record. If no record has other links, the update keeps the graph.
    pub(crate) const fn note_record(&mut self, has_other_links: bool) {
        self.outdated = true;
        self.graph_outdated |= has_other_links;
    }

    /// Returns when the next step of an update is due. `None` if nothing has changed.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.building.as_ref().map(|(begun, _)| *begun).or_else(|| self.next.filter(|_| self.outdated))
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.building.is_some() || self.outdated && self.next.is_none_or(|next| next <= now)
    }

    /// Does the next step of an update. Returns whether the snapshot is up to date afterwards.
    pub(crate) fn advance(&mut self, me: PeerName, links: &Links, peers: &Peers, now: Instant) -> bool {
        if self.building.is_none() && !self.graph_outdated && self.graph.neighbours(me).eq(links.neighbours())
        {
            self.outdated = false;
            self.delay_next_update(peers, now);
            return true;
        }
        let (_, builder) = self.building.get_or_insert_with(|| {
            (self.outdated, self.graph_outdated) = (false, false);
            (now, GraphBuilder::new(me, links.neighbours().collect(), peers.all().map(|record| record.name)))
        });
        let Some(graph) = builder.advance(|peer| peers.record(peer), LINKS_PER_STEP) else { return false };
        self.building = None;
        if graph != self.graph {
            self.graph = graph;
            self.routes = Routes::new(me, &self.graph);
            self.ring = NameRing::new(self.routes.reachable_peers().chain([me]));
        }
        let unlinked = peers.all().map(|record| record.name).filter(|&peer| links.to(peer).is_none());
        let addresses = unlinked.map(|peer| (peer, self.addresses_of(peer, peers)));
        self.addresses = addresses.filter(|(_, addresses)| !addresses.is_empty()).collect();
        self.delay_next_update(peers, now);
        true
    }

    fn delay_next_update(&mut self, peers: &Peers, now: Instant) {
        // Links that the other end does not confirm take as much time as others.
        let reported = peers.all().map(|record| record.links.len()).sum::<usize>();
        let reported = u32::try_from(reported).unwrap_or(u32::MAX);
        self.next = Some(now + MIN_INTERVAL.max(INTERVAL_PER_LINK.saturating_mul(reported)));
    }

    /// Returns the addresses at which reachable neighbours of `peer` see it. Addresses that a neighbour has dialled come
    /// first, because they have worked at least once.
    fn addresses_of(&self, peer: PeerName, peers: &Peers) -> Vec<SocketAddr> {
        let witnesses = self.graph.neighbours(peer).filter(|&witness| self.routes.is_reachable(witness));
        let links = witnesses.take(MAX_WITNESSES).filter_map(|witness| link_to(peers.record(witness)?, peer));
        let mut seen: Vec<(bool, SocketAddr)> = links.map(|link| (!link.outbound, link.addr)).collect();
        seen.sort_unstable();
        let mut addresses: Vec<SocketAddr> = Vec::new();
        for (_, addr) in seen {
            if addresses.len() < MAX_ADDRESSES && !addresses.contains(&addr) {
                addresses.push(addr);
            }
        }
        addresses
    }
}

#[cfg(test)]
mod tests;
