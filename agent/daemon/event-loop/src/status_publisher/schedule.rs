//! Decides when the status is updated, and when callers get the complete one.
//!
//! In a small mesh, each update publishes the *complete* status. In a large mesh, it publishes a *brief* one
//! without the peers, and a *caller* that needs them requests the complete status.

use std::time::{Duration, Instant};

use tokio::sync::watch;
use weave_proto::local::status::NodeStatus;
use weave_status::StatusSnapshot;
use weave_topology::LinkLists;

/// Minimum time between two status updates, unless a caller waits for one.
const STATUS_INTERVAL: Duration = Duration::from_millis(50);

/// The pause after an update is this many times as long as the update, up to [`FIGURES_INTERVAL`]. Below
/// that limit, updates use at most 5 % of the time.
const STATUS_COST_FACTOR: u32 = 20;

/// Minimum time between two status updates if only figures have changed, such as round-trip times.
const FIGURES_INTERVAL: Duration = Duration::from_secs(2);

/// Time between two brief updates for changes of the mesh. It is the precision of the times of problems.
const BRIEF_INTERVAL: Duration = Duration::from_secs(5);

/// Time between two brief updates while pods cannot be attached.
const UNREADY_BRIEF_INTERVAL: Duration = Duration::from_secs(1);

/// Time between two brief updates if only figures have changed. A caller that asks gets the newest.
const BRIEF_FIGURES_INTERVAL: Duration = Duration::from_secs(15);

/// What has changed since the last update. A later variant is published sooner, and covers the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Changed {
    Nothing,
    /// Only measurements, such as round-trip times.
    Figures,
    /// The state of the mesh or of the node.
    State,
    /// The problems that tasks raise.
    Notes,
}

/// The changes that wait for an update, and the times of the last one.
pub(super) struct Schedule {
    changed: Changed,
    /// `None` before the first update, which the publisher makes at once. No time is due until then.
    last_update: Option<Instant>,
    last_update_took: Duration,
    /// The earliest time for the next complete status. `None` before the first answer.
    next_answer: Option<Instant>,
}

impl Schedule {
    pub(super) const fn new() -> Self {
        Self {
            changed: Changed::State,
            last_update: None,
            last_update_took: Duration::ZERO,
            next_answer: None,
        }
    }

    pub(super) fn mark(&mut self, changed: Changed) {
        self.changed = self.changed.max(changed);
    }

    pub(super) fn has_changes(&self) -> bool {
        self.changed != Changed::Nothing
    }

    pub(super) const fn has_updated(&self) -> bool {
        self.last_update.is_some()
    }

    /// Notes an update. `remaining` is what the next one must show even without a further change.
    pub(super) const fn note_update(&mut self, now: Instant, took: Duration, remaining: Changed) {
        self.changed = remaining;
        self.last_update = Some(now);
        self.last_update_took = took;
    }

    /// Notes that callers have got the complete status. Its cost includes the update before it.
    pub(super) fn note_answer(&mut self, now: Instant, took: Duration) {
        let took = self.last_update_took + took;
        self.next_answer = Some(now + took + pause_after(took));
    }

    /// Returns the earliest time at which a caller gets the complete status.
    pub(super) fn answer_due(&self) -> Option<Instant> {
        self.next_answer.or(self.last_update)
    }

    /// Returns the time of the next update in a small mesh. `None` if nothing has changed.
    pub(super) fn complete_update_due(&self, links: &LinkLists) -> Option<Instant> {
        if self.changed >= Changed::State || links.is_outdated() {
            self.due_after(self.shortest_interval())
        } else if self.changed == Changed::Figures {
            self.due_after(FIGURES_INTERVAL)
        } else {
            None
        }
    }

    /// Returns the time of the next update in a large mesh. `None` if nothing has changed.
    pub(super) fn brief_update_due(
        &self,
        node: &watch::Receiver<NodeStatus>,
        published: &watch::Sender<StatusSnapshot>,
    ) -> Option<Instant> {
        // Other tasks wait for warnings and for the node's state.
        let is_awaited = match self.changed {
            Changed::Nothing => return None,
            Changed::Figures => false,
            // The error means that the node's task has ended, and so reports nothing more.
            Changed::State => node.has_changed().unwrap_or(false),
            Changed::Notes => true,
        };
        let interval = if is_awaited {
            self.shortest_interval()
        } else if !published.borrow().is_ready() {
            UNREADY_BRIEF_INTERVAL
        } else if self.changed == Changed::State {
            BRIEF_INTERVAL
        } else {
            BRIEF_FIGURES_INTERVAL
        };
        self.due_after(interval)
    }

    fn shortest_interval(&self) -> Duration {
        STATUS_INTERVAL.max(pause_after(self.last_update_took))
    }

    /// Returns the end of an interval that began with the last update. A slow update of figures shares its
    /// wake-up with other periodic work.
    fn due_after(&self, interval: Duration) -> Option<Instant> {
        let due = self.last_update? + interval;
        let is_urgent = self.changed >= Changed::State || interval < FIGURES_INTERVAL;
        Some(if is_urgent { due } else { weave_os::tick::align(due) })
    }
}

/// Returns the pause after an update that took this long. It leaves the event loop time for other work if
/// updates are slow.
fn pause_after(took: Duration) -> Duration {
    took.saturating_mul(STATUS_COST_FACTOR).min(FIGURES_INTERVAL)
}
