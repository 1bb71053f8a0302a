//! Counts connections by the namespaces of their ends, for metrics.

use std::collections::BTreeMap;

use weave_proto::local::status::NamespaceConnections;

use crate::end::End;
use crate::flow::FlowKey;

/// Limits the pairs of namespaces, and so the series of a metric. Further pairs are counted together.
const MAX_PAIRS: usize = 200;
const OTHERS: &str = "(others)";

/// The connections of each pair of namespaces.
#[derive(Debug, Default)]
pub struct NamespaceTotals(BTreeMap<(String, String), NamespaceConnections>);

impl NamespaceTotals {
    /// Counts new connections of a flow.
    pub fn add(&mut self, key: &FlowKey, connections: u64) {
        let mut pair = (label(&key.source).to_owned(), label(&key.destination).to_owned());
        if self.0.len() >= MAX_PAIRS && !self.0.contains_key(&pair) {
            pair = (OTHERS.to_owned(), OTHERS.to_owned());
        }
        let total = self.0.entry(pair).or_insert_with_key(|(source, destination)| NamespaceConnections {
            source: source.clone(),
            destination: destination.clone(),
            allowed: 0,
            denied: 0,
        });
        if key.denied_by.is_some() {
            total.denied += connections;
        } else {
            total.allowed += connections;
        }
    }

    /// Returns the totals, in the order of their namespaces.
    pub fn list(&self) -> Vec<NamespaceConnections> {
        self.0.values().cloned().collect()
    }
}

/// Returns the metric's label for an end: the namespace of a workload, or else the kind of the end. No
/// namespace has parentheses in its name.
fn label(end: &End) -> &str {
    match end {
        End::Workload(workload) => &workload.namespace,
        End::Container { .. } => end.namespace().unwrap_or("(container)"),
        End::Node { .. } => "(node)",
        End::Outside { .. } | End::Hosts { .. } => "(outside)",
        End::Unnamed { .. } | End::Many => "(unknown)",
    }
}
