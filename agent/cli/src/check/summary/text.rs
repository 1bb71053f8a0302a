//! The text of `weave check`: the limited paths, the table of problems, what was tested, and the verdict.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_proto::local::status::Severity;
use weave_proto::peer::check::PathProblem;
use weave_status::render::Table;
use weave_status::selection::MAX_ALL_PAIRS;

use super::{Line, MAX_LINES, Summary};
use crate::check::plan::SAMPLE_GROUP;
use crate::screen::{lay_out, lay_out_results};

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(table) = self.limited_paths() {
            writeln!(f, "{}", lay_out(&table, self.screen))?;
        }
        let lines = self.lines();
        if !lines.is_empty() {
            writeln!(f, "{}", lay_out_results(&problem_table(&lines), self.screen))?;
        }

        self.write_counts(f)?;
        self.write_working_routes(f)?;
        self.write_firewall_notes(f)?;
        if self.plan.is_sample {
            writeln!(f, "{}", self.sample_note())?;
        }

        // `Error` sorts before `Warning`.
        let worst = lines.iter().map(|line| line.severity).min();
        self.write_encryption_notes(f, worst)?;
        writeln!(f, "{}", self.verdict(worst))
    }
}

impl Summary {
    fn tested_paths(&self) -> usize {
        self.reports().map(|(_, report)| report.tested).sum()
    }

    fn write_counts(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = self.reports().count();
        writeln!(
            f,
            "{nodes} of {} nodes tested {}.",
            self.answers.len(),
            counted_paths(self.tested_paths())
        )?;

        let ipv6: usize = self.reports().map(|(_, report)| report.ipv6).sum();
        if ipv6 > 0 {
            let verb = if ipv6 == 1 { "was" } else { "were" };
            writeln!(f, "{} {verb} also tested with IPv6.", counted_paths(ipv6))?;
        }
        Ok(())
    }

    /// Says how many paths are encrypted, if any is. Unless the `worst` problem is an error, also says how many
    /// are not.
    fn write_encryption_notes(&self, f: &mut fmt::Formatter<'_>, worst: Option<Severity>) -> fmt::Result {
        let encrypted: usize = self.reports().map(|(_, report)| report.encrypted).sum();
        if encrypted == 0 {
            return Ok(());
        }
        if self.findings().all(|finding| finding.problem != PathProblem::Readable) {
            let paths = counted_paths(encrypted);
            let pronoun = if encrypted == 1 { "it" } else { "them" };
            writeln!(f, "{paths} must be encrypted, and no test packet on {pronoun} was readable.")?;
        }
        if worst == Some(Severity::Error) {
            return Ok(());
        }

        // A node that requires encryption can still have unencrypted paths, within its trusted subnets.
        let ends = self.reports().filter(|(_, report)| report.encrypted < report.tested);
        let ends = self.label_list(&ends.map(|(peer, _)| peer).collect());
        match self.tested_paths().saturating_sub(encrypted) {
            0 => Ok(()),
            1 => writeln!(f, "1 path does not require encryption. It starts at {ends}."),
            count => writeln!(f, "{count} paths do not require encryption. Their ends are {ends}."),
        }
    }

    fn verdict(&self, worst: Option<Severity>) -> &'static str {
        match worst {
            Some(Severity::Error) => "The check has failed.",
            _ if self.reports().any(|(_, report)| report.firewall.is_none()) => {
                "The paths between the nodes work, but it is unknown whether pods can use them."
            }
            _ if self.has_pair_without_tcp() => {
                "Pings pass, but TCP is untested between some nodes. For a full test, let their firewalls \
                 accept TCP from the pod CIDR."
            }
            Some(Severity::Warning) if self.plan.is_sample => "The tested paths work, but see the warnings.",
            Some(Severity::Warning) => "Pods on these nodes can reach each other, but see the warnings.",
            None if self.plan.is_sample => "All is well on the tested paths.",
            None => "All is well: pods on these nodes can reach each other.",
        }
    }

    /// Says which tests concerning firewalls were left out.
    fn write_firewall_notes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let closed = self.closed_nodes();
        if !closed.is_empty() {
            writeln!(
                f,
                "Paths to {} were tested without TCP, because a firewall there closes the node's own ports.",
                self.label_list(&closed)
            )?;
        }

        let untested = self.reports().filter(|(_, report)| report.firewall.is_none());
        let untested: BTreeSet<_> = untested.map(|(peer, _)| peer).collect();
        if !untested.is_empty() {
            writeln!(
                f,
                "The agents of {} could not test whether a firewall drops packets of pods: check again, or test \
                 two pods with `weave trace`.",
                self.label_list(&untested)
            )?;
        }
        Ok(())
    }

    /// Returns whether two nodes have exchanged no data by TCP. One connection is enough, because its data go
    /// both ways.
    fn has_pair_without_tcp(&self) -> bool {
        let mut refused = BTreeSet::new();
        for (from, report) in self.reports() {
            let findings =
                report.findings.iter().filter(|finding| finding.problem == PathProblem::NodeFirewall);
            refused.extend(findings.map(|finding| (from, finding.peer)));
        }
        // A node without a report has not confirmed a connection in the other direction.
        let has_report = |peer| matches!(self.answers.get(&peer), Some(Ok(_)));
        refused.iter().any(|&(from, to)| refused.contains(&(to, from)) || !has_report(to))
    }

    /// Returns the table of the paths that cross a NAT or use TCP, one line per pair. `None` if there are
    /// none.
    fn limited_paths(&self) -> Option<Table> {
        let mut pairs = BTreeMap::new();
        for (from, report) in self.reports() {
            for path in &report.limited {
                let mut ends = [self.label(from), self.label(path.peer)];
                ends.sort();
                pairs.entry(ends.join(" <-> ")).or_insert(path);
            }
        }
        if pairs.is_empty() {
            return None;
        }

        let mut table = Table::default();
        table.row(["NODES", "BEST POSSIBLE PATH", "REASON"].map(str::to_owned));
        for (nodes, path) in pairs.iter().take(MAX_LINES) {
            let route = match path.via {
                Some(relay) => format!("relay through {}", self.label(relay)),
                None => format!("direct, {}", path.method),
            };
            table.row([nodes.clone(), route, path.reason.clone()]);
        }
        if pairs.len() > MAX_LINES {
            table.row([format!("{} more pairs", pairs.len() - MAX_LINES), "see --json".to_owned()]);
        }
        Some(table)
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
                nodes.saturating_sub(self.plan.chosen.len())
            )
        }
    }
}

fn problem_table(lines: &[Line]) -> Table {
    let mut table = Table::default();
    table.row(["", "NODES", "PROBLEM", "REASON", "WHAT HELPS"].map(str::to_owned));
    for line in lines {
        let severity = match line.severity {
            Severity::Error => "FAILED",
            Severity::Warning => "warning",
        };
        table.row([severity, &line.nodes, line.problem, &line.reason, &line.help].map(str::to_owned));
    }
    table
}

fn counted_paths(count: usize) -> String {
    if count == 1 { "1 path".to_owned() } else { format!("{count} paths") }
}
