//! The graph of the mesh, with the routes and addresses that follow from it, as of one moment.
//!
//! Every new advertisement changes the graph a little. The snapshot is updated at once after a quiet time,
//! and otherwise at most every [`MIN_INTERVAL`], or [`LARGE_MIN_INTERVAL`]. Only links that both ends report
//! count, because a peer may invent others.

mod seen_addresses;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use self::seen_addresses::{SeenAddresses, witnessed_addresses};
use crate::links::Links;
use crate::name_circle::NameCircle;
use crate::peers::{Peers, link_to};
use crate::routes::{Graph, RouteChanges};

/// The minimum interval between two updates in a small mesh.
pub(crate) const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum interval in a large mesh. It is longer, because each update selects the peers to dial from all
/// known ones.
const LARGE_MIN_INTERVAL: Duration = Duration::from_millis(500);
/// The interval is at least this time for each link in all advertisements. So updates take only a fraction of
/// the agent's time.
const INTERVAL_PER_LINK: Duration = Duration::from_micros(2);
/// The number of links that are read in one step, which takes about a millisecond.
const LINKS_PER_STEP: usize = 5_000;

#[derive(Debug, Default)]
pub(crate) struct MeshSnapshot {
    graph: Graph,
    circle: NameCircle,
    addresses: SeenAddresses,
    is_mesh_large: bool,
    /// The earliest time of the next update. `None` before the first one.
    next_update: Option<Instant>,
    outdated: bool,
    update: Option<Update>,
}

/// An update in progress. A member may invent a thousand peers with a thousand links each, so other work is
/// done between its steps.
#[derive(Debug)]
struct Update {
    begun: Instant,
    /// The peers whose advertisements have other links than the graph.
    unread: BTreeSet<PeerName>,
    /// The peers whose links, route, relays or addresses may have changed.
    changed: BTreeSet<PeerName>,
}

/// The work that a snapshot is waiting for.
enum NextStep {
    UpToDate,
    /// The first update begins at once, because no earlier one delays it.
    BeginFirst,
    /// A later update begins at this time or after it.
    BeginAt(Instant),
    /// The steps of an update follow each other without delay.
    Continue {
        begun: Instant,
    },
}

/// The present state of the mesh. Links are always up to date, the snapshot may be older.
#[derive(Clone, Copy)]
pub(crate) struct MeshView<'a> {
    pub(crate) links: &'a Links,
    pub(crate) peers: &'a Peers,
    pub(crate) snapshot: &'a MeshSnapshot,
}

impl MeshSnapshot {
    pub(crate) const fn graph(&self) -> &Graph {
        &self.graph
    }

    /// Returns all reachable peers and this one. It is empty until another peer was reached.
    pub(crate) const fn circle(&self) -> &NameCircle {
        &self.circle
    }

    /// Returns the number of reachable peers, including this one. It is 0 until another peer was reached.
    pub(crate) const fn reached_count(&self) -> usize {
        self.circle.len()
    }

    /// Returns the addresses at which others saw another peer at the last update, the best first. `None` if
    /// there are none.
    pub(crate) fn addresses(&self, peer: PeerName) -> Option<&[SocketAddr]> {
        self.addresses.get(peer)
    }

    /// Like [`Self::addresses`], but reads the newest advertisements, and also works for this peer.
    pub(crate) fn read_addresses(&self, peer: PeerName, peers: &Peers) -> Vec<SocketAddr> {
        witnessed_addresses(peer, &self.graph, peers)
    }

    pub(crate) const fn set_mesh_large(&mut self, is_large: bool) {
        self.is_mesh_large = is_large;
    }

    /// Makes an update due.
    pub(crate) const fn invalidate(&mut self) {
        self.outdated = true;
    }

    /// Returns the time for which the caller must set a timer.
    ///
    /// `None` if the snapshot is up to date, and also before the first update. That one needs no timer,
    /// because the topology begins it when it is created.
    pub(crate) fn due(&self) -> Option<Instant> {
        match self.next_step() {
            NextStep::UpToDate | NextStep::BeginFirst => None,
            NextStep::BeginAt(earliest) => Some(earliest),
            NextStep::Continue { begun } => Some(begun),
        }
    }

    /// Returns whether the caller should call [`Self::advance`] now.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        match self.next_step() {
            NextStep::UpToDate => false,
            NextStep::BeginAt(earliest) => earliest <= now,
            NextStep::BeginFirst | NextStep::Continue { .. } => true,
        }
    }

    fn next_step(&self) -> NextStep {
        if let Some(update) = &self.update {
            NextStep::Continue { begun: update.begun }
        } else if self.outdated {
            self.next_update.map_or(NextStep::BeginFirst, NextStep::BeginAt)
        } else {
            NextStep::UpToDate
        }
    }

    /// Does the next step of an update. After the last one, returns the peers whose links, route, relays or
    /// addresses may have changed.
    pub(crate) fn advance(
        &mut self,
        me: PeerName,
        links: &Links,
        peers: &mut Peers,
        now: Instant,
    ) -> Option<BTreeSet<PeerName>> {
        let mut update = match self.update.take() {
            Some(update) => update,
            None => self.begin(me, links, peers, now),
        };
        let mut work = 0;
        while work < LINKS_PER_STEP {
            let Some(peer) = update.unread.pop_first() else { break };
            let reported = self.reported_neighbours(peer, me, peers);
            let relinked = self.apply_links(peer, &reported, peers);
            // The peer counts too, because it may have no links.
            work += 1 + reported.len() + relinked.len();
            update.changed.extend(relinked);
            update.changed.insert(peer);
        }

        if !update.unread.is_empty() {
            self.update = Some(update);
            return None;
        }
        self.delay_next_update(peers, now);
        Some(self.finish(me, peers, update.changed))
    }

    /// Begins an update with this peer's own links, which need no confirmation.
    fn begin(&mut self, me: PeerName, links: &Links, peers: &mut Peers, now: Instant) -> Update {
        self.outdated = false;
        let mut changed = BTreeSet::new();
        let neighbours: Vec<PeerName> = links.neighbours().collect();
        for other in self.graph.set_links(me, &neighbours, |_| true) {
            // `other` has become a possible relay to its neighbours, or is none any more.
            changed.extend(self.graph.neighbours(other));
            changed.insert(other);
        }
        Update { begun: now, unread: peers.take_relinked(), changed }
    }

    /// Computes the routes and addresses that follow from the new graph. Returns the peers that may have
    /// changed.
    fn finish(&mut self, me: PeerName, peers: &Peers, mut changed: BTreeSet<PeerName>) -> BTreeSet<PeerName> {
        if !changed.is_empty() {
            let RouteChanges { reachability, rerouted } = self.graph.update_routes(me);
            if !reachability.is_empty() {
                self.circle = NameCircle::new(self.graph.reachable_peers(), me);
            }
            // A peer's addresses are read only from its reachable neighbours. So they may change with the
            // reachability of each of those.
            self.addresses.invalidate(reachability.iter().flat_map(|&peer| self.graph.neighbours(peer)));
            self.addresses.invalidate(changed.iter().copied());
            changed.extend(reachability.into_iter().chain(rerouted));
        }

        changed.extend(self.addresses.refresh(me, &self.graph, peers));
        changed.remove(&me);
        changed
    }

    /// Returns the sorted neighbours that the advertisement of `peer` lists. Empty if it has been dropped.
    fn reported_neighbours(&self, peer: PeerName, me: PeerName, peers: &Peers) -> Vec<PeerName> {
        let links = peers.advertisement(peer).map_or(&[][..], |theirs| &theirs.links);
        // `set_links` needs sorted names. The links are sorted already, because an advertisement with
        // unsorted ones is refused on receipt: see `peers::defect_of_links`.
        let mut reported: Vec<PeerName> =
            links.iter().map(|link| link.peer).filter(|&other| other != me).collect();
        // For the link between `me` and `peer`, this peer's own links decide, not the advertisement.
        if self.graph.has_link(me, peer) {
            let sorted_position = reported.partition_point(|&other| other < me);
            reported.insert(sorted_position, me);
        }
        reported
    }

    /// Sets the links of `peer` to the `reported` ones that the other end reports too. Returns the other ends
    /// of the links that were added or removed.
    fn apply_links(&mut self, peer: PeerName, reported: &[PeerName], peers: &Peers) -> Vec<PeerName> {
        let relinked = self.graph.set_links(peer, reported, |&other| {
            peers.advertisement(other).is_some_and(|theirs| link_to(theirs, peer).is_some())
        });
        self.addresses.invalidate(self.graph.neighbours(peer));
        relinked
    }

    fn delay_next_update(&mut self, peers: &Peers, now: Instant) {
        // Links that the other end does not confirm take as much time as others.
        let links: usize = peers.all().map(|advertisement| advertisement.links.len()).sum();
        let reported = u32::try_from(links).unwrap_or(u32::MAX);
        let min_interval = if self.is_mesh_large { LARGE_MIN_INTERVAL } else { MIN_INTERVAL };
        self.next_update = Some(now + min_interval.max(INTERVAL_PER_LINK.saturating_mul(reported)));
    }
}

#[cfg(test)]
mod tests;
