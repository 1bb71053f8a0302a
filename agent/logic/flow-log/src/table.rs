//! Writes many flows with each end only once, for the file and for answers. The labels of an end are longer than a flow.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::end::End;
use crate::flow::{FlowKey, Protocol};

/// Flows, each with a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlowTable<T> {
    ends: Vec<Arc<End>>,
    rows: Vec<Row<T>>,
    /// The details of rows that version 0.2.0 must read as plain remainders, by the position of the row.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    folded: BTreeMap<usize, FoldedRow>,
}

/// What replaces parts of a [`Row`]: source and destination if they are [`End::Hosts`], protocol, port, and the denying policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FoldedRow(Option<Arc<End>>, Option<Arc<End>>, Protocol, u16, Option<String>);

impl FoldedRow {
    /// Turns a key into that of a plain remainder. Returns what it has lost.
    fn take_from(key: &mut FlowKey) -> Self {
        let FlowKey { mut source, mut destination, protocol, port, denied_by } = key.clone();
        let [source_hosts, destination_hosts] = [&mut source, &mut destination].map(|end| {
            matches!(**end, End::Hosts { .. }).then(|| std::mem::replace(end, Arc::new(End::Many)))
        });
        *key = FlowKey::between(source, destination, denied_by.is_some());
        Self(source_hosts, destination_hosts, protocol, port, denied_by)
    }

    fn restore(self, key: FlowKey) -> FlowKey {
        let Self(source, destination, protocol, port, denied_by) = self;
        let (source, destination) = (source.unwrap_or(key.source), destination.unwrap_or(key.destination));
        FlowKey { source, destination, protocol, port, denied_by }
    }
}

/// The positions of source and destination in the list of ends, the other fields of a [`FlowKey`], and the value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Row<T>(usize, usize, Protocol, u16, Option<String>, T);

impl<T> FromIterator<(FlowKey, T)> for FlowTable<T> {
    fn from_iter<I: IntoIterator<Item = (FlowKey, T)>>(flows: I) -> Self {
        let (mut ends, mut rows, mut folded) = (Vec::new(), Vec::new(), BTreeMap::new());
        let mut positions = BTreeMap::new();
        let mut position = |end: Arc<End>| {
            *positions.entry(Arc::clone(&end)).or_insert_with(|| {
                ends.push(end);
                ends.len() - 1
            })
        };
        for (mut key, value) in flows {
            if key.is_folded() {
                folded.insert(rows.len(), FoldedRow::take_from(&mut key));
            }
            let FlowKey { source, destination, protocol, port, denied_by } = key;
            rows.push(Row(position(source), position(destination), protocol, port, denied_by, value));
        }
        Self { ends, rows, folded }
    }
}

impl<T> FlowTable<T> {
    /// Returns the flows. `None` if a row refers to an end that the table lacks.
    pub(crate) fn into_flows(mut self) -> Option<Vec<(FlowKey, T)>> {
        let end = |position: usize| self.ends.get(position).cloned();
        let mut flows = Vec::with_capacity(self.rows.len());
        for Row(source, destination, protocol, port, denied_by, value) in self.rows {
            let mut key =
                FlowKey { source: end(source)?, destination: end(destination)?, protocol, port, denied_by };
            if let Some(folded) = self.folded.remove(&flows.len()) {
                key = folded.restore(key);
            }
            flows.push((key, value));
        }
        Some(flows)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.rows.iter_mut().map(|Row(.., value)| value)
    }
}
