//! Closes the links across NAT that a large mesh no longer needs (docs/adr/0031).
//!
//! A peer is *hidden* if it is behind NAT or a firewall, or links by TCP. In a large mesh, it links with
//! other peers only while pods have traffic with them. It always keeps some links with *hubs*: neighbours
//! that are not hidden, or that are among the operator's targets.

use std::time::Instant;

use weave_proto::PeerName;

use super::Topology;
use crate::demand::{BUSY_PERIOD, is_hidden};
use crate::link_limit;
use crate::links::Link;
use crate::sparse::MIN_LINKS;

impl Topology {
    /// Closes the [quiet](super::quiet) links of a hidden peer whose traffic has ended, or that date from a
    /// smaller mesh.
    pub(super) fn close_idle_links(&mut self, now: Instant) {
        if !self.connector.is_hidden() || !self.is_large() {
            return;
        }

        let old_links = self.links.in_use().filter(|link| link.is_quiet && link.since + BUSY_PERIOD <= now);
        let candidates: Vec<PeerName> = old_links.map(Link::peer).collect();
        let mut hubs: Vec<PeerName> = self.links.neighbours().filter(|&peer| self.is_hub(peer)).collect();
        for peer in candidates {
            if self.is_dispensable(peer, &hubs) {
                // The refusal for a full peer keeps the other end from dialling again at once.
                let refusal = link_limit::refusal(self.me(), &self.hello.nickname, self.links.count());
                self.close_all(peer, &refusal, now);
                hubs.retain(|&hub| hub != peer);
            }
        }
    }

    /// Returns whether no pod needs the link with a peer, and both ends keep a link with a hub. `hubs` are
    /// those of this peer.
    fn is_dispensable(&self, peer: PeerName, hubs: &[PeerName]) -> bool {
        let Some(link) = self.links.to(peer) else { return false };
        let Some(saved) = self.peers.saved.get(peer) else { return false };
        if self.connector.leads_to_chosen_target(link) || !self.both_have_hub(peer, hubs) {
            return false;
        }

        let sparse = self.connector.sparse();
        if hubs.contains(&peer) {
            return hubs.len() > MIN_LINKS && sparse.is_spare(peer, saved.features);
        }
        sparse.applies_to(saved.features) && !sparse.is_in_demand(peer) && !self.may_be_hub_of(peer)
    }

    /// Returns whether this peer and another each have a link with a hub. The other peer's targets are
    /// unknown here, so `own_hubs` stand in for them.
    fn both_have_hub(&self, peer: PeerName, own_hubs: &[PeerName]) -> bool {
        let is_their_hub = |other| self.is_public(other) || own_hubs.contains(&other);
        !own_hubs.is_empty() && self.snapshot.graph().neighbours(peer).any(is_their_hub)
    }

    /// Returns whether `peer` may depend on this one. A target in a cloud is behind NAT too, and does not
    /// know that it is a target. The only sign is that a hub has more links than the peers that depend on it.
    fn may_be_hub_of(&self, peer: PeerName) -> bool {
        let graph = self.snapshot.graph();
        graph.degree(self.me()) > graph.degree(peer)
    }

    /// Returns whether a peer is a neighbour, and a hub.
    pub(crate) fn is_hub(&self, peer: PeerName) -> bool {
        self.links.to(peer).is_some_and(|link| self.is_public(peer) || self.connector.leads_to_target(link))
    }

    fn is_public(&self, peer: PeerName) -> bool {
        self.peers.saved.get(peer).is_some_and(|saved| !is_hidden(saved.features))
    }
}
