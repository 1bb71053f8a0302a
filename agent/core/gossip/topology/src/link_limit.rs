//! Keeps the mesh connected if each peer may have only a few links.
//!
//! Without rules, a limit can split the mesh for good: if all peers of two halves are *full* (at their
//! limit), no link can join the halves. So four rules apply:
//!
//! 1. **Links in the circle are always allowed.** All reachable peers, sorted by name, form a circle. A peer
//!    has a link with the peer before it and the peer after it, whatever its limit is. These links alone
//!    connect the mesh. Names are hashes of keys, so every peer computes the same circle.
//! 2. **The other links are random.** Below its limit, a peer dials others in random order. A circle alone
//!    has long paths, and two failures split it. Random links make the paths short: their length grows with
//!    the logarithm of the number of peers.
//! 3. **Unreachable peers are always allowed.** A peer dials them, and accepts their links, even above the
//!    limit. So a new peer can join through a full one, and two parts of a mesh can join again.
//! 4. **Closing links never splits the mesh.** A peer above its limit closes a quarter of the surplus at a
//!    time. It closes a link only if both ends have their two links in the circle, and the link is not one of
//!    these. The circle stays whole, so many peers can close links at the same time. If a link in the circle
//!    is impossible, for example because of a firewall, both peers keep their other links.
//!
//! So the limit is soft. If the mesh is split all the same, rule 3 joins it again.

use std::cmp::Reverse;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::peer::{Refusal, RefusalCode};
use weave_proto::{Nickname, PeerName};

use crate::backoff::with_jitter;
use crate::mesh_snapshot::{MeshSnapshot, MeshView};
use crate::tie_breakers::tie_breaker;

/// The minimum age of a link that is closed because of the limit. In this time, a new peer learns of the
/// others and links with its neighbours in the circle.
pub(crate) const MIN_LINK_AGE: Duration = Duration::from_secs(10);
/// The interval between two rounds of closing links. In this time, all peers learn of the closed links.
const SHED_INTERVAL: Duration = Duration::from_secs(5);

/// One round closes only this fraction of the surplus links, because the other ends close links too.
const SHED_DIVISOR: usize = 4;

/// Says when to close surplus links. It runs only while this peer is above its limit.
#[derive(Debug, Default)]
pub(crate) struct ShedTimer(Option<Instant>);

impl ShedTimer {
    /// Starts the timer, unless it is running.
    pub(crate) fn start(&mut self, rng: &mut impl Rng, now: Instant) {
        if self.0.is_none() {
            self.0 = Some(now + with_jitter(SHED_INTERVAL, rng));
        }
    }

    pub(crate) const fn stop(&mut self) {
        self.0 = None;
    }

    pub(crate) const fn due(&self) -> Option<Instant> {
        self.0
    }

    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        self.0.is_some_and(|at| at <= now)
    }
}

/// Returns how many more links a peer may dial.
pub(crate) fn allowance(limit: Option<NonZeroUsize>, links: usize) -> usize {
    limit.map_or(usize::MAX, |limit| limit.get().saturating_sub(links))
}

/// Returns whether a link with `other` is allowed above the limit: rules 1 and 3.
pub(crate) fn is_needed(me: PeerName, other: PeerName, snapshot: &MeshSnapshot) -> bool {
    !snapshot.graph().is_reachable(other) || snapshot.circle().are_neighbours(me, other)
}

/// Returns whether a peer has both its links in the circle.
pub(crate) fn has_circle_links(peer: PeerName, snapshot: &MeshSnapshot) -> bool {
    snapshot.circle().neighbours(peer).into_iter().all(|neighbour| snapshot.graph().has_link(peer, neighbour))
}

/// The number of links to keep, and how to choose the others.
#[derive(Clone, Copy)]
pub(crate) struct ShedPolicy<'a> {
    pub(crate) limit: NonZeroUsize,
    /// Returns false for a peer whose link must stay.
    pub(crate) may_close: &'a dyn Fn(PeerName) -> bool,
    /// Orders the peers that have equally many links.
    pub(crate) salt: u64,
}

/// Returns the peers whose links to close now: rule 4. Peers with many links come first.
pub(crate) fn links_to_close(
    me: PeerName,
    policy: ShedPolicy<'_>,
    view: MeshView<'_>,
    now: Instant,
) -> Vec<PeerName> {
    let ShedPolicy { limit, may_close, salt } = policy;
    let MeshView { links, snapshot, .. } = view;
    let surplus = links.count().saturating_sub(limit.get());
    if surplus == 0 || !has_circle_links(me, snapshot) {
        return Vec::new();
    }

    let mut candidates = Vec::new();
    for link in links.in_use() {
        let peer = link.peer();
        let is_candidate = now >= link.since + MIN_LINK_AGE
            && may_close(peer)
            && has_circle_links(peer, snapshot)
            && !snapshot.circle().are_neighbours(me, peer);
        if is_candidate {
            candidates.push(peer);
        }
    }

    candidates.sort_by_key(|&peer| (Reverse(snapshot.graph().degree(peer)), tie_breaker(salt, peer)));
    candidates.truncate(surplus.div_ceil(SHED_DIVISOR));
    candidates
}

/// Returns the refusal for a link above the limit.
pub(crate) fn refusal(me: PeerName, nickname: &Nickname, links: usize) -> Refusal {
    Refusal {
        code: RefusalCode::Limit,
        text: format!(
            "peer {me}({nickname}) has {links} links, as many as it needs or its --conn-limit allows; the two peers stay \
             connected through others"
        ),
    }
}

#[cfg(test)]
mod tests;
