//! Judges the routes through other nodes as far as their exit nodes. No test packet goes further.
//!
//! A route works from a node if that node has chosen an exit node, which reports that it serves the route, and
//! if the path to that exit node has passed its test.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_proto::PeerName;
use weave_proto::local::status::{RouteStatus, Severity};
use weave_proto::peer::check::PathProblem;
use weave_status::routes::{failures, is_confirmed, remedy};

use super::advice::problem_name;
use super::{Line, MAX_LINES, Summary};

/// What is wrong with a route. Nodes with equal faults share a row.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RouteFault {
    severity: Severity,
    problem: &'static str,
    reason: String,
    help: String,
}

impl Summary {
    /// Returns a row for each fault of a route, the errors first.
    pub(super) fn faulty_routes(&self) -> Vec<Line> {
        let mut nodes: BTreeMap<RouteFault, BTreeSet<PeerName>> = BTreeMap::new();
        for (peer, state) in self.route_states() {
            for fault in self.route_faults(peer, state) {
                nodes.entry(fault).or_default().insert(peer);
            }
        }
        let lines = nodes.into_iter().take(MAX_LINES).map(|(fault, peers)| {
            let RouteFault { severity, problem, reason, help } = fault;
            Line { severity, nodes: self.label_list(&peers), problem, reason, help }
        });
        lines.collect()
    }

    /// Says for each route which exit nodes it has reached, and from how many nodes.
    pub(super) fn write_working_routes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut working: BTreeMap<(String, &str), usize> = BTreeMap::new();
        for (peer, state) in self.route_states() {
            let has_error =
                self.route_faults(peer, state).iter().any(|fault| fault.severity == Severity::Error);
            if let Some(exit) = state.active.as_ref().filter(|_| !has_error) {
                *working.entry((state.route.to_string(), &exit.node)).or_default() += 1;
            }
        }
        for ((route, exit), count) in working {
            let nodes = if count == 1 { "node" } else { "nodes" };
            let text =
                format!("The route to {route} works as far as its exit node {exit}, from {count} {nodes}.");
            writeln!(f, "{}", weave_status::render::clean(&text))?;
        }
        Ok(())
    }

    fn route_states(&self) -> impl Iterator<Item = (PeerName, &RouteStatus)> {
        self.routes.iter().flat_map(|(&peer, routes)| routes.iter().map(move |state| (peer, state)))
    }

    fn route_faults(&self, peer: PeerName, state: &RouteStatus) -> Vec<RouteFault> {
        let fault = |severity, problem, reason: &str, help| RouteFault {
            severity,
            problem,
            reason: format!("{}: {reason}", state.route),
            help,
        };
        let broken = |reason: &str, help| fault(Severity::Error, "a route does not work", reason, help);

        let mut faults = Vec::new();
        faults.extend(state.problems.iter().map(|text| broken(text, "see `weave status` there".to_owned())));
        let failures = failures(state);
        let help = remedy(state, self.is_locked);
        let Some(exit) = state.active.as_ref().filter(|_| is_confirmed(state)) else {
            faults.push(broken(
                if failures.is_empty() { "no exit node has answered yet" } else { &failures },
                help,
            ));
            return faults;
        };
        if !failures.is_empty() {
            faults.push(fault(Severity::Warning, "a route has lost an exit node", &failures, help));
        }
        if let Some(problem) = exit.peer.and_then(|exit| self.failure_between(peer, exit)) {
            let reason = format!("on the path to {}, {}", exit.node, problem_name(problem));
            faults.push(broken(&reason, "see the row about that path".to_owned()));
        }
        faults
    }

    /// Returns the fault that `from` has found on its path to `to`, unless packets pass in spite of it.
    fn failure_between(&self, from: PeerName, to: PeerName) -> Option<PathProblem> {
        let report = self.answers.get(&from)?.as_ref().ok()?;
        let mut problems =
            report.findings.iter().filter(|finding| finding.peer == to).map(|finding| finding.problem);
        problems.find(|problem| {
            matches!(problem, PathProblem::NoReply | PathProblem::LargePacketsLost | PathProblem::NoData)
        })
    }
}
