//! Records and logs the results of the reconciler's passes, for the operator.
//!
//! In a *pass*, the reconciler compares the kernel's state with the desired one, and corrects it in *steps*.
//! A *repair* is a correction of what another program has changed.

use std::time::Instant;

use crate::net::channels::NodeHealth;
use crate::net::error::Problem;
use crate::net::observe::ObservedState;
use crate::net::overlap::AssessedOverlap;
use crate::net::step::Step;

/// Most warnings about the steps of one repair, and most problems of the node in the status. A large mesh has
/// thousands of objects on one device.
const MAX_LISTED: usize = 32;

/// What the passes so far have found. [`NodeHealth`] is its published form.
#[derive(Default)]
pub(super) struct Health {
    /// Whether the last pass left nothing to do. If so, the next difference is another program's change.
    is_applied: bool,
    problems: Vec<Problem>,
    overlapping_routes: Vec<AssessedOverlap>,
    is_bridge_full: bool,
    passes: u64,
    complete_passes: u64,
    repairs: u64,
    /// Whether the last observation has found the agent's nftables tables.
    has_tables: bool,
    tables_lost_at: Option<Instant>,
}

impl Health {
    pub(super) const fn is_applied(&self) -> bool {
        self.is_applied
    }

    /// Returns what the last pass could not do.
    pub(super) fn problems(&self) -> &[Problem] {
        &self.problems
    }

    /// Returns the output devices of other programs' routes that overlap the range.
    pub(super) fn devices_of_overlapping_routes(&self) -> impl Iterator<Item = &str> {
        self.overlapping_routes.iter().filter_map(|route| route.overlap.device.as_deref())
    }

    /// Notes that the desired state has changed, so that the steps of the next pass are no repair.
    pub(super) const fn on_own_change(&mut self) {
        self.is_applied = false;
    }

    pub(super) const fn on_pass(&mut self) {
        self.passes += 1;
    }

    pub(super) const fn on_complete_pass(&mut self) {
        self.complete_passes += 1;
    }

    /// Notes whether the agent's tables have disappeared. Only another program deletes them, so this also counts in a pass for
    /// the agent's own change.
    pub(super) fn on_observation(&mut self, observed: &ObservedState) {
        let has_tables = !observed.firewall.objects.is_empty();
        if self.has_tables && !has_tables {
            self.tables_lost_at = Some(Instant::now());
        }
        self.has_tables = has_tables;
    }

    /// Logs steps before they are executed. Counts them as a repair if the last pass had left nothing to do.
    pub(super) fn on_steps(&mut self, steps: &[Step]) {
        if !self.is_applied {
            return log_steps(steps);
        }
        self.repairs += 1;
        log_repair(steps);
    }

    pub(super) const fn is_bridge_full(&self) -> bool {
        self.is_bridge_full
    }

    pub(super) const fn set_bridge_full(&mut self, is_full: bool) {
        self.is_bridge_full = is_full;
    }

    /// Sets the result of a pass, and logs the new problems.
    pub(super) fn set_problems(&mut self, problems: Vec<Problem>) {
        let problems = abridge(problems);
        for problem in problems.iter().filter(|problem| !self.problems.contains(problem)) {
            tracing::warn!(problem = %problem.text, "cannot apply the node's network state");
        }
        self.is_applied = problems.is_empty();
        self.problems = problems;
    }

    /// Forgets the problems of a pod's port.
    pub(super) fn remove_problems_of(&mut self, port: &str) {
        self.problems.retain(|problem| !problem.concerns(port));
    }

    /// Sets the routes of other programs that overlap the range, and logs the new ones.
    pub(super) fn set_overlapping_routes(&mut self, routes: Vec<AssessedOverlap>) {
        for route in routes.iter().filter(|route| !self.overlapping_routes.contains(route)) {
            tracing::warn!(reason = %route, "found a conflicting route");
        }
        self.overlapping_routes = routes;
    }

    pub(super) fn snapshot(&self, firewall_warnings: &[String], gates: Option<String>) -> NodeHealth {
        NodeHealth {
            is_applied: self.is_applied,
            problems: self.problems.iter().map(|problem| problem.text.clone()).collect(),
            repairs: self.repairs,
            tables_lost_at: self.tables_lost_at,
            passes: self.passes,
            complete_passes: self.complete_passes,
            is_bridge_full: self.is_bridge_full,
            gates,
            foreign_firewall: firewall_warnings.to_vec(),
            foreign_routes: self.overlapping_routes.iter().map(ToString::to_string).collect(),
        }
    }
}

/// Limits the problems that concern no pod, because each peer can have several. Those of pods all stay,
/// because a request to detach a pod (CNI DEL) returns that pod's problem.
fn abridge(all: Vec<Problem>) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut of_node = 0;
    for problem in all {
        if problem.port.is_none() {
            of_node += 1;
            if of_node > MAX_LISTED {
                continue;
            }
        }
        problems.push(problem);
    }
    if of_node > MAX_LISTED {
        problems.push(Problem { port: None, text: format!("{} more problems", of_node - MAX_LISTED) });
    }
    problems
}

pub(super) fn log_steps(steps: &[Step]) {
    for step in steps {
        tracing::debug!(%step, "changing kernel state");
    }
}

fn log_repair(steps: &[Step]) {
    let (listed, others) = steps.split_at(steps.len().min(MAX_LISTED));
    for step in listed {
        tracing::warn!(%step, steps = steps.len(), "restoring kernel state that another program changed");
    }
    log_steps(others);
}
