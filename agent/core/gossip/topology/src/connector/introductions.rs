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

/// Limits how many introductions begin. Each takes several steps, whose rate is limited too. If too many ran
/// at once, they would use up that rate, and be dropped halfway.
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
    /// Begins the introduction of a peer. Above [`INTRODUCTION_LIMIT`], returns the time to wait instead.
    pub(super) fn try_begin_introduction(&mut self, peer: PeerName, now: Instant) -> Result<(), Duration> {
        self.introductions.try_push(peer, now)?;
        self.addresses.on_introduction_step(peer, now);
        Ok(())
    }

    /// Returns the peers whose introduction has begun since the last call.
    pub(crate) fn take_introductions(&mut self) -> BTreeSet<PeerName> {
        std::mem::take(&mut self.introductions.peers)
    }
}

/// Returns whether packets to a reachable peer at `addr` must wait for an introduction. That is so if the
/// peer has a firewall, or if `addr` is an IPv4 address other than the peer's own, which suggests NAT. It may
/// also be a second address of the peer. The introduction is then needless, but harmless.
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
