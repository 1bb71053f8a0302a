//! Merges the answers of all nodes into one report, in bounded memory.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::local::control::{Failure, FailureCode};

use super::node_flows::{NodeFlows, Sum};
use super::{FlowReport, Gap, GapKind, MAX_NAMED_NODES};
use crate::clock::period;
use crate::coverage::{Loss, LossRecord, Scope};
use crate::end::EndPool;
use crate::flow::{Flow, FlowKey};
use crate::table::DamagedTable;

/// The memory of a flow in a report with all its nodes, without its ends and texts.
const FLOW_BYTES: usize = 800;

const PENDING_MESSAGE: &str = "recent connections still wait for the name of an end, for up to a minute";

/// Collects the answers of nodes, in bounded memory.
#[derive(Debug)]
pub struct ReportBuilder {
    /// The report without its flows.
    report: FlowReport,
    flows: BTreeMap<FlowKey, MergedFlow>,
    ends: EndPool,
    flow_bytes: usize,
    max_bytes: usize,
    /// Number of the nodes' flows for which there was no room. A flow counts once per node that has it.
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

impl MergedFlow {
    /// Adds the connections that one more node has counted.
    fn merge(&mut self, node: &str, sum: Sum, has_late_replies: bool) {
        self.sum.merge(sum);
        self.has_late_replies |= has_late_replies;
        if self.nodes.len() < MAX_NAMED_NODES && !self.nodes.iter().any(|named| named == node) {
            self.nodes.push(node.to_owned());
        }
    }

    fn into_flow(self, key: FlowKey) -> Flow {
        let Self { sum: Sum { connections, first, last }, nodes, has_late_replies } = self;
        Flow { key, connections, first, last, nodes: BTreeSet::from_iter(nodes), has_late_replies }
    }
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
        match answer {
            Ok(answer) => self.add_answer(node, answer),
            Err(Failure { code, message }) => self.add_gap(node, gap_of_failure(code), message),
        }
    }

    fn add_answer(&mut self, node: &str, answer: NodeFlows) {
        let NodeFlows { started, flows, late_replies, pending, now, losses } = answer;
        let flows = match flows.into_flows() {
            Ok(flows) => flows,
            Err(DamagedTable) => {
                return self.add_gap(node, GapKind::NoAnswer, "its answer is invalid".to_owned());
            }
        };
        self.count_answer(started);

        if pending > 0 {
            self.add_gap(node, GapKind::PendingNames, PENDING_MESSAGE.to_owned());
        }
        self.add_losses(node, &losses, now);

        for (position, (key, sum)) in flows.into_iter().enumerate() {
            self.add_flow(node, key, sum, late_replies.contains(&position));
        }
    }

    /// Counts a node whose log begins at `started`.
    fn count_answer(&mut self, started: u64) {
        let report = &mut self.report;
        report.answered += 1;
        report.oldest_start = Some(report.oldest_start.map_or(started, |oldest| oldest.min(started)));
        report.newest_start = report.newest_start.max(Some(started));
    }

    /// Adds the losses in the answer of `reporter`. `now` is the time of that node's clock.
    fn add_losses(&mut self, reporter: &str, records: &[LossRecord], now: u64) {
        for record in records {
            let node = match record.scope() {
                Scope::AllNamespaces | Scope::Namespace(_) => reporter,
                Scope::RemovedNode(host_name) => host_name,
                Scope::RemovedNodes => "further nodes",
            };
            let age = now.saturating_sub(record.until);
            let least_age = self.losses.entry(record.loss).or_default().entry(node.to_owned()).or_insert(age);
            *least_age = age.min(*least_age);
        }
    }

    fn add_gap(&mut self, node: &str, kind: GapKind, message: String) {
        self.report.gaps.push(Gap { node: Some(node.to_owned()), kind, message });
    }

    fn add_flow(&mut self, node: &str, key: FlowKey, sum: Sum, has_late_replies: bool) {
        if let Some(flow) = self.flows.get_mut(&key) {
            flow.merge(node, sum, has_late_replies);
            return;
        }
        if self.is_full() {
            self.left_out += 1;
            return;
        }

        self.flow_bytes += FLOW_BYTES + key.denied_by.as_ref().map_or(0, String::len);
        let source = self.ends.intern(&key.source);
        let destination = self.ends.intern(&key.destination);
        self.flows.insert(
            FlowKey { source, destination, ..key },
            MergedFlow { sum, nodes: vec![node.to_owned()], has_late_replies },
        );
    }

    const fn is_full(&self) -> bool {
        self.flow_bytes + self.ends.bytes() >= self.max_bytes
    }

    /// Returns the report.
    pub fn finish(self) -> FlowReport {
        let mut report = self.report;
        for (loss, nodes) in self.losses {
            // All nodes get the message of the latest loss, so that they share one warning.
            let Some(&least_age) = nodes.values().min() else { continue };
            let (kind, message) = describe(loss, least_age);
            for node in nodes.into_keys() {
                report.gaps.push(Gap { node: Some(node), kind, message: message.clone() });
            }
        }
        report.gaps.sort();
        if self.left_out > 0 {
            let message =
                format!("up to {} further flows are left out: select fewer with a filter", self.left_out);
            report.gaps.push(Gap { node: None, kind: GapKind::ReportFull, message });
        }

        let flows = self.flows.into_iter().map(|(key, merged)| merged.into_flow(key));
        FlowReport { flows: flows.collect(), ..report }
    }
}

fn gap_of_failure(code: FailureCode) -> GapKind {
    if code == FailureCode::Unsupported {
        GapKind::NoLog
    } else if code == FailureCode::Denied {
        GapKind::NoAccess
    } else {
        GapKind::NoAnswer
    }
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
