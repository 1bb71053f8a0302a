//! Applies the limits on the number of links: which links to close, and which inbound ones to refuse.
//!
//! There are two limits: the operator's connection limit ([`link_limit`]), and the few links that each peer
//! of a large mesh keeps ([`crate::sparse`]).

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::topology::MAX_ADVERTISED_LINKS;

use super::Connector;
use crate::link_limit;
use crate::mesh_snapshot::MeshView;

impl Connector {
    /// Returns whether this peer may dial all of so many peers.
    pub(crate) fn dials_all(&self, peers: usize) -> bool {
        self.discovery && self.limit.is_none_or(|limit| peers <= limit.get())
    }

    /// Returns the peers whose links to close, because there are too many. Spare links of a large mesh are
    /// closed first.
    pub(crate) fn links_to_close(&self, view: MeshView<'_>, now: Instant) -> Vec<PeerName> {
        let spare = self.sparse.links_to_close(view, self.salt, now);
        if !spare.is_empty() {
            return spare;
        }

        let Some(limit) = self.limit else { return Vec::new() };
        let tie_breaker = |peer| Some(link_limit::tie_breaker(self.salt, peer));
        link_limit::links_to_close(self.me, limit, view, tie_breaker, now)
    }

    /// Returns whether [`Self::links_to_close`] may return a peer.
    pub(crate) fn is_above_limit(&self, links: usize) -> bool {
        // The limit of a large mesh is lowest if no link is needed.
        let limits = [self.limit, self.sparse.limit(0)];
        limits.into_iter().flatten().any(|limit| links > limit.get())
    }

    /// Returns whether to refuse an inbound link because of the number of links.
    pub(crate) fn is_full_for(&self, peer: PeerName, view: MeshView<'_>) -> bool {
        if view.links.has(peer) {
            return false;
        }
        let links = view.links.count();
        // Even a needed link is refused if the advertisement has no room for it, because the mesh would not
        // know of it.
        if links >= MAX_ADVERTISED_LINKS {
            return true;
        }
        let is_at_limit = self.limit.is_some_and(|limit| links >= limit.get());
        is_at_limit && !link_limit::is_needed(self.me, peer, view.snapshot)
    }
}
