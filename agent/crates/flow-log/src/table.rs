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
}

/// The positions of source and destination in the list of ends, the other fields of a [`FlowKey`], and the value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Row<T>(usize, usize, Protocol, u16, Option<String>, T);

impl<T> FromIterator<(FlowKey, T)> for FlowTable<T> {
    fn from_iter<I: IntoIterator<Item = (FlowKey, T)>>(flows: I) -> Self {
        let (mut ends, mut rows) = (Vec::new(), Vec::new());
        let mut positions = BTreeMap::new();
        let mut position = |end: Arc<End>| {
            *positions.entry(Arc::clone(&end)).or_insert_with(|| {
                ends.push(end);
                ends.len() - 1
            })
        };
        for (FlowKey { source, destination, protocol, port, denied_by }, value) in flows {
            rows.push(Row(position(source), position(destination), protocol, port, denied_by, value));
        }
        Self { ends, rows }
    }
}

impl<T> FlowTable<T> {
    /// Returns the flows. `None` if a row refers to an end that the table lacks.
    pub(crate) fn into_flows(self) -> Option<Vec<(FlowKey, T)>> {
        let end = |position: usize| self.ends.get(position).cloned();
        let flows =
            self.rows.into_iter().map(|Row(source, destination, protocol, port, denied_by, value)| {
                Some((
                    FlowKey {
                        source: end(source)?,
                        destination: end(destination)?,
                        protocol,
                        port,
                        denied_by,
                    },
                    value,
                ))
            });
        flows.collect()
    }
}
