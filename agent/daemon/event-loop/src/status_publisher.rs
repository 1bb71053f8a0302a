//! Publishes the agent's state for `weave status`.
//!
//! The event loop calls the publisher after each turn. A caller whose request was answered sees its change in
//! the status at once. All other changes are published at a limited rate. Changes of *figures*, such as
//! round-trip times, have a lower rate. The list of peers is costly, so it is never updated for an address
//! request. With very many links, each update reads only a portion of them.
//!
//! In a large mesh, the published status is *brief*: it lacks the peers and the targets. It is also updated
//! rarely while pods can be attached. The *complete* status is computed only when a caller asks for it
//! ([`weave_status::complete_status`]).

mod collector;
mod raised;
mod schedule;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, watch};
use weave_control_plane::ControlPlane;
use weave_dataplane::driver::DataplaneStats;
use weave_members::MembersView;
use weave_os::time::unix_time;
use weave_proto::PeerName;
use weave_proto::local::status::{NodeStatus, Status};
use weave_proto::peer::is_large_mesh;
use weave_reporting::notes::NotesReader;
use weave_status::last_seen::LastSeen;
use weave_status::problems::{Problem, ProblemTracker, Problems};
use weave_status::{AllocationNamer, StatusReceiver, StatusRequest, StatusSnapshot};

use self::collector::Collector;
pub use self::collector::StaticStatus;
use self::schedule::{Changed, Schedule};
use crate::earliest;
use crate::input::respond;

/// Capacity of the queue of requests for the complete status. Further callers wait.
const MAX_REQUESTS: usize = 64;

/// Publishes the status that its `Collector` builds, at the times that its `Schedule` sets.
pub struct StatusPublisher {
    collector: Collector,
    schedule: Schedule,
    problems: ProblemTracker,
    /// The problems that tasks raise.
    pub(super) notes: NotesReader,
    published: watch::Sender<StatusSnapshot>,
    /// Whether the published status is brief.
    is_brief: bool,
    namer: Option<Arc<dyn AllocationNamer>>,
    /// Requests for the complete status. Pass each to [`Self::add_request`].
    pub(super) requests: mpsc::Receiver<StatusRequest>,
    request_sender: mpsc::Sender<StatusRequest>,
    /// The callers that get the next complete status.
    callers: Vec<StatusRequest>,
}

impl StatusPublisher {
    /// Returns a publisher and the receiver of its status. `base` is the first status, and `notes` are the
    /// problems that tasks raise.
    pub fn new(
        base: Status,
        fixed: StaticStatus,
        node: watch::Receiver<NodeStatus>,
        notes: NotesReader,
    ) -> (Self, StatusReceiver) {
        let (published, reader) = watch::channel(StatusSnapshot::starting(base.clone()));
        let problems = ProblemTracker::new(fixed.names);
        let (request_sender, requests) = mpsc::channel(MAX_REQUESTS);
        let publisher = Self {
            collector: Collector::new(base, fixed, node),
            schedule: Schedule::new(),
            problems,
            notes,
            published,
            is_brief: false,
            namer: None,
            requests,
            request_sender,
            callers: Vec::new(),
        };
        (publisher, reader)
    }

    /// Adds the source of the names that the status shows for allocations.
    #[must_use]
    pub fn with_names(self, namer: Arc<dyn AllocationNamer>) -> Self {
        Self { namer: Some(namer), ..self }
    }

    /// Adds the saved times at which peers were last reachable.
    #[must_use]
    pub fn with_last_seen(mut self, last_seen: LastSeen) -> Self {
        self.collector.set_last_seen(last_seen);
        self
    }

    pub(super) fn mark_changed(&mut self) {
        self.schedule.mark(Changed::State);
    }

    pub(super) fn mark_notes_changed(&mut self) {
        self.schedule.mark(Changed::Notes);
    }

    pub(super) fn mark_figures_changed(&mut self) {
        self.schedule.mark(Changed::Figures);
    }

    pub(super) fn set_stats(&mut self, stats: DataplaneStats) {
        self.collector.set_stats(stats);
        self.mark_changed();
    }

    pub(super) fn set_members(&mut self, view: &MembersView) {
        self.collector.set_members(view);
        self.mark_changed();
    }

    pub(super) fn set_deleted_nodes(&mut self, peers: BTreeSet<PeerName>) {
        self.collector.set_deleted_nodes(peers);
        self.mark_changed();
    }

    pub(super) fn add_request(&mut self, request: StatusRequest) {
        self.callers.push(request);
    }

    pub(super) const fn is_brief(&self) -> bool {
        self.is_brief
    }

    /// Returns the time of the next update, if something has changed since the last one or a caller waits.
    pub(super) fn due(&self) -> Option<Instant> {
        earliest(self.update_due(), self.answer_due())
    }

    /// Returns the time of the next update. `None` if nothing has changed.
    fn update_due(&self) -> Option<Instant> {
        if self.is_brief {
            self.schedule.brief_update_due(self.collector.node(), &self.published)
        } else {
            self.schedule.complete_update_due(self.collector.links())
        }
    }

    /// Returns when to answer the callers. `None` if no caller waits.
    fn answer_due(&self) -> Option<Instant> {
        if self.callers.is_empty() { None } else { self.schedule.answer_due() }
    }

    /// Publishes the status if an update or an answer is due, and then answers the callers if that is due.
    /// Returns whether it has published.
    pub(super) fn publish_if_due(&mut self, control_plane: &ControlPlane, now: Instant) -> bool {
        let is_due = !self.schedule.has_updated() || self.due().is_some_and(|at| at <= now);
        if is_due {
            self.publish(control_plane, now);
        }
        if self.answer_due().is_some_and(|at| at <= now) {
            self.answer_callers(control_plane, now);
        }
        is_due
    }

    /// Publishes the status at once. It is brief in a large mesh, and complete otherwise.
    pub(super) fn publish(&mut self, control_plane: &ControlPlane, now: Instant) {
        if self.schedule.has_changes() {
            self.collector.mark_links_changed();
        }

        let begun = Instant::now();
        // The topology always includes this peer.
        let other_peers = control_plane.topology().peers().count() - 1;
        self.is_brief = is_large_mesh(other_peers);
        let mut status = self.collector.collect_brief(control_plane, now);
        let snapshot = if self.is_brief {
            let raised = self.raised_problems(control_plane);
            let problems = self.problems.update_brief(&mut status, raised, unix_time());
            StatusSnapshot::brief(status, problems, self.request_sender.clone())
        } else {
            let problems = self.complete(&mut status, control_plane, now);
            StatusSnapshot::complete(status, problems)
        };

        // A problem about dropped packets ends only in a later update, so one must follow even without a
        // change.
        let remaining = if self.problems.awaits_end_of_drops() { Changed::Figures } else { Changed::Nothing };
        self.published.send_replace(snapshot.with_names(self.namer.clone()));
        self.schedule.note_update(now, begun.elapsed(), remaining);
    }

    /// Like [`Self::publish`], but does not delay the first update of the running event loop.
    pub(super) fn publish_before_start(&mut self, control_plane: &ControlPlane, now: Instant) {
        self.publish(control_plane, now);
        self.schedule = Schedule::new();
    }

    /// Publishes the current addresses, but keeps the last lists of peers and problems.
    pub(super) fn publish_addresses(&mut self, control_plane: &ControlPlane, now: Instant) {
        let mut status = self.collector.collect_local(control_plane, now);
        let raised = self.raised_problems(control_plane);
        self.published.send_modify(|snapshot| {
            let last = snapshot.make_mut();
            status.router = std::mem::take(&mut last.router);
            status.problems = std::mem::take(&mut last.problems);
            *last = status;
            snapshot.found = self.problems.update_readiness(last, raised);
        });
    }

    /// Completes the status that was just published, and sends it to all callers.
    fn answer_callers(&mut self, control_plane: &ControlPlane, now: Instant) {
        let begun = Instant::now();
        let mut status = Status::clone(&self.published.borrow());
        self.collector.mark_links_changed();
        self.complete(&mut status, control_plane, now);
        let status = Arc::new(status);
        for caller in self.callers.drain(..) {
            respond(caller, Arc::clone(&status));
        }
        self.schedule.note_answer(now, begun.elapsed());
    }

    /// Adds the peers, the targets and the problems to a brief status. Returns the problems.
    fn complete(&mut self, status: &mut Status, control_plane: &ControlPlane, now: Instant) -> Problems {
        self.collector.add_peers(status, control_plane, now);
        if self.is_brief {
            // Brief updates read no links, so none of them would read the rest.
            self.collector.catch_up_links(status, control_plane);
        } else {
            self.collector.add_links(status, control_plane);
        }
        let raised = self.raised_problems(control_plane);
        self.problems.update(status, raised, unix_time())
    }

    fn raised_problems(&self, control_plane: &ControlPlane) -> Vec<Problem> {
        let mut problems = raised::by_options(self.collector.option_warnings());
        problems.extend(raised::by_tasks(&self.notes.borrow()));
        problems.extend(raised::by_control_plane(control_plane));
        problems
    }
}
