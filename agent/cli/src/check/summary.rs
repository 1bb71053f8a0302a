//! Turns the reports of all nodes into the table of `weave check`: the nodes, the problem, its reason, and what helps.
//!
//! A problem on many paths of one node gets one line. The first line names the node with the most affected paths, and
//! the nodes at the other ends of these paths. The same rule is then applied to the remaining paths.
//!
//! A node is *missing* if its agent sent no report. It is also *silent* if it answered no test packet of the other nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Value, json};
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::{PlaintextPeers, ProblemCategory, Severity};
use weave_proto::peer::check::{CheckReport, Finding, FirewallDrop, PathProblem};
use weave_proto::ports::SLEEVE_PORT;
use weave_proto::text::abridged;
use weave_proto::{Names, PeerName};
use weave_settings::table::MTU;
use weave_status::encryption;
use weave_status::render::Table;
use weave_status::selection::MAX_ALL_PAIRS;

use super::plan::{CheckPlan, SAMPLE_GROUP};
use crate::health::{self, MeshHealth, SharedProblem};
use crate::screen::{Screen, lay_out};

/// The most nodes that one line names.
pub(super) const MAX_NAMES: usize = 4;

/// The most lines that name nodes with one problem. A last line counts the other paths. A mesh of 33 nodes never needs it.
const MAX_LINES: usize = 32;

/// The report of each node, or the reason why there is none.
pub(super) type Answers = BTreeMap<PeerName, Result<CheckReport, Failure>>;

/// The paths with one problem: the two ends of each, in the order of their names, and the reason.
type FaultyPaths<'a> = BTreeMap<[PeerName; 2], &'a str>;

pub(super) struct Summary {
    /// All nodes of the mesh, each with the unique name by which the table shows it.
    pub(super) labels: BTreeMap<PeerName, String>,
    pub(super) answers: Answers,
    pub(super) health: MeshHealth,
    pub(super) plan: CheckPlan,
    /// The nodes without encryption, if other nodes have it.
    pub(super) plaintext: Option<PlaintextPeers>,
    /// The ports that advice names.
    pub(super) ports: &'static Names,
    pub(super) is_locked: bool,
    pub(super) screen: Option<Screen>,
}

#[derive(Debug, PartialEq, Eq)]
struct Line {
    is_warning: bool,
    nodes: String,
    problem: &'static str,
    reason: String,
    help: String,
}

impl Summary {
    /// Returns whether pods of all nodes can reach each other as they should.
    pub(super) fn is_ok(&self) -> bool {
        self.lines().iter().all(|line| line.is_warning)
    }

    pub(super) fn to_json(&self) -> Value {
        let to_json = |Line { is_warning, nodes, problem, reason, help }| {
            let severity = if is_warning { "warning" } else { "error" };
            json!({ "severity": severity, "nodes": nodes, "problem": problem, "reason": reason, "help": help })
        };
        let lines: Vec<Value> = self.lines().into_iter().map(to_json).collect();
        let reports: BTreeMap<String, Value> = self
            .answers
            .iter()
            .map(|(peer, answer)| match answer {
                Ok(report) => (peer.to_string(), json!(report)),
                Err(failure) => (peer.to_string(), json!({ "failed": failure })),
            })
            .collect();
        json!({ "ok": self.is_ok(), "sample": self.plan.is_sample, "problems": lines, "reports": reports })
    }

    fn reports(&self) -> impl Iterator<Item = (PeerName, &CheckReport)> {
        self.answers.iter().filter_map(|(&peer, answer)| Some((peer, answer.as_ref().ok()?)))
    }

    fn label(&self, peer: PeerName) -> String {
        self.labels.get(&peer).cloned().unwrap_or_else(|| peer.to_string())
    }

    /// Returns a list of the nodes' labels. A long one is cut.
    fn list(&self, peers: &BTreeSet<PeerName>) -> String {
        let mut labels: Vec<String> = peers.iter().map(|&peer| self.label(peer)).collect();
        labels.sort();
        abridged(labels, MAX_NAMES)
    }

    fn lines(&self) -> Vec<Line> {
        let mut lines = self.missing_nodes();
        lines.extend(self.dropping_firewalls());
        let closed = self.closed_nodes();
        let mut by_problem: BTreeMap<PathProblem, FaultyPaths<'_>> = BTreeMap::new();
        for (from, report) in self.reports() {
            for Finding { peer, problem, reason } in &report.findings {
                if *problem == PathProblem::NodeFirewall && closed.contains(peer) {
                    continue;
                }
                // A missing node has its own line, which explains the problems on its paths. Readable packets still count.
                let is_missing = matches!(self.answers.get(peer), Some(Err(_)));
                if !is_missing || *problem == PathProblem::Readable {
                    let ends = [from.min(*peer), from.max(*peer)];
                    by_problem.entry(*problem).or_default().insert(ends, reason);
                }
            }
        }
        for (problem, paths) in by_problem {
            lines.extend(self.lines_by_node(problem, paths));
        }
        lines.extend(self.unencrypted_pairs());
        lines.extend(self.problems_of_nodes());
        lines.sort_by_key(|line| line.is_warning);
        lines
    }

    /// Returns the problems that the nodes report themselves, except for those of paths, which the check has just tested.
    fn problems_of_nodes(&self) -> Vec<Line> {
        let tested = [
            ProblemCategory::NoPath,
            ProblemCategory::UnreachablePeers,
            ProblemCategory::SlowPath,
            ProblemCategory::FailedConnections,
        ];
        let mut groups = health::by_problem(&self.health);
        groups.retain(|problem, _| !tested.contains(&problem.category));
        for (problem, peers) in &mut groups {
            peers.retain(|&peer| !self.repeats_firewall_test(peer, problem));
        }
        groups.retain(|_, peers| !peers.is_empty());
        let lines = groups.into_iter().take(MAX_LINES).map(|(problem, peers)| Line {
            is_warning: problem.severity == Severity::Warning,
            nodes: self.list(&peers),
            problem: "its status has a problem",
            reason: problem.text,
            help: problem.remedy.unwrap_or_else(|| "see `weave status` there".to_owned()),
        });
        lines.collect()
    }

    /// Returns whether a warning in a node's status describes a drop that its firewall test has found, too.
    /// Such a warning has no category of its own, but it quotes the reason of the drop.
    fn repeats_firewall_test(&self, peer: PeerName, problem: &SharedProblem) -> bool {
        let Some(Ok(CheckReport { firewall: Some(firewall), .. })) = self.answers.get(&peer) else {
            return false;
        };
        problem.severity == Severity::Warning
            && firewall.drops.iter().any(|dropped| problem.text.contains(&dropped.reason))
    }

    fn unencrypted_pairs(&self) -> Option<Line> {
        let peers = self.plaintext.as_ref().filter(|peers| peers.has_pair())?;
        Some(Line {
            is_warning: true,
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
        let line = |(dropped, peers): (&FirewallDrop, _)| Line {
            is_warning: !dropped.separates_pods,
            nodes: self.list(&peers),
            problem: "its firewall drops packets",
            reason: dropped.reason.clone(),
            help: dropped.help.clone(),
        };
        nodes.into_iter().map(line).collect()
    }

    /// Returns the nodes that kept the test connection out because they close all other ports, too. That is no fault.
    fn closed_nodes(&self) -> BTreeSet<PeerName> {
        let findings = self.reports().flat_map(|(_, report)| &report.findings);
        let refusing: BTreeSet<_> =
            findings.filter(|it| it.problem == PathProblem::NodeFirewall).map(|it| it.peer).collect();
        let closed =
            self.reports().filter(|(_, report)| report.firewall.as_ref().is_some_and(|it| it.closes_node));
        closed.map(|(peer, _)| peer).filter(|peer| refusing.contains(peer)).collect()
    }

    /// Returns whether two nodes have exchanged no data by TCP. One connection is enough, because its data go both ways.
    fn has_pair_without_tcp(&self) -> bool {
        let mut refused = BTreeSet::new();
        for (from, report) in self.reports() {
            let findings = report.findings.iter().filter(|it| it.problem == PathProblem::NodeFirewall);
            refused.extend(findings.map(|finding| (from, finding.peer)));
        }
        refused
            .iter()
            .any(|&(from, to)| refused.contains(&(to, from)) || !matches!(self.answers.get(&to), Some(Ok(_))))
    }

    /// Says which tests concerning firewalls were left out.
    fn write_firewall_notes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let closed = self.list(&self.closed_nodes());
        if !closed.is_empty() {
            writeln!(
                f,
                "Paths to {closed} were tested without TCP, because a firewall there closes the node's own ports."
            )?;
        }
        let untested = self.reports().filter(|(_, report)| report.firewall.is_none());
        let untested = self.list(&untested.map(|(peer, _)| peer).collect());
        if !untested.is_empty() {
            writeln!(
                f,
                "The agents of {untested} could not test whether a firewall drops packets of pods: `weave status` there says why, unless they run 0.2.0."
            )?;
        }
        Ok(())
    }

    /// Returns a line per reason why nodes did not take part. If the operator has chosen nodes, it leaves out the others.
    fn missing_nodes(&self) -> Vec<Line> {
        let mut groups: BTreeMap<(FailureCode, &str, bool), BTreeSet<PeerName>> = BTreeMap::new();
        let is_chosen = |peer: &PeerName| self.plan.chosen.is_empty() || self.plan.chosen.contains(peer);
        for (&peer, answer) in self.answers.iter().filter(|(peer, _)| is_chosen(peer)) {
            if let Err(failure) = answer {
                let key = (failure.code, failure.message.as_str(), self.is_silent(peer));
                groups.entry(key).or_default().insert(peer);
            }
        }
        let mut lines = Vec::new();
        for ((code, message, is_silent), peers) in groups {
            let nodes = self.list(&peers);
            let reason = message.to_owned();
            let problem = problem_of_missing(code, is_silent);
            let help = help_for_missing(code, is_silent, self.ports.control_port, self.is_locked);
            lines.push(Line { is_warning: false, nodes, problem, reason, help });
        }
        lines
    }

    /// Returns whether other nodes have tested the path to this one, and none got a reply.
    fn is_silent(&self, peer: PeerName) -> bool {
        let is_no_reply = |it: &Finding| it.peer == peer && it.problem == PathProblem::NoReply;
        let testers = self.plan.groups.iter().filter(|group| group.contains(&peer)).flatten();
        let mut reports = testers.filter_map(|tester| self.answers.get(tester)?.as_ref().ok()).peekable();
        reports.peek().is_some() && reports.all(|report| report.findings.iter().any(is_no_reply))
    }

    /// Returns lines for the paths with one problem. Each names one node and the other ends of its paths.
    fn lines_by_node(&self, problem: PathProblem, mut paths: FaultyPaths<'_>) -> Vec<Line> {
        let mut lines = Vec::new();
        while let Some((node, others)) = self.most_affected(&paths) {
            let first_path = paths.iter().find(|(ends, _)| ends.contains(&node));
            let reason = first_path.map_or("", |(_, &reason)| reason).to_owned();
            let (name, help) = explain(problem, self.ports, self.is_locked);
            let line = |nodes| Line { is_warning: problem.is_warning(), nodes, problem: name, reason, help };
            if lines.len() == MAX_LINES {
                lines.push(line(format!("{} more pairs", paths.len())));
                break;
            }
            let affects_all = others.len() > 1 && others.len() + 1 == self.labels.len();
            let other_ends = if affects_all { "all others".to_owned() } else { self.list(&others) };
            lines.push(line(format!("{} <-> {other_ends}", self.label(node))));
            paths.retain(|ends, _| !ends.contains(&node));
        }
        lines
    }

    /// Returns the node that is an end of the most paths, with the other ends. In a tie, the first label wins.
    fn most_affected(&self, paths: &FaultyPaths<'_>) -> Option<(PeerName, BTreeSet<PeerName>)> {
        let mut counts: BTreeMap<PeerName, usize> = BTreeMap::new();
        for &end in paths.keys().flatten() {
            *counts.entry(end).or_default() += 1;
        }
        let (node, _) = counts.into_iter().max_by_key(|&(peer, count)| (count, Reverse(self.label(peer))))?;
        let other_end = |&[one, other]: &[PeerName; 2]| if one == node { other } else { one };
        Some((node, paths.keys().filter(|ends| ends.contains(&node)).map(other_end).collect()))
    }

    /// Returns the table of the paths that cross a NAT or use TCP, one line per pair. `None` if there are none.
    fn limited_paths(&self) -> Option<Table> {
        let mut pairs = BTreeMap::new();
        for (from, report) in self.reports() {
            for path in &report.limited {
                let mut ends = [self.label(from), self.label(path.peer)];
                ends.sort();
                pairs.entry(ends.join(" <-> ")).or_insert(path);
            }
        }
        let mut table = Table::default();
        table.row(["NODES", "BEST POSSIBLE PATH", "REASON"].map(str::to_owned));
        for (nodes, path) in pairs.iter().take(MAX_LINES) {
            let way = match path.via {
                Some(relay) => format!("relay through {}", self.label(relay)),
                None => format!("direct, {}", path.method),
            };
            table.row([nodes.clone(), way, path.reason.clone()]);
        }
        if pairs.len() > MAX_LINES {
            table.row([format!("{} more pairs", pairs.len() - MAX_LINES), "see --json".to_owned()]);
        }
        (!pairs.is_empty()).then_some(table)
    }

    /// Says which paths a sample has, and how to test others.
    fn sample_note(&self) -> String {
        let nodes = self.labels.len();
        if self.plan.chosen.is_empty() {
            format!(
                "This is a sample of all {} paths: those within groups of up to {SAMPLE_GROUP} nodes. `weave check NODE…` tests \
                 more paths of certain nodes.",
                nodes * nodes.saturating_sub(1)
            )
        } else {
            format!(
                "This is a sample: the paths between the named nodes, and those to {MAX_ALL_PAIRS} of the {} others. --all tests \
                 the rest, too.",
                nodes - self.plan.chosen.len()
            )
        }
    }
}

fn counted_paths(count: usize) -> String {
    if count == 1 { "1 path".to_owned() } else { format!("{count} paths") }
}

const fn problem_of_missing(code: FailureCode, is_silent: bool) -> &'static str {
    if is_silent {
        "no answer from node and agent"
    } else if matches!(code, FailureCode::Unreachable | FailureCode::TimedOut) {
        "no answer from its agent"
    } else {
        "not tested by its agent"
    }
}

fn help_for_missing(code: FailureCode, is_silent: bool, port: u16, is_locked: bool) -> String {
    let command = if is_locked { "`weave revoke` on the admin node" } else { "`weave rmpeer`" };
    let help = if code == FailureCode::Unreachable && is_silent {
        &format!(
            "start the node and its agent, or open UDP {port}; only if the node is gone for good, run {command}"
        )
    } else if code == FailureCode::Unreachable {
        "start the agent; pods on this node may still be connected"
    } else if code == FailureCode::Unsupported {
        "update the agent, then check again"
    } else if code == FailureCode::Refused || code == FailureCode::Busy {
        "check again in a minute"
    } else {
        "see the log of the agent"
    };
    help.to_owned()
}

/// Returns the name of a problem, and what helps.
fn explain(problem: PathProblem, ports: &Names, is_locked: bool) -> (&'static str, String) {
    let Names { control_port, vxlan_port, .. } = ports;
    let open_ports = format!("open UDP {control_port}, {vxlan_port} and {SLEEVE_PORT} between the nodes");
    let set_mtu = MTU.advice_for_all("BYTES", is_locked);
    let lower_mtu =
        format!("raise the MTU of the network between the nodes, or lower that of pods: {set_mtu}");
    let (name, help) = match problem {
        PathProblem::Readable => (
            "packets are readable, but must be encrypted",
            "stop the pods that need protection, and report this fault of weave",
        ),
        PathProblem::NoReply => ("no packet arrives", open_ports.as_str()),
        PathProblem::LargePacketsLost => ("large packets are lost", lower_mtu.as_str()),
        PathProblem::NoData => ("connections carry no data", "see the logs of both agents"),
        PathProblem::Ipv6Lost => (
            "IPv6 packets are lost",
            "see `weave status` on both nodes, and their rules in ip6tables; pods are not affected if only the chain INPUT drops \
             pings from the range",
        ),
        PathProblem::NodeFirewall => (
            "a node drops connections to itself, or the path drops TCP",
            "nothing for pods if the node's own firewall is the cause; `weave trace` tests a connection between two pods",
        ),
        PathProblem::NotTested => {
            ("no TCP connection tested", "check again; then see the logs of both agents")
        }
        PathProblem::SmallPackets => {
            ("only smaller packets fit", "raise the MTU of the network between the nodes")
        }
        PathProblem::SlowMethod => ("slow method", "open these UDP ports between the nodes"),
        PathProblem::Other => ("a problem that this version does not know", "update weave on this node"),
    };
    (name, help.to_owned())
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(table) = self.limited_paths() {
            writeln!(f, "{}", lay_out(&table, self.screen))?;
        }
        let lines = self.lines();
        if !lines.is_empty() {
            let mut table = Table::default();
            table.row(["", "NODES", "PROBLEM", "REASON", "WHAT HELPS"].map(str::to_owned));
            for line in &lines {
                let severity = if line.is_warning { "warning" } else { "FAILED" };
                let cells = [severity, &line.nodes, line.problem, &line.reason, &line.help];
                table.row(cells.map(str::to_owned));
            }
            writeln!(f, "{}", lay_out(&table, self.screen))?;
        }
        let tested: usize = self.reports().map(|(_, report)| report.tested).sum();
        let encrypted: usize = self.reports().map(|(_, report)| report.encrypted).sum();
        let nodes = self.reports().count();
        writeln!(f, "{nodes} of {} nodes tested {}.", self.answers.len(), counted_paths(tested))?;
        let ipv6: usize = self.reports().map(|(_, report)| report.ipv6).sum();
        if ipv6 > 0 {
            let verb = if ipv6 == 1 { "was" } else { "were" };
            writeln!(f, "{} {verb} also tested with IPv6.", counted_paths(ipv6))?;
        }
        self.write_firewall_notes(f)?;
        if self.plan.is_sample {
            writeln!(f, "{}", self.sample_note())?;
        }
        let mut findings = self.reports().flat_map(|(_, report)| &report.findings);
        if encrypted > 0 && findings.all(|finding| finding.problem != PathProblem::Readable) {
            let paths = counted_paths(encrypted);
            let pronoun = if encrypted == 1 { "it" } else { "them" };
            writeln!(f, "{paths} must be encrypted, and no test packet on {pronoun} was readable.")?;
        }
        let has_failed = lines.iter().any(|line| !line.is_warning);
        // This also names the nodes that trust each other's subnets.
        if !has_failed && (1..tested).contains(&encrypted) {
            let ends = self.reports().filter(|(_, report)| report.encrypted < report.tested);
            let ends = self.list(&ends.map(|(peer, _)| peer).collect());
            match tested - encrypted {
                1 => writeln!(f, "1 path does not require encryption. It starts at {ends}.")?,
                count => writeln!(f, "{count} paths do not require encryption. Their ends are {ends}.")?,
            }
        }
        let has_warnings = !lines.is_empty();
        let result = match (self.plan.is_sample, has_warnings) {
            _ if has_failed => "The check has failed.",
            _ if self.has_pair_without_tcp() => {
                "Pings pass, but TCP is untested between some nodes. For a full test, let their firewalls accept TCP from the pod CIDR."
            }
            (true, false) => "All is well on the tested paths.",
            (true, true) => "The tested paths work, but see the warnings.",
            (false, false) => "All is well: pods on these nodes can reach each other.",
            (false, true) => "Pods on these nodes can reach each other, but see the warnings.",
        };
        writeln!(f, "{result}")
    }
}

#[cfg(test)]
mod tests;
