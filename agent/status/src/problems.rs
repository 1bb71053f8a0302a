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
mod host_names;
mod keys;
mod model;
mod node;
mod other_peers;
mod reachability;
mod routes;
mod start_times;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_proto::Names;
use weave_proto::local::status::{NodeStatus, Status};
use weave_reporting::notes::ProblemKind;

use self::connections::TargetOrigin;
use self::drops::{DropCounter, FaultyDrop, faulty_drops};
use self::model::Affected;
use self::start_times::StartTimes;

pub use self::drops::BAD_CHECKSUM;
pub use self::model::{DAMAGED_PATH_REMEDY, Problem, Problems};
pub use self::other_peers::reached_peers;
pub use self::reachability::methods;

/// Finds the problems, and remembers since when each exists.
#[derive(Debug, Default)]
pub struct ProblemTracker {
    /// The ports that remedies name.
    names: &'static Names,
    start_times: StartTimes,
    drops: BTreeMap<&'static str, DropCounter>,
    /// The problems that [`Self::update_readiness`] keeps from the last update.
    periodic: Arc<[Problem]>,
    /// The first targets of this run. Only these can come from an invitation, which may name nodes that have
    /// left since. A failed dial to such a node is no problem.
    first_targets: BTreeSet<String>,
}

impl ProblemTracker {
    pub fn new(names: &'static Names) -> Self {
        Self { names, ..Self::default() }
    }

    /// Returns the problems of a complete status, and writes them into it. `raised` are those that other
    /// modules have found.
    pub fn update(&mut self, status: &mut Status, raised: Vec<Problem>, now: u64) -> Problems {
        let problems = self.update_undated(status, raised, now);
        status.problems = self.start_times.update_complete(problems.lines(), status.started_at, now);
        problems
    }

    /// Like [`Self::update`], for a brief status. It lists no peers, but its shares and connections show most
    /// problems with peers.
    pub fn update_brief(&mut self, status: &mut Status, raised: Vec<Problem>, now: u64) -> Problems {
        let problems = self.update_undated(status, raised, now);
        status.problems = self.start_times.update(problems.lines(), status.started_at, now);
        problems
    }

    /// Finds all problems, but leaves `status.problems` as it is.
    fn update_undated(&mut self, status: &mut Status, raised: Vec<Problem>, now: u64) -> Problems {
        self.note_first_targets(status);
        let targets = &status.router.targets;
        let has_new_targets = targets.iter().any(|target| !self.first_targets.contains(&target.target));
        let origin = if has_new_targets { TargetOrigin::AddedLater } else { TargetOrigin::Start };

        let mut periodic = find_periodic(self.names, status, origin);
        periodic.extend(self.track_drops(&status.node, now));
        self.periodic = periodic.into();

        self.update_readiness(status, raised)
    }

    /// Remembers the targets of the first status that has any.
    fn note_first_targets(&mut self, status: &Status) {
        if self.first_targets.is_empty() {
            self.first_targets.extend(status.router.targets.iter().map(|target| target.target.clone()));
        }
    }

    /// Like [`Self::update`], but does not look at the peers again, and leaves `status.problems` as it is.
    pub fn update_readiness(&self, status: &mut Status, raised: Vec<Problem>) -> Problems {
        let mut immediate = Vec::new();
        immediate.extend(node::no_address(self.names, status));
        immediate.extend(node::node_not_configured(status));
        for text in &status.node.warnings {
            immediate.push(Problem::new(ProblemKind::OtherPrograms, text));
        }
        immediate.extend(routes::problems(status));
        immediate.extend(raised);

        let problems = Problems { immediate: immediate.into(), periodic: Arc::clone(&self.periodic) };
        problems.write_sentences(status);
        problems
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

            let pods = node.dropped_pods.get(reason).map(Vec::as_slice).unwrap_or_default();
            let problem = Problem {
                kind: ProblemKind::DroppedPackets,
                summary: summary.to_owned(),
                affected: pods.iter().map(Affected::without_reason).collect(),
                remedy: Some(remedy),
            };
            // The problem dates from the first drop, not from the moment at which it is first reported.
            self.start_times.backdate(&problem, first_drop);
            problems.push(problem);
        }
        problems
    }
}

fn find_periodic(names: &Names, status: &Status, origin: TargetOrigin) -> Vec<Problem> {
    let peers = other_peers::other_peers(status);
    let mut problems = Vec::new();
    problems.extend(node::lost_containers(status));
    problems.extend(reachability::no_path(&peers));
    problems.extend(reachability::unreachable_peers(names, status, &peers));
    problems.extend(connections::failed_connections(status, &peers, origin));
    problems.extend(connections::secret_mismatch(status));
    problems.extend(reachability::slow_path(names, status, &peers));
    problems.extend(reachability::packet_loss(&peers));
    problems.extend(reachability::narrow_path(status, &peers));
    problems.extend(host_names::shared_host_names(status, &peers));
    problems.extend(keys::overdue_keys(status, &peers));
    problems.extend(node::few_addresses(status));
    problems.extend(node::claimed_addresses(status));
    problems
}

#[cfg(test)]
mod tests;
