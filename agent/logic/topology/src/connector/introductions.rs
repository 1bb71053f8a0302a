//! Decides which dials must wait for an introduction, and limits how many introductions begin.
//!
//! In an *introduction*, two peers open their NATs or firewalls for each other before they dial (hole
//! punching). `topology/introductions.rs` carries it out.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weave_proto::peer::Features;
use weave_proto::{PeerName, RateLimit, TokenBucket};

use super::Connector;
use crate::Direction;
use crate::mesh_snapshot::MeshView;
use crate::rounds::QUIET_TIME;

/// Limits how many introductions begin, so that the limit on their steps lets all of them end.
const INTRODUCTION_LIMIT: RateLimit = RateLimit { per_second: 2, burst: 32 };

/// The peers whose introduction is to begin.
#[derive(Debug)]
pub(super) struct IntroductionQueue {
    peers: BTreeSet<PeerName>,
    limit: TokenBucket,
}

impl IntroductionQueue {
    pub(super) const fn new() -> Self {
        Self { peers: BTreeSet::new(), limit: TokenBucket::new(INTRODUCTION_LIMIT) }
    }

    /// Adds a peer. Above [`INTRODUCTION_LIMIT`], returns the time to wait instead.
    fn try_push(&mut self, peer: PeerName, now: Instant) -> Result<(), Duration> {
        self.limit.take(1, now)?;
        self.peers.insert(peer);
        Ok(())
    }
}

impl Connector {
    /// Begins the introduction of a peer, if the limit allows it. Returns the time until the next try.
    pub(super) fn begin_introduction(&mut self, peer: PeerName, now: Instant) -> Duration {
        if let Err(wait) = self.introductions.try_push(peer, now) {
            return wait;
        }
        self.addresses.on_introduction_step(peer, now);
        QUIET_TIME
    }

    /// Returns the peers whose introduction has begun since the last call.
    pub(crate) fn take_introductions(&mut self) -> BTreeSet<PeerName> {
        std::mem::take(&mut self.introductions.peers)
    }
}

/// Returns whether packets to a reachable peer at `addr` must wait for an introduction. That is so if the
/// peer has a firewall, or sends from another IPv4 address. An introduction is harmless if that is no NAT's
/// address, but a second one of the peer.
pub(crate) fn needs_introduction(view: MeshView<'_>, peer: PeerName, addr: SocketAddr) -> bool {
    // An introduction does not help with a peer that this one has dialled. If the link uses UDP, the NAT is
    // open already. If it uses TCP, that peer knows no UDP address of this one for which it could open its
    // NAT.
    if view.links.to(peer).is_some_and(|link| link.direction == Direction::Outbound) {
        return false;
    }

    let has_firewall =
        view.peers.saved.get(peer).is_some_and(|saved| saved.features.has(Features::BEHIND_FIREWALL));
    let is_translated = addr.is_ipv4() && view.peers.local_address(peer).is_some_and(|local| local != addr);
    has_firewall || is_translated
}
