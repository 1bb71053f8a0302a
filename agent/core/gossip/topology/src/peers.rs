//! The advertisements of the other peers, and whether each peer is reachable.
//!
//! ```text
//!                   links lead to the peer
//!        +------------+--------------------+-------------------------------------+
//!        |            v                    |                                     |
//!     Unseen      Reachable -- lost --> Unreachable -- UNREACHABLE_GRACE --> Departed -- DEPARTED_TTL --> (dropped)
//!        +-- UNSEEN_LIFETIME --> (dropped)
//! ```
//!
//! Most unreachable peers come back, so they are listed for a while. Then the peer *departs*. It is no longer
//! listed or sent to others, but its advertisement is kept, for two reasons:
//!
//! * If it were dropped, a neighbour that still has it would send it again. So a dead peer would never
//!   disappear.
//! * If a network partition ends, a peer that has not changed in the meantime sends no new advertisement.
//!
//! A neighbour may invent peers. So the number of peers that it reports is limited ([`report_limits`]), and
//! advertisements of peers that have never been reachable are dropped soon. [`ordering`] decides which
//! advertisement of a peer is kept.

mod advertised_links;
mod ordering;
mod report_limits;

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weave_proto::peer::{Advertisement, AnnouncementNumber};
use weave_proto::{PeerName, PeerUid};

pub(crate) use self::advertised_links::{defect_of_links, link_to};
use self::ordering::compare;
pub(crate) use self::ordering::{MergeOutcome, is_invented, outranks};
pub(crate) use self::report_limits::MAX_REPORTED;
use self::report_limits::ReportedWeights;
use crate::saved_peers::SavedPeers;
use crate::{PeerView, SavedPeer};

/// How long an unreachable peer is listed. An agent restarts in a few seconds, a node in about a minute.
pub(crate) const UNREACHABLE_GRACE: Duration = Duration::from_secs(60);
/// How long the advertisement of a departed peer is kept. All reachable peers notice the loss within seconds,
/// so none sends the advertisement any more.
pub(crate) const DEPARTED_TTL: Duration = Duration::from_secs(3600);
/// How long an *unseen* peer is kept: one that has never been reachable. The advertisements of a route arrive
/// within a second.
pub(crate) const UNSEEN_LIFETIME: Duration = Duration::from_secs(10);
/// How long an unseen peer is offered to neighbours. This is much shorter than its lifetime. Otherwise peers
/// that have dropped a removed peer would get it again from those that got it later, and it would never
/// disappear.
const UNSEEN_OFFERED: Duration = Duration::from_secs(1);

/// Less than the number of any announcement of new pods, because a peer counts these from 1.
const BEFORE_FIRST_ANNOUNCEMENT: AnnouncementNumber = AnnouncementNumber { uid: PeerUid(0), count: 0 };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reachability {
    Unseen { since: Instant },
    Reachable,
    Unreachable { since: Instant },
    Departed { since: Instant },
}

#[derive(Debug)]
struct Entry {
    advertisement: Advertisement,
    /// The neighbour that has reported the peer first, or the peer itself if it has sent its advertisement.
    reporter: PeerName,
    reachability: Reachability,
    /// The greatest number among its announcements of pods.
    last_announcement: AnnouncementNumber,
}

impl Entry {
    fn has_expired(&self, now: Instant) -> bool {
        self.expires_at().is_some_and(|at| at <= now)
    }

    fn active_advertisement(&self) -> Option<&Advertisement> {
        if matches!(self.reachability, Reachability::Departed { .. }) {
            return None;
        }
        Some(&self.advertisement)
    }

    fn is_offered(&self, now: Instant) -> bool {
        match self.reachability {
            Reachability::Unseen { since } => now < since + UNSEEN_OFFERED,
            Reachability::Reachable | Reachability::Unreachable { .. } => true,
            Reachability::Departed { .. } => false,
        }
    }

    const fn unreachable_since(&self) -> Option<Instant> {
        match self.reachability {
            Reachability::Reachable => None,
            Reachability::Unseen { since }
            | Reachability::Unreachable { since }
            | Reachability::Departed { since } => Some(since),
        }
    }

    /// Returns when the state changes if the peer stays unreachable.
    fn expires_at(&self) -> Option<Instant> {
        match self.reachability {
            Reachability::Unseen { since } => Some(since + UNSEEN_LIFETIME),
            Reachability::Reachable => None,
            Reachability::Unreachable { since } => Some(since + UNREACHABLE_GRACE),
            Reachability::Departed { since } => Some(since + DEPARTED_TTL),
        }
    }
}

/// The other peers. This one is not among them.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    entries: BTreeMap<PeerName, Box<Entry>>,
    pub(crate) saved: SavedPeers,
    /// A cache. `None` if the weights must be counted again.
    reported_weights: Option<ReportedWeights>,
    /// The *relinked* peers: those whose advertisement has other links, is new or is gone, since the last
    /// [`Self::take_relinked`].
    relinked: BTreeSet<PeerName>,
    /// Lost peers that are no longer dialled, or were dropped to make room.
    given_up: Vec<PeerName>,
    /// No entry or search expires before this time. It is kept, because it is needed after each message.
    next_expiry: Option<Instant>,
}

impl Peers {
    pub(crate) fn new(saved: Vec<SavedPeer>, now: Instant) -> Self {
        let saved = SavedPeers::new(saved, now);
        Self { next_expiry: saved.next_expiry(), saved, ..Self::default() }
    }

    /// Takes an advertisement if it is newer than the known one. `from` is the neighbour that has sent it. A
    /// peer's own advertisement replaces inventions of others.
    pub(crate) fn merge(&mut self, received: Advertisement, from: PeerName, now: Instant) -> MergeOutcome {
        let name = received.name;
        let known = self.advertisement(name);
        let outcome = compare(known, &received, from);
        if outcome != MergeOutcome::Newer {
            return outcome;
        }

        let has_other_links = known.is_none_or(|known| known.links != received.links);
        if let Err(limit) = self.reserve_room(&received, from) {
            tracing::trace!(%from, peer = %name, ?limit, "no room for an advertisement");
            return MergeOutcome::Crowded;
        }

        if has_other_links {
            self.relinked.insert(name);
        }
        self.store(received, from, now);
        MergeOutcome::Newer
    }

    /// Stores a newer advertisement that has passed the limits.
    fn store(&mut self, received: Advertisement, from: PeerName, now: Instant) {
        let name = received.name;
        let is_first_hand = from == received.name;
        let entry = match self.entries.entry(name) {
            btree_map::Entry::Vacant(vacant) => vacant.insert(Box::new(Entry {
                advertisement: received,
                reporter: from,
                reachability: Reachability::Unseen { since: now },
                last_announcement: BEFORE_FIRST_ANNOUNCEMENT,
            })),
            btree_map::Entry::Occupied(occupied) => {
                let entry = occupied.into_mut();
                entry.advertisement = received;
                entry
            }
        };
        self.next_expiry = earlier(self.next_expiry, entry.expires_at());

        if is_first_hand && entry.reporter != name {
            entry.reporter = name;
            self.reported_weights = None;
        }
        // Any other peer may be an invention, which must not get into the store.
        if is_first_hand || entry.reachability == Reachability::Reachable {
            self.saved.update(&entry.advertisement, now);
        }
    }

    fn remove_entry(&mut self, name: PeerName) {
        self.entries.remove(&name);
        self.relinked.insert(name);
        self.reported_weights = None;
    }

    /// Returns the peers whose links the graph must read again.
    pub(crate) fn take_relinked(&mut self) -> BTreeSet<PeerName> {
        std::mem::take(&mut self.relinked)
    }

    /// Returns the advertisement of a peer, even if it has departed.
    pub(crate) fn advertisement(&self, name: PeerName) -> Option<&Advertisement> {
        self.entries.get(&name).map(|entry| &entry.advertisement)
    }

    /// Returns the address from which a peer connects, before any NAT.
    pub(crate) fn local_address(&self, name: PeerName) -> Option<SocketAddr> {
        self.advertisement(name)?.signature?.local
    }

    /// Returns all advertisements, including those of departed peers.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Advertisement> + Clone {
        self.entries.values().map(|entry| &entry.advertisement)
    }

    /// Returns the peers that have not departed.
    pub(crate) fn active(&self) -> impl Iterator<Item = PeerView<'_>> {
        self.entries.values().filter_map(|entry| {
            let advertisement = entry.active_advertisement()?;
            Some(PeerView { advertisement, reachable: entry.reachability == Reachability::Reachable })
        })
    }

    /// Returns the advertisements that digests list, and that neighbours get without a request.
    pub(crate) fn offered(&self, now: Instant) -> impl Iterator<Item = &Advertisement> {
        self.entries.values().filter(move |entry| entry.is_offered(now)).map(|entry| &entry.advertisement)
    }

    /// Returns the advertisement of a peer. `None` if it has departed.
    pub(crate) fn active_advertisement(&self, name: PeerName) -> Option<&Advertisement> {
        self.entries.get(&name)?.active_advertisement()
    }

    pub(crate) fn is_reachable(&self, name: PeerName) -> bool {
        self.entries.get(&name).is_some_and(|entry| entry.reachability == Reachability::Reachable)
    }

    /// Returns whether a peer was reachable within [`UNREACHABLE_GRACE`], but is not now.
    pub(crate) fn is_recently_lost(&self, name: PeerName) -> bool {
        let reachability = self.entries.get(&name).map(|entry| entry.reachability);
        matches!(reachability, Some(Reachability::Unreachable { .. }))
    }

    /// Notes that links lead to a peer. If that is new, saves the peer and ends the search for it.
    pub(crate) fn mark_reachable(&mut self, name: PeerName, now: Instant) {
        let Some(entry) = self.entries.get_mut(&name) else { return };
        if entry.reachability == Reachability::Reachable {
            return;
        }
        entry.reachability = Reachability::Reachable;
        self.saved.update(&entry.advertisement, now);
        self.saved.end_search(name);
    }

    /// Notes that no links lead to a peer. If it was reachable, starts the search for it.
    pub(crate) fn mark_unreachable(&mut self, name: PeerName, now: Instant) {
        let Some(entry) = self.entries.get_mut(&name) else { return };
        if entry.reachability != Reachability::Reachable {
            return;
        }
        entry.reachability = Reachability::Unreachable { since: now };
        self.saved.start_search(name, now);
        self.next_expiry = earlier(self.next_expiry, entry.expires_at());
    }

    /// Drops old advertisements, and gives up long-lost peers. Returns the advertisements of the peers that
    /// have departed now.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<Advertisement> {
        if self.next_expiry.is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.given_up.extend(self.saved.expire(now));

        let mut departed = Vec::new();
        let mut dropped = Vec::new();
        for (&name, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.has_expired(now)) {
            if matches!(entry.reachability, Reachability::Unreachable { .. }) {
                entry.reachability = Reachability::Departed { since: now };
                departed.push(entry.advertisement.clone());
            } else {
                dropped.push(name);
            }
        }
        for name in dropped {
            self.remove_entry(name);
        }

        let entries = self.entries.values().filter_map(|entry| entry.expires_at());
        self.next_expiry = entries.chain(self.saved.next_expiry()).min();
        departed
    }

    /// Returns whether the graph must read the links of a peer again.
    pub(crate) fn has_relinked(&self) -> bool {
        !self.relinked.is_empty()
    }

    /// Returns when to call [`Self::expire`].
    pub(crate) const fn next_expiry(&self) -> Option<Instant> {
        self.next_expiry
    }

    /// Returns the peers that are no longer searched for since the last call.
    pub(crate) fn take_given_up(&mut self) -> Vec<PeerName> {
        std::mem::take(&mut self.given_up)
    }

    /// Notes the number of a peer's announcement of pods. Returns whether it is later than all before, and
    /// not from an earlier start than the peer's advertisement. Returns false for an unknown peer.
    pub(crate) fn note_announcement(&mut self, name: PeerName, number: AnnouncementNumber) -> bool {
        let Some(entry) = self.entries.get_mut(&name) else { return false };
        let is_new = number > entry.last_announcement && number.uid >= entry.advertisement.uid;
        entry.last_announcement = entry.last_announcement.max(number);
        is_new
    }

    /// Drops all information about a peer that was removed from the mesh.
    pub(crate) fn forget(&mut self, name: PeerName) {
        self.remove_entry(name);
        self.saved.forget(name);
    }
}

/// Returns the earlier of two timers, each of which may be unset.
fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        _ => one.or(other),
    }
}

#[cfg(test)]
mod tests;
