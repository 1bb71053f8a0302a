//! Decides which links are *quiet*: they cross a NAT, a firewall or the internet, and are probed only often
//! enough to keep the NATs open (docs/adr/0031).
//!
//! The failure of an idle quiet link shows only after half a minute. But each message tests its link. A peer
//! that loses one link sends its new advertisement on all others, and its neighbours announce that to the
//! lost peer. So the first failure that is noticed reveals the others within seconds.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::addr::is_public;
use weave_proto::peer::Features;

use super::Topology;
use crate::{ComparedLinks, LinkId, Output, Watch};

impl Topology {
    /// Returns whether an obstacle or the internet is between this peer and another.
    pub fn is_quiet(&self, peer: PeerName) -> bool {
        self.obstacle(peer).is_some() || self.is_in_other_network(peer)
    }

    /// Returns whether the link with a peer is taken to cross the internet. Both ends must have public
    /// addresses in different subnets.
    ///
    /// The nodes of one site can have such addresses too. Two Nodes of Kubernetes, and peers that do not
    /// encrypt, are assumed to share a site. In a large mesh the result is always false, because its few
    /// links cause little idle traffic.
    pub fn is_in_other_network(&self, peer: PeerName) -> bool {
        if self.is_large() {
            return false;
        }
        let Some(link) = self.links.to(peer) else { return false };

        let are_both_public =
            is_public(link.addr.ip()) && link.local.is_some_and(|local| is_public(local.ip()));
        // No feature marks a Node of Kubernetes. But a Node keeps no member list, and is no external node.
        let are_both_nodes = !self.either_has_feature(peer, Features::MEMBERS)
            && !self.either_has_feature(peer, Features::OUTSIDE);
        link.leaves_subnet()
            && are_both_public
            && self.either_has_feature(peer, Features::ENCRYPT)
            && !are_both_nodes
    }

    /// Returns the links in use that may carry a summary in this round
    /// ([`ComparisonPace`](crate::ComparisonPace)).
    pub fn links_to_compare(&self, compared: ComparedLinks) -> Vec<LinkId> {
        let with_quiet = compared == ComparedLinks::All;
        self.links.in_use().filter(|link| with_quiet || !link.is_quiet).map(|link| link.id).collect()
    }

    /// Returns the time in the past until which this peer may have been cut off from the mesh unnoticed.
    ///
    /// New links can replace failed quiet ones before their failure shows, so the peer never seems to be
    /// alone. It is known to be connected only since the start of its oldest link, which is the result.
    /// `None` if no link is quiet, because an outage is then noticed.
    pub const fn maybe_cut_off_until(&self) -> Option<Instant> {
        self.maybe_cut_off_until
    }

    /// Notes that pods have exchanged packets with these peers. Those behind an obstacle are dialled on such
    /// demand. Returns true if one of them had no recent traffic: only then can there be new outputs to poll.
    pub fn handle_traffic(&mut self, peers: &[PeerName], now: Instant) -> bool {
        let mut has_new = false;
        for &peer in peers {
            if self.obstacle(peer).is_some() {
                has_new |= self.connector.on_traffic(peer, now);
            }
        }
        if has_new {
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

    /// Changes how the links are watched that have become quiet, or are no longer quiet. Also updates
    /// [`Self::maybe_cut_off_until`].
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
}
