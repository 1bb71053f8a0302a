//! Merges the flows of all nodes into one report, which also names what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::text::abridged;

use crate::clock::{ClockShift, period};
use crate::coverage::{Loss, LossRecord};
use crate::end::{End, EndPool};
use crate::flow::{Flow, FlowKey};
use crate::table::FlowTable;

/// Limits the nodes that are named for one flow or in one warning.
const MAX_NAMED_NODES: usize = 8;
/// The memory of a flow in a report with all its nodes, without its ends and texts.
const FLOW_BYTES: usize = 800;
/// For how many seconds an answer may have travelled. A larger difference is one between the clocks.
const MAX_ANSWER_AGE: u64 = 10;

/// The answer of one node to a query for flows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFlows {
    /// The time to which its log reaches back, plus the time in which it has seen nothing.
    pub(crate) started: u64,
    pub(crate) flows: FlowTable<Sum>,
    /// The positions of the flows with [`Flow::has_late_replies`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) late_replies: BTreeSet<usize>,
    /// Number of connections that are in no flow yet, because they wait for the name of an end.
    pub pending: u64,
    /// The clock to which all times refer. `None` from version 0.2.0, which does not note its losses either.
    pub(crate) now: Option<u64>,
    #[serde(default)]
    pub(crate) losses: Vec<LossRecord>,
}

impl NodeFlows {
    /// Moves all times to the clock that shows `now`.
    #[must_use]
    pub fn on_clock(mut self, now: u64) -> Self {
        let Some(then) = self.now.filter(|then| then.abs_diff(now) > MAX_ANSWER_AGE) else { return self };
        let shift = ClockShift::between(then, now);
        let of_flows = self.flows.values_mut().flat_map(|Sum { first, last, .. }| [first, last]);
        let of_losses = self.losses.iter_mut().map(|record| &mut record.until);
        for time in of_flows.chain(of_losses).chain([&mut self.started]) {
            *time = shift.apply(*time);
        }
        Self { now: Some(now), ..self }
    }
}

/// The number of a flow's connections in the period, and its first and last time.
/// It is sent as an array, so the order of the fields is part of the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(crate) struct Sum {
    pub(crate) connections: u64,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl Sum {
    fn merge(&mut self, other: Self) {
        self.connections = self.connections.saturating_add(other.connections);
        self.first = self.first.min(other.first);
        self.last = self.last.max(other.last);
    }
}

impl Serialize for Sum {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.connections, self.first, self.last).serialize(serializer)
    }
}

/// The flows of the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct FlowReport {
    /// The flows, in the order of their keys.
    pub flows: Vec<Flow>,
    /// Number of nodes that have sent their flows.
    pub answered: usize,
    /// What is missing, apart from the details of remainders.
    pub gaps: Vec<Gap>,
    /// The time to which the longest log reaches back. `None` if no node has answered.
    pub oldest_start: Option<u64>,
    /// The time since which all nodes that have answered keep a log.
    pub newest_start: Option<u64>,
}

/// Something that a report lacks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Gap {
    /// The node whose flows are affected. `None` if it is no single node.
    pub node: Option<String>,
    /// How they are affected.
    pub kind: GapKind,
    /// The reason.
    pub message: String,
}

/// The kinds of gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GapKind {
    /// The node did not answer.
    NoAnswer,
    /// The mesh is locked, and the asking node may not read the node's log.
    NoAccess,
    /// The node's agent is too old for a flow log, or the log is off.
    NoLog,
    /// The node's latest connections wait for their names. Without a node, the report had no room for all flows.
    Incomplete,
    /// The node has not counted some connections.
    Missed,
    /// The node has left the mesh with its log.
    Removed,
    /// The node has flows that may belong to the selected namespace.
    Unlabelled,
    /// The node's agent is too old to know its gaps.
    OldAgent,
}

/// Returns the kind and the message of the gap that a loss has left `age` seconds ago.
fn describe(loss: Loss, age: u64) -> (GapKind, String) {
    let (kind, reason) = match loss {
        Loss::Overflow => (GapKind::Missed, "there were more connections than could be counted"),
        Loss::Untracked => (GapKind::Missed, "packets were exempt from connection tracking"),
        Loss::Counters => (GapKind::Missed, "the kernel's counters were lost or could not be read"),
        Loss::File => (GapKind::Missed, "the saved log could not be read"),
        Loss::Stop => (GapKind::Missed, "the agent was stopped, or did not count, for two minutes or more"),
        Loss::Reboot => (GapKind::Missed, "the node or its agent was down"),
        Loss::Unknown => {
            (GapKind::Missed, "connections were missed for a reason that only a later version can show")
        }
        Loss::RemovedNode => (GapKind::Removed, "removed from the mesh"),
        Loss::Unlabelled => (
            GapKind::Unlabelled,
            "flows whose namespace is unknown are left out, and `weave flows` shows them",
        ),
    };
    (kind, format!("{reason} (last {} ago)", period(age)))
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, kind, message } = self;
        match (node, kind) {
            (None, _) => f.write_str(message),
            (Some(node), GapKind::NoAnswer) => write!(f, "no answer from {node}: {message}"),
            (Some(node), GapKind::NoAccess) => write!(f, "no access to the flows of {node}: {message}"),
            (Some(node), GapKind::NoLog) => write!(f, "no flow log on {node}: {message}"),
            (Some(node), GapKind::Removed) => write!(f, "lost the flows of {node}: {message}"),
            (Some(node), GapKind::Incomplete | GapKind::Missed | GapKind::Unlabelled | GapKind::OldAgent) => {
                write!(f, "incomplete flows from {node}: {message}")
            }
        }
    }
}

impl FlowReport {
    /// Returns whether no connections are missing, apart from the latest ones, which wait for their names.
    pub fn is_complete(&self) -> bool {
        self.gaps.iter().all(|gap| gap.kind == GapKind::Incomplete && gap.node.is_some())
    }

    /// Replaces each container by its workload, and sums the flows that are equal then.
    #[must_use]
    pub fn by_workload(self) -> Self {
        let mut ends = EndPool::default();
        let mut merged = BTreeMap::<FlowKey, Flow>::new();
        for mut flow in self.flows {
            for end in [&mut flow.key.source, &mut flow.key.destination] {
                if let End::Container { workload: Some(workload), .. } = &**end {
                    *end = ends.share(&Arc::new(End::Workload(workload.as_ref().clone())));
                }
            }
            if let Some(other) = merged.remove(&flow.key) {
                flow.connections = flow.connections.saturating_add(other.connections);
                flow.first = flow.first.min(other.first);
                flow.last = flow.last.max(other.last);
                flow.has_late_replies |= other.has_late_replies;
                flow.nodes = flow.nodes.union(&other.nodes).take(MAX_NAMED_NODES).cloned().collect();
            }
            merged.insert(flow.key.clone(), flow);
        }
        Self { flows: merged.into_values().collect(), ..self }
    }

    /// Returns a sentence for each reason why the report is incomplete. Nodes with the same reason share one.
    pub fn warnings(&self) -> Vec<String> {
        let mut groups = BTreeMap::<_, Vec<&str>>::new();
        for Gap { node, kind, message } in &self.gaps {
            groups.entry((*kind, message)).or_default().extend(node.as_deref());
        }

        let mut warnings = Vec::new();
        for ((kind, message), nodes) in groups {
            let node = if nodes.is_empty() { None } else { Some(abridged(&nodes, MAX_NAMED_NODES)) };
            warnings.push(Gap { node, kind, message: message.clone() }.to_string());
        }

        let remainders = self.flows.iter().filter(|flow| flow.key.is_remainder());
        let unlisted = remainders.fold(0_u64, |sum, flow| sum.saturating_add(flow.connections));
        if unlisted > 0 {
            warnings.push(format!(
                "{unlisted} connections did not fit into the log, and are summed in the flows with the end (many)"
            ));
        }
        warnings
    }
}

/// Collects the answers of nodes, in bounded memory.
#[derive(Debug)]
pub struct ReportBuilder {
    /// The report without its flows.
    report: FlowReport,
    flows: BTreeMap<FlowKey, MergedFlow>,
    ends: EndPool,
    flow_bytes: usize,
    max_bytes: usize,
    /// Number of the nodes' flows for which there was no room.
    left_out: usize,
    /// For each kind of loss, the affected nodes and the seconds since their last such loss.
    losses: BTreeMap<Loss, BTreeMap<String, u64>>,
}

#[derive(Debug)]
struct MergedFlow {
    sum: Sum,
    nodes: Vec<String>,
    has_late_replies: bool,
}

impl ReportBuilder {
    /// Begins a report that takes at most about `max_bytes` of memory.
    pub fn new(max_bytes: usize) -> Self {
        Self {
            report: FlowReport::default(),
            flows: BTreeMap::new(),
            ends: EndPool::default(),
            flow_bytes: 0,
            max_bytes,
            left_out: 0,
            losses: BTreeMap::new(),
        }
    }

    /// Adds the answer of a node, or the reason why there is none.
    pub fn add(&mut self, node: &str, answer: Result<NodeFlows, Failure>) {
        let NodeFlows { started, flows, late_replies, pending, now, losses } = match answer {
            Ok(answer) => answer,
            Err(Failure { code: FailureCode::Unsupported, message }) => {
                return self.add_gap(node, GapKind::NoLog, message);
            }
            Err(Failure { code: FailureCode::Denied, message }) => {
                return self.add_gap(node, GapKind::NoAccess, message);
            }
            Err(failure) => return self.add_gap(node, GapKind::NoAnswer, failure.message),
        };
        let Some(flows) = flows.into_flows() else {
            return self.add_gap(node, GapKind::NoAnswer, "its answer is invalid".to_owned());
        };
        let report = &mut self.report;
        report.answered += 1;
        report.oldest_start = Some(report.oldest_start.map_or(started, |oldest| oldest.min(started)));
        report.newest_start = report.newest_start.max(Some(started));
        if pending > 0 {
            let message = "recent connections still wait for the name of an end, for up to a minute";
            self.add_gap(node, GapKind::Incomplete, message.to_owned());
        }
        if let Some(now) = now {
            losses.into_iter().for_each(|record| self.add_loss(node, record, now));
        } else {
            let message = "version 0.2.0 does not note what it misses, and knows the namespaces of containers only with \
                           --policy-dir: update the agent";
            self.add_gap(node, GapKind::OldAgent, message.to_owned());
        }
        for (position, (key, sum)) in flows.into_iter().enumerate() {
            self.add_flow(node, key, sum, late_replies.contains(&position));
        }
    }

    fn add_loss(&mut self, reporter: &str, record: LossRecord, now: u64) {
        let node = if record.loss == Loss::RemovedNode {
            record.subject.as_deref().unwrap_or("further nodes")
        } else {
            reporter
        };
        let age = self.losses.entry(record.loss).or_default().entry(node.to_owned()).or_insert(u64::MAX);
        *age = now.saturating_sub(record.until).min(*age);
    }

    fn add_gap(&mut self, node: &str, kind: GapKind, message: String) {
        self.report.gaps.push(Gap { node: Some(node.to_owned()), kind, message });
    }

    fn add_flow(&mut self, node: &str, key: FlowKey, sum: Sum, has_late_replies: bool) {
        if let Some(flow) = self.flows.get_mut(&key) {
            flow.sum.merge(sum);
            flow.has_late_replies |= has_late_replies;
            if flow.nodes.len() < MAX_NAMED_NODES && !flow.nodes.iter().any(|named| named == node) {
                flow.nodes.push(node.to_owned());
            }
        } else if self.flow_bytes + self.ends.bytes() < self.max_bytes {
            self.flow_bytes += FLOW_BYTES + key.denied_by.as_ref().map_or(0, String::len);
            let source = self.ends.share(&key.source);
            let destination = self.ends.share(&key.destination);
            self.flows.insert(
                FlowKey { source, destination, ..key },
                MergedFlow { sum, nodes: vec![node.to_owned()], has_late_replies },
            );
        } else {
            self.left_out += 1;
        }
    }

    /// Returns the report.
    pub fn finish(self) -> FlowReport {
        let mut report = self.report;
        for (loss, nodes) in self.losses {
            // All nodes get the same message, so that they share one warning.
            let (kind, message) = describe(loss, nodes.values().copied().min().unwrap_or(0));
            report.gaps.extend(nodes.into_keys().map(|node| Gap {
                node: Some(node),
                kind,
                message: message.clone(),
            }));
        }
        report.gaps.sort();
        if self.left_out > 0 {
            let message =
                format!("up to {} further flows are left out: select fewer with a filter", self.left_out);
            report.gaps.push(Gap { node: None, kind: GapKind::Incomplete, message });
        }
        let flows = self.flows.into_iter().map(|(key, merged)| {
            let MergedFlow { sum: Sum { connections, first, last }, nodes, has_late_replies } = merged;
            Flow { key, connections, first, last, nodes: BTreeSet::from_iter(nodes), has_late_replies }
        });
        FlowReport { flows: flows.collect(), ..report }
    }
}
