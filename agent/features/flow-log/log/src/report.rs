//! The flows of all nodes as one report, which also names what is missing.
//!
//! A *remainder* is a flow that sums the connections which did not fit into a node's log. Times are seconds
//! since 1970.

mod builder;
mod node_flows;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::Serialize;
use weave_proto::text::abridged;

use crate::end::{End, EndPool};
use crate::flow::{Flow, FlowKey};

pub use self::builder::ReportBuilder;
pub use self::node_flows::NodeFlows;
pub(crate) use self::node_flows::Sum;

/// Limits the nodes that are named for one flow or in one warning.
const MAX_NAMED_NODES: usize = 8;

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

/// The kinds of gaps. The released JSON output has one name, `incomplete`, for two of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GapKind {
    /// The node did not answer.
    NoAnswer,
    /// The mesh is locked, and the asking node may not read the node's log.
    NoAccess,
    /// The node's flow log is off.
    NoLog,
    /// The node's latest connections wait for their names.
    #[serde(rename = "incomplete")]
    PendingNames,
    /// The report had no room for all flows.
    #[serde(rename = "incomplete")]
    ReportFull,
    /// The node has not counted some connections.
    Missed,
    /// The node has left the mesh with its log.
    Removed,
    /// The node has flows that may belong to the selected namespace.
    Unlabelled,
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
            (
                Some(node),
                GapKind::PendingNames | GapKind::ReportFull | GapKind::Missed | GapKind::Unlabelled,
            ) => {
                write!(f, "incomplete flows from {node}: {message}")
            }
        }
    }
}

impl FlowReport {
    /// Returns whether no connections are missing, apart from the latest ones, which wait for their names.
    pub fn is_complete(&self) -> bool {
        self.gaps.iter().all(|gap| gap.kind == GapKind::PendingNames)
    }

    /// Returns the nodes that have not answered.
    pub fn unanswered(&self) -> Vec<String> {
        self.gaps
            .iter()
            .filter(|gap| gap.kind == GapKind::NoAnswer)
            .filter_map(|gap| gap.node.clone())
            .collect()
    }

    /// Replaces each container by its workload, and sums the flows that are equal then.
    #[must_use]
    pub fn by_workload(self) -> Self {
        let mut ends = EndPool::default();
        let mut merged = BTreeMap::<FlowKey, Flow>::new();
        for mut flow in self.flows {
            flow.key.source = workload_end(&flow.key.source, &mut ends);
            flow.key.destination = workload_end(&flow.key.destination, &mut ends);
            if let Some(other) = merged.remove(&flow.key) {
                add_connections(&mut flow, &other);
            }
            merged.insert(flow.key.clone(), flow);
        }
        Self { flows: merged.into_values().collect(), ..self }
    }

    /// Returns a sentence for each reason why the report is incomplete. Nodes with the same reason share one.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.gap_warnings();
        warnings.extend(self.remainder_warning());
        warnings
    }

    fn gap_warnings(&self) -> Vec<String> {
        let mut groups = BTreeMap::<_, Vec<&str>>::new();
        for Gap { node, kind, message } in &self.gaps {
            groups.entry((*kind, message)).or_default().extend(node.as_deref());
        }

        let mut warnings = Vec::new();
        for ((kind, message), nodes) in groups {
            let node = if nodes.is_empty() { None } else { Some(abridged(&nodes, MAX_NAMED_NODES)) };
            warnings.push(Gap { node, kind, message: message.clone() }.to_string());
        }
        warnings
    }

    fn remainder_warning(&self) -> Option<String> {
        let remainders = self.flows.iter().filter(|flow| flow.key.is_remainder());
        let unlisted = remainders.fold(0_u64, |sum, flow| sum.saturating_add(flow.connections));
        if unlisted == 0 {
            return None;
        }
        Some(format!(
            "{unlisted} connections did not fit into the log, and are summed in the flows with the end (many)"
        ))
    }
}

/// Returns the workload of a container as an end. Returns any other end unchanged.
fn workload_end(end: &Arc<End>, pool: &mut EndPool) -> Arc<End> {
    let End::Container { workload: Some(workload), .. } = end.as_ref() else { return Arc::clone(end) };
    pool.intern(&Arc::new(End::Workload(workload.as_ref().clone())))
}

/// Adds the connections of `other`, which has the same key.
fn add_connections(flow: &mut Flow, other: &Flow) {
    flow.connections = flow.connections.saturating_add(other.connections);
    flow.first = flow.first.min(other.first);
    flow.last = flow.last.max(other.last);
    flow.has_late_replies |= other.has_late_replies;
    flow.nodes = flow.nodes.union(&other.nodes).take(MAX_NAMED_NODES).cloned().collect();
}
