//! Finds what is wrong on the node, and between it and its peers.
//!
//! ```text
//!   notes of tasks ──┐                 ┌─> Status::problems, with times ─> weave status, doctor, the page, metrics
//!                    ├─> Problems ─────┼─> Status::waiting_for ──────────> readiness
//!   facts of Status ─┘                 ├─> Status::warnings
//!                                      └─> the Node's condition and Events
//! ```
//! All readers use the same [`Problems`], so they agree. The list of [`ProblemKind`] decides where a problem
//! appears.
//!
//! A problem affects *objects*, such as peers, pods or connections. The tracker remembers for each since when
//! it is affected. All times are seconds since 1970.
//!
//! The tracker gets two kinds of status. A *complete* one lists all peers. A *brief* one, which the event
//! loop publishes in a large mesh, lists none.

mod connections;
mod drops;
mod model;
mod node;
mod reachability;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_proto::Names;
use weave_proto::local::status::{NodeStatus, ProblemCategory, ProblemStatus, Status};
use weave_proto::text::abridged;
use weave_reporting::notes::ProblemKind;

use self::drops::{DropCounter, FaultyDrop, faulty_drops};
use self::model::Affected;

pub use self::drops::BAD_CHECKSUM;
pub use self::model::{Problem, Problems};
pub use self::reachability::{methods, reached_peers};

/// Maximum number of objects that a problem names. The detailed views of `weave status` list all.
const MAX_NAMED: usize = 5;

/// Since when each subject has a problem of a category.
type StartTimes = BTreeMap<(ProblemCategory, Subject), u64>;

/// What keeps its start time from one update to the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    ThisNode,
    /// An affected object, by its name.
    Object(String),
    /// A problem that names no objects, by its summary.
    WholeProblem(String),
}

/// Finds the problems, and remembers since when each exists.
#[derive(Debug, Default)]
pub struct ProblemTracker {
    /// The ports that remedies name.
    names: &'static Names,
    began: StartTimes,
    /// The value of `began` after the last complete status. A brief status lacks some problems, which must
    /// keep their times.
    began_in_complete: StartTimes,
    drops: BTreeMap<&'static str, DropCounter>,
    /// The problems that [`Self::update_readiness`] keeps from the last update.
    periodic: Arc<[Problem]>,
    /// The first targets of this run. Only these can come from an invitation.
    first_targets: BTreeSet<String>,
    has_run: bool,
}

impl ProblemTracker {
    pub fn new(names: &'static Names) -> Self {
        Self { names, ..Self::default() }
    }

    /// Returns the problems of a complete status, and writes them into it. `raised` are those that other
    /// modules have found.
    pub fn update(&mut self, status: &mut Status, raised: Vec<Problem>, now: u64) -> Problems {
        // Restore the times of problems that brief statuses since the last call could not show.
        for (key, began) in std::mem::take(&mut self.began_in_complete) {
            self.began.entry(key).or_insert(began);
        }
        let problems = self.update_brief(status, raised, now);
        self.began_in_complete = self.began.clone();
        problems
    }

    /// Like [`Self::update`], for a brief status. It lists no peers, but its shares and connections show most
    /// problems with peers.
    pub fn update_brief(&mut self, status: &mut Status, raised: Vec<Problem>, now: u64) -> Problems {
        // A problem at the first call may be older than the agent. It counts from the agent's start.
        let noticed = if self.has_run { now } else { status.started_at };
        self.has_run = true;

        let targets = &status.router.targets;
        if self.first_targets.is_empty() {
            self.first_targets.extend(targets.iter().map(|target| target.target.clone()));
        }
        let has_new_targets = targets.iter().any(|target| !self.first_targets.contains(&target.target));

        let mut periodic = find_periodic(self.names, status, has_new_targets);
        periodic.extend(self.track_drops(&status.node, now));
        self.periodic = periodic.into();

        let problems = self.update_readiness(status, raised);
        status.problems = self.add_times(problems.lines(), noticed);
        problems
    }

    /// Like [`Self::update`], but does not look at the peers again, and leaves `status.problems` as it is.
    pub fn update_readiness(&self, status: &mut Status, raised: Vec<Problem>) -> Problems {
        let mut immediate = Vec::new();
        immediate.extend(node::no_address(self.names, status));
        immediate.extend(node::node_not_configured(status));
        for text in &status.node.warnings {
            immediate.push(Problem::new(ProblemKind::OtherPrograms, text));
        }
        immediate.extend(raised);

        let problems = Problems { immediate: immediate.into(), periodic: Arc::clone(&self.periodic) };
        problems.write_sentences(status);
        problems
    }

    /// Returns the lines with their times. Newly affected objects get the time `noticed`.
    fn add_times(&mut self, lines: Vec<Problem>, noticed: u64) -> Vec<ProblemStatus> {
        // Only the objects that are still affected get their times back, so the others are forgotten.
        let earlier = std::mem::take(&mut self.began);
        let mut entries = Vec::new();
        for line in lines {
            let category = line.kind.category();
            let mut times = Vec::new();
            for affected in &line.affected {
                let subject = affected.object.clone().map_or(Subject::ThisNode, Subject::Object);
                times.push(self.keep_time((category, subject), &earlier, noticed));
            }
            let Some(since) = times.iter().copied().min() else {
                let subject = Subject::WholeProblem(line.summary.clone());
                let since = self.keep_time((category, subject), &earlier, noticed);
                entries.push(line.into_status(since, None));
                continue;
            };

            let texts =
                line.affected.iter().zip(times).map(|(affected, began)| affected.describe(began, since));
            let detail = Some(abridged(texts, MAX_NAMED));
            entries.push(line.into_status(since, detail));
        }
        entries
    }

    /// Records and returns since when an object is affected: its `earlier` time, or else `noticed`.
    fn keep_time(&mut self, key: (ProblemCategory, Subject), earlier: &StartTimes, noticed: u64) -> u64 {
        let began = earlier.get(&key).copied().unwrap_or(noticed);
        self.began.insert(key, began);
        began
    }

    /// Returns whether packets were dropped recently. Then [`Self::update`] must be called again, even if
    /// nothing changes.
    pub fn awaits_end_of_drops(&self) -> bool {
        self.drops.values().any(DropCounter::has_recent_drops)
    }

    /// Updates the drop counters. Returns the reasons for which packets are dropped repeatedly, with the pods
    /// that send them.
    fn track_drops(&mut self, node: &NodeStatus, now: u64) -> Vec<Problem> {
        let mut problems = Vec::new();
        for FaultyDrop { reason, summary, remedy } in faulty_drops(self.names) {
            let counter = self.drops.entry(reason).or_default();
            counter.update(node.drops.get(reason).copied().unwrap_or(0), now);
            let Some(first_drop) = counter.problem_since() else { continue };

            let kind = ProblemKind::DroppedPackets;
            let summary = summary.to_owned();
            let pods = node.dropped_pods.get(reason).map(Vec::as_slice).unwrap_or_default();
            // The problem dates from the first drop, not from the moment at which it is first reported.
            let objects = pods.iter().cloned().map(Subject::Object);
            for subject in objects.chain([Subject::WholeProblem(summary.clone())]) {
                self.began.entry((kind.category(), subject)).or_insert(first_drop);
            }
            let affected = pods.iter().map(Affected::without_reason).collect();
            problems.push(Problem { kind, summary, affected, remedy: Some(remedy) });
        }
        problems
    }
}

fn find_periodic(names: &Names, status: &Status, has_new_targets: bool) -> Vec<Problem> {
    let peers = reachability::other_peers(status);
    let mut problems = Vec::new();
    problems.extend(node::lost_containers(status));
    problems.extend(reachability::no_path(&peers));
    problems.extend(reachability::unreachable_peers(names, status, &peers));
    problems.extend(connections::failed_connections(status, &peers, has_new_targets));
    problems.extend(connections::secret_mismatch(status));
    problems.extend(reachability::slow_path(names, status, &peers));
    problems.extend(reachability::narrow_path(status, &peers));
    problems.extend(node::few_addresses(status));
    problems.extend(node::claimed_addresses(status));
    problems
}

#[cfg(test)]
mod tests;
