//! Tracks which peers are in reach, which have been away, and whether this peer was away itself.
//!
//! An owner is *away* once it has been out of reach for [`MIN_ABSENCE`]. This peer is *steady* once it has
//! reached another owner for [`RETURN_PERIOD`] without a break. Until then, it may have been away itself.
//! Voters remove only owners that are away, and only a steady peer objects to a removal because it saw the
//! owner. An owner outside the cluster makes no peer steady, because it may have been cut off from the
//! voters, too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;

/// How long a peer must be out of reach to be *away*. Longer than a restart of an agent: a malicious member
/// that requests a removal at that moment gets no signature.
pub(crate) const MIN_ABSENCE: Duration = Duration::from_secs(5);

/// How long a peer counts as just returned. In this time it receives what it has missed: neighbours compare
/// their states every ten seconds.
pub(crate) const RETURN_PERIOD: Duration = Duration::from_secs(30);

/// The peers of the mesh at one moment, whether or not they own addresses.
#[derive(Debug, Clone, Default)]
pub(crate) struct KnownPeers {
    /// The other peers in reach.
    pub(crate) reachable: BTreeSet<PeerName>,
    /// The peers outside the Kubernetes cluster, which never vote.
    pub(crate) outside: BTreeSet<PeerName>,
    /// The revoked members of a locked mesh.
    pub(crate) revoked: BTreeSet<PeerName>,
}

/// What this peer has seen of the owners.
#[derive(Debug, Clone)]
pub(crate) struct Presence {
    me: PeerName,
    /// The time of the last [`Self::set_time`], to which all other methods refer.
    pub(super) now: Instant,
    peers: KnownPeers,
    absent_since: BTreeMap<PeerName, Instant>,
    /// When owners came back that had been away.
    returned_at: BTreeMap<PeerName, Instant>,
    /// From when this peer is steady. `None` while it reaches no other owner that may vote.
    steady_from: Option<Instant>,
}

impl Presence {
    pub(super) fn new(me: PeerName, now: Instant) -> Self {
        Self {
            me,
            now,
            peers: KnownPeers::default(),
            absent_since: BTreeMap::new(),
            returned_at: BTreeMap::new(),
            steady_from: None,
        }
    }

    /// Advances the time, and forgets returns that are older than [`RETURN_PERIOD`].
    pub(crate) fn set_time(&mut self, now: Instant) {
        self.now = now;
        self.returned_at.retain(|_, at| now < *at + RETURN_PERIOD);
    }

    /// Replaces the known peers, and notes which of the `owners` have gone or returned.
    pub(crate) fn update(&mut self, owners: &BTreeSet<PeerName>, peers: KnownPeers) {
        let now = self.now;
        self.peers = peers;
        let reachable = &self.peers.reachable;

        for (peer, since) in &self.absent_since {
            if reachable.contains(peer) && *since + MIN_ABSENCE <= now {
                self.returned_at.insert(*peer, now);
            }
        }
        self.absent_since.retain(|peer, _| owners.contains(peer) && !reachable.contains(peer));
        for peer in owners.difference(reachable).filter(|peer| **peer != self.me) {
            self.absent_since.entry(*peer).or_insert(now);
        }

        let reaches_possible_voter = owners.intersection(reachable).any(|owner| self.may_vote(*owner));
        if reaches_possible_voter {
            self.steady_from.get_or_insert(now + RETURN_PERIOD);
        } else {
            self.steady_from = None;
        }
    }

    /// Notes that this peer may have returned at that time. Returns true if it becomes steady later than it
    /// would have. A peer that is still cut off is not affected: its [`RETURN_PERIOD`] has not begun.
    pub(crate) fn note_return(&mut self, at: Instant) -> bool {
        let is_later = self.steady_from.is_some_and(|from| from < at + RETURN_PERIOD);
        if is_later {
            self.steady_from = Some(at + RETURN_PERIOD);
        }
        is_later
    }

    /// Returns true if `peer` is in reach, or is this peer.
    pub(super) fn reaches(&self, peer: PeerName) -> bool {
        peer == self.me || self.peers.reachable.contains(&peer)
    }

    pub(super) fn may_vote(&self, peer: PeerName) -> bool {
        !self.peers.outside.contains(&peer)
    }

    pub(super) const fn revoked(&self) -> &BTreeSet<PeerName> {
        &self.peers.revoked
    }

    pub(crate) fn is_away(&self, owner: PeerName) -> bool {
        self.absent_since.get(&owner).is_some_and(|since| *since + MIN_ABSENCE <= self.now)
    }

    /// Returns true if the owner is away or has just returned.
    pub(super) fn was_away(&self, owner: PeerName) -> bool {
        self.is_away(owner) || self.returned_at.contains_key(&owner)
    }

    pub(super) fn is_steady(&self) -> bool {
        self.steady_from.is_some_and(|from| from <= self.now)
    }

    /// Returns when the next owner counts as away, or this peer as steady.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let absences = self.absent_since.values().map(|since| *since + MIN_ABSENCE);
        absences.chain(self.steady_from).filter(|at| *at > self.now).min()
    }
}
