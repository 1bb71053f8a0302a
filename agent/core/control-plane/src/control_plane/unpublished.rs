//! Collects what has changed since the last publication, and decides which changes must wait.
//!
//! A [publication](super::publish) passes changes to the path selection. It may output a *snapshot*: the
//! state that the kernel must have.

use std::collections::BTreeSet;
use std::mem::take;
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use super::mesh_size::MeshSize;

/// In a large mesh, changes of other peers make one snapshot per interval, after a burst of
/// [`SNAPSHOT_BURST`]. A snapshot costs a write to the disk, and time for each peer. Without a limit, each
/// message would cause one while many peers join.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(2);
/// How many snapshots may follow each other without waiting.
const SNAPSHOT_BURST: u32 = 4;

/// What one publication covers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    pub(super) peers: BTreeSet<PeerName>,
    /// The ranges of any owner.
    pub(super) ranges: bool,
    /// The TCP ports and IPv6 ranges that other peers list.
    pub(super) listings: bool,
    /// Anything else that the overlay or the kernel depends on. It never waits.
    pub(super) other: bool,
}

impl Changes {
    /// Returns whether the overlay and the neighbours may need an update. Listings concern only the kernel.
    pub(super) fn affect_mesh(&self) -> bool {
        !self.peers.is_empty() || self.ranges || self.other
    }
}

/// The changes that await publication, and the state that decides when they are due.
///
/// An *event* is an input that the control plane has handled, such as a message, a timeout or a command. One
/// publication follows each batch of events. Changes that must wait stay here for a later one.
#[derive(Debug)]
pub(super) struct Unpublished {
    changes: Changes,
    /// Whether the next publication ignores the limit on snapshots.
    is_urgent: bool,
    has_event: bool,
    latest_time: Instant,
    limiter: SnapshotLimiter,
}

impl Unpublished {
    /// Begins with a publication of the restored state.
    pub(super) fn new(now: Instant) -> Self {
        let changes = Changes { ranges: true, other: true, ..Changes::default() };
        Self {
            changes,
            is_urgent: false,
            has_event: false,
            latest_time: now,
            limiter: SnapshotLimiter::default(),
        }
    }

    pub(super) fn note_peer(&mut self, peer: PeerName) {
        self.changes.peers.insert(peer);
    }

    pub(super) const fn note_ranges(&mut self) {
        self.changes.ranges = true;
    }

    /// Notes that this peer's ranges have changed, or that a peer is no longer admitted. Then no change
    /// waits.
    pub(super) const fn note_urgent(&mut self) {
        self.is_urgent = true;
    }

    pub(super) const fn note_listings(&mut self) {
        self.changes.listings = true;
    }

    pub(super) const fn note_other(&mut self) {
        self.changes.other = true;
    }

    pub(super) const fn note_event(&mut self, now: Instant) {
        self.has_event = true;
        self.latest_time = now;
    }

    pub(super) fn has_peer(&self, peer: PeerName) -> bool {
        self.changes.peers.contains(&peer)
    }

    /// Returns whether an event has happened since the last publication.
    pub(super) const fn has_event(&self) -> bool {
        self.has_event
    }

    /// Returns the time of the last event or publication.
    pub(super) const fn latest_time(&self) -> Instant {
        self.latest_time
    }

    /// Returns when changes of other peers may be published. `None` if there are none, or they need not wait.
    pub(super) fn due(&self, size: MeshSize) -> Option<Instant> {
        let has_changes = self.changes.ranges || self.changes.listings || !self.changes.peers.is_empty();
        if !has_changes || size == MeshSize::Small {
            return None;
        }
        self.limiter.next_allowed()
    }

    /// Begins a publication. Returns the changes that need not wait.
    pub(super) fn take_due(&mut self, size: MeshSize, now: Instant) -> Changes {
        self.has_event = false;
        self.latest_time = now;
        let is_urgent = take(&mut self.is_urgent);
        if is_urgent || self.due(size).is_none_or(|at| at <= now) {
            take(&mut self.changes)
        } else {
            Changes { other: take(&mut self.changes.other), ..Changes::default() }
        }
    }

    /// Counts a snapshot for other peers against the burst.
    pub(super) fn count_snapshot(&mut self, now: Instant) {
        self.limiter.spend(now);
    }
}

/// A bucket of [`SNAPSHOT_BURST`] tokens. Each snapshot spends one. One returns per [`SNAPSHOT_INTERVAL`].
#[derive(Debug, Default)]
struct SnapshotLimiter {
    /// When all tokens are back. `None` before the first snapshot.
    full_at: Option<Instant>,
}

impl SnapshotLimiter {
    /// Returns the time from which a token is available. It may have passed. `None` also means no wait.
    fn next_allowed(&self) -> Option<Instant> {
        // After the first token, each of the others takes one interval to return.
        let refill_of_others = SNAPSHOT_INTERVAL * (SNAPSHOT_BURST - 1);
        // A time before the clock's origin has passed, so nothing waits for it.
        self.full_at?.checked_sub(refill_of_others)
    }

    fn spend(&mut self, now: Instant) {
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + SNAPSHOT_INTERVAL;
        // Urgent snapshots can exceed the burst. With this cap, the next one waits for at most one interval.
        self.full_at = Some(full_at.min(now + SNAPSHOT_INTERVAL * SNAPSHOT_BURST));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
    fn after_burst() -> (Unpublished, Instant) {
        let now = Instant::now();
        let mut unpublished = Unpublished::new(now);
        (0..100).for_each(|_| unpublished.count_snapshot(now));
        (unpublished, now)
    }

    #[test]
    fn ranges_of_others_wait_one_interval_after_a_burst() {
        let (mut unpublished, now) = after_burst();
        assert_eq!(unpublished.take_due(MeshSize::Large, now), Changes { other: true, ..Changes::default() });
        assert_eq!(unpublished.due(MeshSize::Large), Some(now + SNAPSHOT_INTERVAL));
        assert!(unpublished.take_due(MeshSize::Large, now + SNAPSHOT_INTERVAL).ranges);
        assert_eq!(unpublished.due(MeshSize::Large), None);
    }

    #[test]
    fn four_snapshots_pass_and_the_fifth_waits() {
        let (mut unpublished, start) = after_burst();
        let now = start + SNAPSHOT_INTERVAL * SNAPSHOT_BURST;
        for _ in 0..4 {
            assert!(unpublished.take_due(MeshSize::Large, now).ranges);
            unpublished.count_snapshot(now);
            unpublished.note_ranges();
        }
        assert!(!unpublished.take_due(MeshSize::Large, now).ranges);
        assert_eq!(unpublished.due(MeshSize::Large), Some(now + SNAPSHOT_INTERVAL));
    }

    #[test]
    fn own_ranges_and_small_meshes_never_wait() {
        let (mut unpublished, now) = after_burst();
        assert!(unpublished.take_due(MeshSize::Small, now).ranges);
        unpublished.note_ranges();
        unpublished.note_urgent();
        assert!(unpublished.take_due(MeshSize::Large, now).ranges);
    }
}
