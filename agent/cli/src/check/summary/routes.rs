//! Judges the routes through other nodes as far as their exit nodes. No test packet goes further.
//!
//! A route works from a node if that node has chosen an exit node, which has just confirmed that it serves the route,
//! and if the path to that exit node has passed its test.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_proto::local::status::{RouteStatus, Severity};
use weave_proto::peer::check::PathProblem;
use weave_proto::peer::exits::Uplink;
use weave_proto::text::abridged;
use weave_proto::{Cidr, PeerName};
use weave_status::routes::{Family, failures, families, is_confirmed, lost_family, remedy};

use super::advice::problem_name;
use super::{Line, MAX_LINES, MAX_NAMES, Summary};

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

    /// Says for each route which exit nodes it has reached, from how many nodes, and where it leaves them.
    pub(super) fn write_working_routes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut working: BTreeMap<(String, String), usize> = BTreeMap::new();
        for (peer, state) in self.route_states() {
            if self.route_faults(peer, state).iter().all(|fault| fault.severity != Severity::Error) {
                for sentences in describe_working(state) {
                    *working.entry(sentences).or_default() += 1;
                }
            }
        }
        for ((result, uplinks), count) in working {
            let nodes = if count == 1 { "node" } else { "nodes" };
            writeln!(
                f,
                "{}",
                weave_status::render::clean(&format!("{result}, from {count} {nodes}.{uplinks}"))
            )?;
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
        faults.extend(state.errors.iter().map(|text| broken(text, "see `weave status` there".to_owned())));
        let failures = failures(state);
        let help = remedy(state, self.is_locked);
        if !is_confirmed(state) {
            faults.push(broken(
                if failures.is_empty() { "no exit node has answered yet" } else { &failures },
                help,
            ));
            return faults;
        }
        if let Some(family) = lost_family(state) {
            faults.push(broken(&format!("for {family}, {failures}"), help));
        } else if !failures.is_empty() {
            faults.push(fault(Severity::Warning, "a route has lost an exit node", &failures, help));
        }
        for exit in state.active.iter().chain(families(state).into_iter().filter_map(|family| family.active))
        {
            if let Some(problem) = exit.peer.and_then(|exit| self.failure_between(peer, exit)) {
                let reason = format!("on the path to {}, {}", exit.node, problem_name(problem));
                faults.push(broken(&reason, "see the row about that path".to_owned()));
            }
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

/// Returns for each family of a route what the check has found, and the sentence about the exit node's devices.
fn describe_working(state: &RouteStatus) -> Vec<(String, String)> {
    let route = &state.route;
    let through = |subject: String, exit: &str, family: Option<Cidr>| {
        let uplinks =
            state.exits.iter().filter(|status| status.node == exit).flat_map(|status| &status.uplinks);
        let uplinks = uplinks.filter(|uplink| family.is_none_or(|family| family.includes(uplink.network)));
        let devices = BTreeSet::from_iter(uplinks.map(describe_uplink));
        let leaves = if devices.is_empty() {
            String::new()
        } else {
            format!(" It leaves by {}.", abridged(devices, MAX_NAMES))
        };
        (format!("{subject} works as far as its exit node {exit}"), leaves)
    };
    let families = families(state);
    if families.is_empty() {
        return Vec::from_iter(
            state.active.iter().map(|exit| through(format!("The route to {route}"), &exit.node, None)),
        );
    }
    let describe = |Family { name, network, active }: Family<'_>| match active {
        Some(exit) => through(format!("For {name}, the route to {route}"), &exit.node, Some(network)),
        None => {
            (format!("The route to {route} refuses {name}"), format!(" None of its exit nodes has {name}."))
        }
    };
    families.into_iter().map(describe).collect()
}

fn describe_uplink(Uplink { network, device, source, is_by_default_route }: &Uplink) -> String {
    let gateway = if *is_by_default_route && network.prefix() > 0 { " (the default route)" } else { "" };
    let source = source.map(|source| format!(" as {source}")).unwrap_or_default();
    format!("{device}{gateway}{source}")
}
