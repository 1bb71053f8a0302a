//! Turns the reports of all nodes into the table of `weave check`: the nodes, the problem, its reason, and
//! what helps.
//!
//! A problem on many paths of one node gets one line. The first line names the node with the most affected
//! paths, and the nodes at the other ends of these paths. The same rule is then applied to the remaining
//! paths.
//!
//! A node is *missing* if its agent sent no report. It is also *silent* if it answered no test packet of the
//! other nodes.

mod advice;
mod json;
mod routes;
#[cfg(test)]
mod tests;
mod text;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use weave_proto::local::control::Failure;
use weave_proto::local::status::{PlaintextPeers, ProblemCategory, RouteStatus, Severity};
use weave_proto::peer::check::{CheckReport, Finding, FirewallCheck, FirewallDrop, PathProblem};
use weave_proto::text::abridged;
use weave_proto::{Names, PeerName};
use weave_status::encryption;

use self::advice::{Absence, problem_help, problem_name};
use super::plan::CheckPlan;
use crate::completion::is_plain;
use crate::health::{self, MeshHealth, SharedProblem};
use crate::screen::Screen;

/// The most nodes that one line names.
pub(super) const MAX_NAMES: usize = 4;

/// The most lines of one kind, so that the tables of a large mesh stay readable.
const MAX_LINES: usize = 32;

/// The report of each node, or the reason why there is none.
pub(super) type Answers = BTreeMap<PeerName, Result<CheckReport, Failure>>;

/// The paths with one problem: the two ends of each, in the order of their names, and what was found.
type FaultyPaths<'a> = BTreeMap<[PeerName; 2], &'a Finding>;

/// The results of a check. `Display` writes them as text.
pub(super) struct Summary {
    /// All nodes of the mesh, each with the unique name by which the table shows it.
    pub(super) labels: BTreeMap<PeerName, String>,
    pub(super) answers: Answers,
    pub(super) health: MeshHealth,
    /// The routes through other nodes, as each node applies them.
    pub(super) routes: BTreeMap<PeerName, Vec<RouteStatus>>,
    pub(super) plan: CheckPlan,
    /// The nodes without encryption, if other nodes have it.
    pub(super) plaintext: Option<PlaintextPeers>,
    /// The ports that advice names.
    pub(super) ports: &'static Names,
    pub(super) is_locked: bool,
    pub(super) screen: Option<Screen>,
}

/// A row of the table of problems.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Line {
    severity: Severity,
    nodes: String,
    problem: &'static str,
    reason: String,
    help: String,
}

/// A node whose paths have one problem.
struct AffectedNode<'a> {
    node: PeerName,
    /// The other ends of these paths.
    others: BTreeSet<PeerName>,
    /// The ends and the finding of the first path, which stands for all.
    example: ([PeerName; 2], &'a Finding),
}

impl Summary {
    /// Returns whether the check has found nothing worse than warnings.
    pub(super) fn is_ok(&self) -> bool {
        self.lines().iter().all(|line| line.severity == Severity::Warning)
    }

    fn reports(&self) -> impl Iterator<Item = (PeerName, &CheckReport)> {
        self.answers.iter().filter_map(|(&peer, answer)| Some((peer, answer.as_ref().ok()?)))
    }

    fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.reports().flat_map(|(_, report)| &report.findings)
    }

    /// Returns the result of a node's firewall test. `None` if the node is missing or could not run that
    /// test.
    fn firewall_of(&self, peer: PeerName) -> Option<&FirewallCheck> {
        let report = self.answers.get(&peer)?.as_ref().ok()?;
        report.firewall.as_ref()
    }

    fn label(&self, peer: PeerName) -> String {
        self.labels.get(&peer).cloned().unwrap_or_else(|| peer.to_string())
    }

    /// Returns a node as an argument of a command. Nodes choose their own names, so the peer name replaces one
    /// that a shell would interpret.
    fn command_word(&self, peer: PeerName) -> String {
        let label = self.label(peer);
        if is_plain(&label) { label } else { peer.to_string() }
    }

    /// Returns a list of the nodes' labels. A long one is cut.
    fn label_list(&self, peers: &BTreeSet<PeerName>) -> String {
        let mut labels: Vec<String> = peers.iter().map(|&peer| self.label(peer)).collect();
        labels.sort();
        abridged(labels, MAX_NAMES)
    }

    /// Returns all rows of the table, the errors first.
    fn lines(&self) -> Vec<Line> {
        let mut lines = self.missing_nodes();
        lines.extend(self.dropping_firewalls());
        for (problem, paths) in self.faulty_paths() {
            lines.extend(self.lines_by_node(problem, paths));
        }
        lines.extend(self.faulty_routes());
        lines.extend(self.unencrypted_pairs());
        lines.extend(self.problems_of_nodes());
        lines.sort_by_key(|line| line.severity);
        lines
    }

    /// Groups the paths by their problem. Leaves out the refused connections to [`Self::closed_nodes`].
    fn faulty_paths(&self) -> BTreeMap<PathProblem, FaultyPaths<'_>> {
        let closed = self.closed_nodes();
        let mut by_problem: BTreeMap<PathProblem, FaultyPaths<'_>> = BTreeMap::new();
        for (from, report) in self.reports() {
            for finding @ Finding { peer, problem, .. } in &report.findings {
                if *problem == PathProblem::NodeFirewall && closed.contains(peer) {
                    continue;
                }
                // A missing node has its own line, which explains the problems on its paths. Readable packets
                // still count.
                let is_missing = matches!(self.answers.get(peer), Some(Err(_)));
                if !is_missing || *problem == PathProblem::Readable {
                    let ends = [from.min(*peer), from.max(*peer)];
                    by_problem.entry(*problem).or_default().insert(ends, finding);
                }
            }
        }

        // Loss that only the other end has measured explains a connection without an answer, too.
        let lossy = by_problem.get(&PathProblem::PacketLoss).cloned().unwrap_or_default();
        if let Some(unanswered) = by_problem.get_mut(&PathProblem::NodeFirewall) {
            unanswered.retain(|ends, _| !lossy.contains_key(ends));
        }
        by_problem.retain(|_, paths| !paths.is_empty());
        by_problem
    }

    /// Returns the problems that the nodes report themselves, except for those of paths, which the check has
    /// just tested. Only the worst [`MAX_LINES`] are returned.
    fn problems_of_nodes(&self) -> Vec<Line> {
        let tested = [
            ProblemCategory::NoPath,
            ProblemCategory::UnreachablePeers,
            ProblemCategory::SlowPath,
            ProblemCategory::FailedConnections,
            ProblemCategory::BrokenRoute,
            ProblemCategory::FailedExitNode,
        ];
        let mut groups = health::by_problem(&self.health);
        groups.retain(|problem, _| !tested.contains(&problem.category));
        for (problem, peers) in &mut groups {
            peers.retain(|&peer| !self.repeats_firewall_test(peer, problem));
        }
        groups.retain(|_, peers| !peers.is_empty());

        let lines = groups.into_iter().take(MAX_LINES).map(|(problem, peers)| Line {
            severity: problem.severity,
            nodes: self.label_list(&peers),
            problem: if problem.category == ProblemCategory::PacketLoss {
                // The loss may have ended, so that the check itself has found none.
                "its agent saw packet loss in the last two minutes"
            } else {
                "its status has a problem"
            },
            reason: problem.text,
            help: problem.remedy.unwrap_or_else(|| "see `weave status` there".to_owned()),
        });
        lines.collect()
    }

    /// Returns whether a warning in a node's status describes a drop that its firewall test has found, too.
    ///
    /// The released format of the status has no [`ProblemCategory`] for a firewall's drops. So such a warning
    /// can be recognised only by the reason that it quotes from the same node's test.
    fn repeats_firewall_test(&self, peer: PeerName, problem: &SharedProblem) -> bool {
        let Some(firewall) = self.firewall_of(peer) else { return false };
        problem.severity == Severity::Warning
            && firewall.drops.iter().any(|dropped| problem.text.contains(&dropped.reason))
    }

    fn unencrypted_pairs(&self) -> Option<Line> {
        let peers = self.plaintext.as_ref().filter(|peers| peers.has_pair())?;
        Some(Line {
            severity: Severity::Warning,
            nodes: peers.to_string(),
            problem: "packets between them can travel unencrypted",
            reason: "only other nodes require encryption".to_owned(),
            help: encryption::remedy(self.is_locked),
        })
    }

    /// Returns a line per kind of pods' packets that firewalls drop, with the nodes that do so.
    fn dropping_firewalls(&self) -> Vec<Line> {
        let mut nodes: BTreeMap<&FirewallDrop, BTreeSet<PeerName>> = BTreeMap::new();
        for (peer, report) in self.reports() {
            for dropped in report.firewall.iter().flat_map(|firewall| &firewall.drops) {
                nodes.entry(dropped).or_default().insert(peer);
            }
        }

        let mut lines = Vec::new();
        for (dropped, peers) in nodes {
            lines.push(Line {
                severity: if dropped.separates_pods { Severity::Error } else { Severity::Warning },
                nodes: self.label_list(&peers),
                problem: "its firewall drops",
                reason: dropped.reason.clone(),
                help: dropped.help.clone(),
            });
        }
        lines
    }

    /// Returns the nodes that kept the test connection out because they close all other ports, too. That is
    /// no fault.
    fn closed_nodes(&self) -> BTreeSet<PeerName> {
        let mut closed = BTreeSet::new();
        for finding in self.findings().filter(|finding| finding.problem == PathProblem::NodeFirewall) {
            if self.firewall_of(finding.peer).is_some_and(|firewall| firewall.closes_node) {
                closed.insert(finding.peer);
            }
        }
        closed
    }

    /// Returns a line per reason why nodes did not take part. If the operator has chosen nodes, it leaves out
    /// the others.
    fn missing_nodes(&self) -> Vec<Line> {
        let mut groups: BTreeMap<Absence<'_>, BTreeSet<PeerName>> = BTreeMap::new();
        for (&peer, answer) in &self.answers {
            if let Err(failure) = answer
                && self.plan.is_about(peer)
            {
                let absence = Absence {
                    code: failure.code,
                    message: &failure.message,
                    is_silent: self.is_silent(peer),
                };
                groups.entry(absence).or_default().insert(peer);
            }
        }

        let mut lines = Vec::new();
        for (absence, peers) in groups {
            lines.push(Line {
                severity: Severity::Error,
                nodes: self.label_list(&peers),
                problem: absence.problem(),
                reason: absence.message.to_owned(),
                help: absence.help(self.ports.control_port, self.is_locked),
            });
        }
        lines
    }

    /// Returns whether other nodes have tested the path to this one, and none got a reply.
    fn is_silent(&self, peer: PeerName) -> bool {
        let is_no_reply = |finding: &Finding| finding.peer == peer && finding.problem == PathProblem::NoReply;
        let testers = self.plan.groups.iter().filter(|group| group.contains(&peer)).flatten();
        let mut reports = testers.filter_map(|tester| self.answers.get(tester)?.as_ref().ok()).peekable();
        reports.peek().is_some() && reports.all(|report| report.findings.iter().any(is_no_reply))
    }

    /// Returns lines for the paths with one problem. Each names one node and the other ends of its paths.
    /// After [`MAX_LINES`], a last line counts the remaining paths.
    fn lines_by_node(&self, problem: PathProblem, mut paths: FaultyPaths<'_>) -> Vec<Line> {
        let severity = if problem.is_warning() { Severity::Warning } else { Severity::Error };
        let mut lines = Vec::new();
        let name = problem_name(problem);
        while let Some(AffectedNode { node, others, example: (ends, finding) }) = self.most_affected(&paths) {
            let help =
                problem_help(finding, ends.map(|end| self.command_word(end)), self.ports, self.is_locked);
            let reason = finding.reason.clone();
            if lines.len() == MAX_LINES {
                let nodes = format!("{} more pairs", paths.len());
                lines.push(Line { severity, nodes, problem: name, reason, help });
                break;
            }

            let affects_all = others.len() > 1 && others.len() + 1 == self.labels.len();
            let other_ends = if affects_all { "all others".to_owned() } else { self.label_list(&others) };
            let nodes = format!("{} <-> {other_ends}", self.label(node));
            lines.push(Line { severity, nodes, problem: name, reason, help });
            paths.retain(|ends, _| !ends.contains(&node));
        }
        lines
    }

    /// Returns the node that is an end of the most paths. In a tie, the first label wins.
    fn most_affected<'a>(&self, paths: &FaultyPaths<'a>) -> Option<AffectedNode<'a>> {
        let mut counts: BTreeMap<PeerName, usize> = BTreeMap::new();
        for &end in paths.keys().flatten() {
            *counts.entry(end).or_default() += 1;
        }
        let (node, _) = counts.into_iter().max_by_key(|&(peer, count)| (count, Reverse(self.label(peer))))?;
        let other_end = |&[one, other]: &[PeerName; 2]| if one == node { other } else { one };
        let others = paths.keys().filter(|ends| ends.contains(&node)).map(other_end).collect();
        let (&ends, &finding) = paths.iter().find(|(ends, _)| ends.contains(&node))?;
        Some(AffectedNode { node, others, example: (ends, finding) })
    }
}
