//! Limits dials across NAT and TCP to the peers with which pods have traffic.
//!
//! Many such dials can never succeed, and each costs several kilobytes. So an address *rests* (is not
//! dialled) after a few attempts, unless its peer is *busy*: pods have recently sent packets to it.
//! `connector/rests.rs` chooses the length of each rest.
//!
//! A *hub* is a target of the operator through which a peer behind NAT joins the mesh. An *introduction* is
//! the hole punching before a dial (`topology/introductions.rs`).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::Features;

/// How long a peer stays busy after the last packet. It covers three rounds of introductions.
pub(crate) const BUSY_PERIOD: Duration = Duration::from_secs(120);
/// The rest of a hub's address, and of a lost peer's.
pub(crate) const SHORT_REST: Duration = Duration::from_secs(600);
/// The rest of a private address at which a peer behind NAT has never found another, such as that of a
/// Kubernetes Node that is switched off.
pub(crate) const UNKNOWN_REST: Duration = Duration::from_secs(300);
/// The rest of all other addresses. Introductions of 32 peers then cost about 2 MB a day.
pub(crate) const LONG_REST: Duration = Duration::from_secs(6 * 3600);
/// The number of attempts after which an address rests. Hole punching may need three, because both peers must
/// first come to retry at the same time ([`crate::rounds`]).
const ATTEMPTS_BEFORE_REST: u32 = 3;
/// The steps of an introduction and the dial after it happen within this time, and count as one attempt.
const INTRODUCTION_TIME: Duration = Duration::from_secs(10);

/// Returns whether a peer with these features is behind NAT or a firewall.
pub(crate) const fn is_behind_router(features: Features) -> bool {
    features.has(Features::BEHIND_NAT) || features.has(Features::BEHIND_FIREWALL)
}

/// Returns whether a peer with these features is behind NAT or a firewall, or uses TCP.
pub(crate) const fn is_hidden(features: Features) -> bool {
    is_behind_router(features) || features.has(Features::USES_TCP)
}

/// The busy peers, each with the time of its last traffic.
#[derive(Debug, Default)]
pub(crate) struct BusyPeers(BTreeMap<PeerName, Instant>);

impl BusyPeers {
    /// Notes traffic with a peer. Returns true if the peer was not busy before.
    pub(crate) fn insert(&mut self, peer: PeerName, now: Instant) -> bool {
        self.0.insert(peer, now).is_none()
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, last| now < *last + BUSY_PERIOD);
    }

    pub(crate) fn contains(&self, peer: PeerName) -> bool {
        self.0.contains_key(&peer)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = PeerName> {
        self.0.keys().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The attempts at one address that have led to no link.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    count: u32,
    last: Option<Instant>,
}

impl Attempts {
    /// Counts a dial that needs no introduction.
    pub(crate) const fn note_dial(&mut self, now: Instant) {
        self.count = self.count.saturating_add(1);
        self.last = Some(now);
    }

    /// Counts a step of an introduction, or the dial after it. Together they are one attempt.
    pub(crate) fn note_introduction_step(&mut self, now: Instant) {
        if self.last.is_none_or(|last| last + INTRODUCTION_TIME <= now) {
            self.note_dial(now);
        }
    }

    /// Returns when a rest of this length ends. `None` if the address does not rest yet.
    pub(crate) fn end_of(&self, rest: Duration) -> Option<Instant> {
        if self.count < ATTEMPTS_BEFORE_REST {
            return None;
        }
        Some(self.last? + rest)
    }
}
