//! Applies the limits on the number of links: which links to close, and which inbound ones to refuse.
//!
//! There are two limits: the operator's connection limit ([`link_limit`]), and the few links that each peer
//! of a large mesh keeps ([`crate::sparse`]). A link is *spare* if it only makes routes shorter.

use std::num::NonZeroUsize;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::topology::MAX_ADVERTISED_LINKS;

use super::Connector;
use crate::link_limit::{self, ShedPolicy};
use crate::mesh_snapshot::MeshView;

impl Connector {
    /// Returns whether the operator's options let this peer discover `peer_count` peers and link with all.
    pub(crate) fn dials_all(&self, peer_count: usize) -> bool {
        self.discovery && self.limit.is_none_or(|limit| peer_count <= limit.get())
    }

    /// Returns the peers whose links to close, because there are too many. Spare links of a large mesh are
    /// closed first.
    pub(crate) fn links_to_close(&self, view: MeshView<'_>, now: Instant) -> Vec<PeerName> {
        let spare = self.sparse.links_to_close(view, self.salt, now);
        if !spare.is_empty() {
            return spare;
        }

        let Some(limit) = self.limit else { return Vec::new() };
        let policy = ShedPolicy { limit, may_close: &|_| true, salt: self.salt };
        link_limit::links_to_close(self.me, policy, view, now)
    }

    /// Returns whether [`Self::links_to_close`] may return a peer. This is a cheap estimate, which takes all
    /// links of a large mesh for spare ones.
    pub(crate) fn may_have_surplus(&self, link_count: usize) -> bool {
        let exceeds = |limit: NonZeroUsize| link_count > limit.get();
        self.limit.is_some_and(exceeds) || self.sparse.max_spare_links().is_some_and(exceeds)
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
