//! Decides when a directory sends its own listing, its news and its summaries.
//!
//! A *listing* has the entries of one peer. *News* announce the versions of received listings. A *summary* is
//! a hash of all versions. The [parent module](super) describes the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::VersionStamp;
use weave_topology::{ComparisonPace, LinkId, Topology};

/// The minimum interval between two announcements in a large mesh. So one message announces the listings of
/// many nodes.
const LARGE_NEWS_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between two summaries. Links are reliable, so listings are rarely lost.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);
/// After every so many summaries, the neighbour also gets all versions, because different versions can have
/// the same summary.
const SUMMARIES_PER_LIST: u32 = 60;

/// Spaces the listings of this peer.
#[derive(Debug)]
pub(super) enum OwnListingTimer {
    /// The neighbours have the newest listing.
    Sent {
        next_allowed: Instant,
    },
    Unsent {
        due: Instant,
    },
}

impl OwnListingTimer {
    pub(super) const fn new(now: Instant) -> Self {
        Self::Sent { next_allowed: now }
    }

    pub(super) const fn on_new_listing(&mut self) {
        if let Self::Sent { next_allowed } = *self {
            *self = Self::Unsent { due: next_allowed };
        }
    }

    pub(super) const fn due(&self) -> Option<Instant> {
        match *self {
            Self::Sent { .. } => None,
            Self::Unsent { due } => Some(due),
        }
    }

    pub(super) const fn on_sent(&mut self, next_allowed: Instant) {
        *self = Self::Sent { next_allowed };
    }
}

/// The versions to announce on each link.
type NewsByLink = BTreeMap<LinkId, BTreeMap<PeerName, VersionStamp>>;

/// The announcements that wait.
#[derive(Debug)]
pub(super) struct NewsQueue {
    versions: NewsByLink,
    next_allowed: Instant,
}

impl NewsQueue {
    pub(super) const fn new(now: Instant) -> Self {
        Self { versions: BTreeMap::new(), next_allowed: now }
    }

    pub(super) fn push(&mut self, link: LinkId, version: VersionStamp) {
        self.versions.entry(link).or_default().insert(version.name, version);
    }

    pub(super) fn due(&self) -> Option<Instant> {
        if self.versions.is_empty() { None } else { Some(self.next_allowed) }
    }

    /// Removes and returns all announcements if they are due.
    pub(super) fn take_due(&mut self, topology: &Topology, now: Instant) -> NewsByLink {
        if self.due().is_none_or(|due| now < due) {
            return NewsByLink::new();
        }
        self.next_allowed = if topology.is_large() { now + LARGE_NEWS_INTERVAL } else { now };
        std::mem::take(&mut self.versions)
    }
}

/// One comparison with a neighbour.
pub(super) struct Comparison {
    pub(super) link: LinkId,
    /// Whether all versions follow the summary.
    pub(super) with_versions: bool,
}

/// Compares the directory with one neighbour after the other.
#[derive(Debug)]
pub(super) struct Comparisons {
    due: Instant,
    last_link: Option<LinkId>,
    sent: u32,
    pace: ComparisonPace,
}

impl Comparisons {
    pub(super) fn new(now: Instant) -> Self {
        Self { due: now + SUMMARY_INTERVAL, last_link: None, sent: 0, pace: ComparisonPace::default() }
    }

    pub(super) const fn due(&self) -> Instant {
        self.due
    }

    pub(super) const fn make_due(&mut self, now: Instant) {
        self.due = now;
    }

    pub(super) fn restart_timer(&mut self, now: Instant) {
        self.due = now + SUMMARY_INTERVAL;
    }

    /// Notes that a neighbour's directory differs from this one.
    pub(super) fn on_difference(&mut self) {
        self.pace.on_difference();
    }

    /// Begins a comparison of this `summary`, on the link after the last one. `None` without a link to use.
    pub(super) fn begin(&mut self, summary: u64, topology: &Topology) -> Option<Comparison> {
        let compared = self.pace.start_round(summary);
        let links = BTreeSet::from_iter(topology.links_to_compare(compared));
        let later = links.iter().find(|&&link| self.last_link.is_none_or(|last| link > last));
        let link = *later.or_else(|| links.first())?;

        self.last_link = Some(link);
        self.sent += 1;
        Some(Comparison { link, with_versions: self.sent.is_multiple_of(SUMMARIES_PER_LIST) })
    }
}
