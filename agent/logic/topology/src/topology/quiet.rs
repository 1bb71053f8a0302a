//! Makes links between sites *quiet*, and closes those that a large mesh no longer needs (docs/adr/0031).
//!
//! The failure of an idle quiet link shows only after half a minute. But each message tests its link. A peer
//! that loses one link sends its new advertisement on all others, and its neighbours announce that to the
//! lost peer. So the first failure that is noticed reveals the others within seconds.
//!
//! A *hub* is a neighbour that sites can dial: one of the operator's targets, or a peer without NAT, firewall
//! and TCP.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::Features;

use super::Topology;
use crate::demand::{BUSY_PERIOD, is_hidden};
use crate::links::Link;
use crate::sparse::MIN_LINKS;
use crate::{LinkId, Output, Watch, link_limit};

impl Topology {
    /// Returns whether an obstacle or the internet is between this peer and another, and both can keep an
    /// idle link.
    pub fn is_quiet(&self, peer: PeerName) -> bool {
        self.has_feature(self.me(), Features::QUIET)
            && self.has_feature(peer, Features::QUIET)
            && (self.obstacle(peer).is_some() || self.is_in_other_network(peer))
    }

    /// Returns the links in use that may carry a summary in this round
    /// ([`ComparisonPace`](crate::ComparisonPace)).
    pub fn links_to_compare(&self, with_quiet: bool) -> Vec<LinkId> {
        self.links.in_use().filter(|link| with_quiet || !link.is_quiet).map(|link| link.id).collect()
    }

    /// Returns until when this peer may have been cut off without noticing it: the start of its oldest link.
    /// New links can replace quiet ones before their failure shows. `None` if no link is quiet.
    pub const fn maybe_cut_off_until(&self) -> Option<Instant> {
        self.maybe_cut_off_until
    }

    /// Handles the peers with which pods have exchanged packets. Returns true if there may be new outputs.
    pub fn handle_traffic(&mut self, peers: &[PeerName], now: Instant) -> bool {
        let mut has_new = false;
        for &peer in peers {
            if self.obstacle(peer).is_some() {
                has_new |= self.connector.sparse.busy.insert(peer, now);
            }
        }
        if has_new {
            self.connector.invalidate();
            self.finish_update(now);
        }
        has_new
    }

    /// Returns the quiet links to probe if packets to a peer are being lost: those with the peer and with its
    /// relays.
    pub fn suspect_links(&self, peer: PeerName) -> Vec<LinkId> {
        let links = self.relays(peer).into_iter().chain([peer]).filter_map(|end| self.links.to(end));
        links.filter(|link| link.is_quiet).map(|link| link.id).collect()
    }

    /// Tests the link with a peer at once, if it is quiet.
    pub(super) fn probe_link_with(&mut self, peer: PeerName) {
        if let Some(link) = self.links.to(peer)
            && link.is_quiet
        {
            self.outputs.push_back(Output::Watch(link.id, Watch::ProbeNow));
        }
    }

    /// Changes how the links are watched that have become quiet, or are no longer quiet.
    pub(super) fn update_quiet_links(&mut self) {
        let outdated = self.links.in_use().filter(|link| link.is_quiet != self.is_quiet(link.peer()));
        let outdated: Vec<LinkId> = outdated.map(|link| link.id).collect();
        for id in outdated {
            let Some(link) = self.links.by_id_mut(id) else { continue };
            link.is_quiet = !link.is_quiet;
            let watch = if link.is_quiet { Watch::Quietly } else { Watch::Closely };
            self.outputs.push_back(Output::Watch(id, watch));
        }

        let has_quiet = self.links.in_use().any(|link| link.is_quiet);
        self.maybe_cut_off_until =
            if has_quiet { self.links.in_use().map(|link| link.since).min() } else { None };
    }

    fn is_public(&self, peer: PeerName) -> bool {
        self.peers.saved.get(peer).is_some_and(|saved| !is_hidden(saved.features))
    }

    /// Returns whether a peer is a neighbour, and a hub.
    pub(crate) fn is_hub(&self, peer: PeerName) -> bool {
        self.links.to(peer).is_some_and(|link| self.is_public(peer) || self.connector.leads_to_target(link))
    }

    /// Closes the quiet links of a site that traffic has made, or that date from a smaller mesh.
    pub(super) fn close_idle_links(&mut self, now: Instant) {
        if !self.connector.is_hidden || !self.is_large() {
            return;
        }

        let old = self.links.in_use().filter(|link| link.is_quiet && link.since + BUSY_PERIOD <= now);
        let old: Vec<_> = old.map(Link::peer).collect();
        let mut hubs: Vec<_> = self.links.neighbours().filter(|&peer| self.is_hub(peer)).collect();
        for peer in old {
            if self.is_dispensable(peer, &hubs) {
                let refusal = link_limit::refusal(self.me(), &self.hello.nickname, self.links.count());
                self.close_all(peer, &refusal, now);
                hubs.retain(|&hub| hub != peer);
            }
        }
    }

    /// Returns whether no pod needs the link with a peer, and both ends keep a link with a hub.
    fn is_dispensable(&self, peer: PeerName, hubs: &[PeerName]) -> bool {
        let graph = self.snapshot.graph();
        let sparse = &self.connector.sparse;
        let (Some(link), Some(saved)) = (self.links.to(peer), self.peers.saved.get(peer)) else {
            return false;
        };

        let has_hub = graph.neighbours(peer).any(|other| self.is_public(other) || hubs.contains(&other));
        if !has_hub || hubs.is_empty() || self.connector.is_named_hub(link) {
            return false;
        }
        if hubs.contains(&peer) {
            return hubs.len() > MIN_LINKS && sparse.is_spare(peer, saved.features);
        }

        // A hub in a cloud is behind NAT too, and does not know that it is a target. So the end with fewer
        // links decides.
        sparse.applies_to(saved.features)
            && !sparse.is_in_demand(peer)
            && graph.degree(self.me()) <= graph.degree(peer)
    }
}
