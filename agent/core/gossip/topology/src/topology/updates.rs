//! Does what follows from an event, once its handler has recorded it.
//!
//! Each step uses the results of those before it:
//!
//! 1. Connections that have waited for another link to end become links.
//! 2. This peer's advertisement, which lists its links, is published.
//! 3. The *snapshot* is updated: the graph of all advertised links, and the routes in it.
//! 4. The connector chooses the peers to dial. In a *large* mesh, these are only a few ([`crate::sparse`]).
//! 5. Queued messages are sent, and changed peers are stored and reported to the caller.

use std::time::Instant;

use weave_proto::PeerName;

use super::Topology;
use crate::links::Link;
use crate::mesh_snapshot::MeshView;
use crate::sparse::ENTRY_LINKS;
use crate::{Output, gossip};

impl Topology {
    /// Brings all modules up to date after an event, and queues their outputs.
    pub(super) fn finish_update(&mut self, now: Instant) {
        self.admit_contenders(now);

        let was_large = self.is_large();
        self.own.set_mesh_large(was_large);
        self.gossip.set_mesh_large(was_large);
        self.snapshot.set_mesh_large(was_large);

        self.update_own_advertisement(now);
        self.update_snapshot(now);

        // Planning the dials also counts the peers again, so the mesh may become large or small here.
        let view = MeshView { links: &self.links, peers: &self.peers, snapshot: &self.snapshot };
        self.outputs.extend(self.connector.plan(view, &mut self.rng, now));
        self.begin_introductions(now);
        if self.is_large() != was_large {
            // The size of the mesh decides which peers need a link, so the caller must look at each again.
            self.update_quiet_links();
            self.reports.add_peers(self.peers.saved.iter().map(|peer| peer.name));
        }

        if self.connector.may_have_surplus(self.links.count()) {
            self.shed_timer.start(&mut self.rng, now);
        } else {
            self.shed_timer.stop();
        }
        self.send_gossip(now);
        if let Some(peers) = self.peers.saved.take_due(now) {
            self.outputs.push_back(Output::PersistPeers(peers));
        }
        self.report_changes();
    }

    fn report_changes(&mut self) {
        let given_up = self.peers.take_given_up();
        if !given_up.is_empty() {
            self.outputs.push_back(Output::PeersGivenUp(given_up));
        }
        self.reports.flush(&mut self.outputs);
    }

    fn update_own_advertisement(&mut self, now: Instant) {
        if !self.own.needs_update(now) {
            return;
        }
        let has_new_version = self.own.update(self.links.advertised(), now);
        if has_new_version {
            self.publish_own_advertisement();
        }
    }

    /// Does the next step of the snapshot's update if it is due. After the last step, applies the new
    /// snapshot.
    fn update_snapshot(&mut self, now: Instant) {
        if self.peers.has_relinked() {
            self.snapshot.invalidate();
        }
        if !self.snapshot.is_due(now) {
            return;
        }

        let reached_before = self.snapshot.reached_count();
        let Some(mut changed) = self.snapshot.advance(self.hello.name, &self.links, &mut self.peers, now)
        else {
            return;
        };

        changed.append(&mut self.reports.take_waiting_for_snapshot());
        for &peer in &changed {
            self.apply_snapshot_to_peer(peer, now);
        }

        self.reports.add_peers(changed);
        self.connector.invalidate();
        self.update_own_obstacles();
        self.update_quiet_links();
        // The steps above may have changed this peer's features, or made a new link urgent.
        self.update_own_advertisement(now);
        if self.snapshot.reached_count() > reached_before {
            self.connector.on_peers_reached(now);
        }
    }

    /// Takes a peer's reachability and address from the new snapshot.
    fn apply_snapshot_to_peer(&mut self, peer: PeerName, now: Instant) {
        if self.snapshot.graph().is_reachable(peer) {
            self.peers.mark_reachable(peer, now);
        } else {
            self.peers.mark_unreachable(peer, now);
        }
        if self.depends_on_unpublished_link(peer) {
            self.own.mark_new_links_needed();
        }
        // When the link came up, the peer may have had no saved entry that could take the address.
        if let Some(addr) = self.links.to(peer).and_then(Link::udp_addr) {
            self.peers.saved.set_address(peer, addr);
        } else if let Some(addresses) = self.snapshot.addresses(peer) {
            self.peers.saved.choose_address(peer, addresses);
        }
    }

    /// Returns whether a neighbour has at most `ENTRY_LINKS` links, and the own advertisement lacks the link
    /// with it. The mesh may need that link to reach the neighbour. `confirm_link` misses this case
    /// after a restart of the neighbour, which still counts as reachable then.
    fn depends_on_unpublished_link(&self, peer: PeerName) -> bool {
        self.links.to(peer).is_some()
            && self.own.delays_link_to(peer)
            && self.peers.advertisement(peer).is_some_and(|theirs| theirs.links.len() <= ENTRY_LINKS)
    }

    fn send_gossip(&mut self, now: Instant) {
        let own = self.own.advertisement();
        let peers = &self.peers;
        let ipam = self.ipam_digest;
        let advertisement = |name| if name == own.name { Some(own) } else { peers.advertisement(name) };
        let digest = || gossip::digest(peers.offered(now).chain([own]), ipam);
        self.outputs.extend(self.gossip.flush(advertisement, digest, now));
    }
}
