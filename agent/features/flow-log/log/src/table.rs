//! Writes many flows with each end only once, for the file and for responses. The labels of an end are longer
//! than a flow.
//!
//! A row is written as an array of its fields, because their names would take most of the space.
//!
//! Files and responses of 0.6.0 and earlier write the row of a flow for many addresses as a *plain remainder*: with
//! [`End::Many`], and without protocol, port and policy. The true values are in the field `folded`, which is
//! only read.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

use crate::end::End;
use crate::flow::{FlowKey, Protocol};

/// Flows, each with a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlowTable<T> {
    ends: Vec<Arc<End>>,
    rows: Vec<Row<T>>,
    /// The true values of plain remainders, by the position of the row.
    #[serde(default, skip_serializing)]
    folded: BTreeMap<usize, FoldedRow>,
}

/// A [`FlowKey`] and its value. The order of the fields is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Row<T> {
    /// A position in [`FlowTable::ends`], as is `destination`.
    source: usize,
    destination: usize,
    protocol: Protocol,
    port: u16,
    denied_by: Option<String>,
    value: T,
}

// The derived `Deserialize` reads a struct from an array, too.
impl<T: Serialize> Serialize for Row<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { source, destination, protocol, port, denied_by, value } = self;
        (source, destination, protocol, port, denied_by, value).serialize(serializer)
    }
}

/// The values that replace those of a [`Row`]. The order of the fields is part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct FoldedRow {
    /// `None` unless the end is [`End::Hosts`], as for `destination`.
    source: Option<Arc<End>>,
    destination: Option<Arc<End>>,
    protocol: Protocol,
    port: u16,
    denied_by: Option<String>,
}

impl FoldedRow {
    /// Returns the key for which a plain remainder stands.
    fn restore(self, remainder: FlowKey) -> FlowKey {
        FlowKey {
            source: self.source.unwrap_or(remainder.source),
            destination: self.destination.unwrap_or(remainder.destination),
            protocol: self.protocol,
            port: self.port,
            denied_by: self.denied_by,
        }
    }
}

/// Lists distinct ends in the order of their first use.
#[derive(Default)]
struct EndList {
    ends: Vec<Arc<End>>,
    positions: BTreeMap<Arc<End>, usize>,
}

impl EndList {
    /// Returns the position of an end. Appends the end if it is new.
    fn insert(&mut self, end: Arc<End>) -> usize {
        if let Some(&position) = self.positions.get(&end) {
            return position;
        }
        let position = self.ends.len();
        self.positions.insert(Arc::clone(&end), position);
        self.ends.push(end);
        position
    }
}

impl<T> FromIterator<(FlowKey, T)> for FlowTable<T> {
    fn from_iter<I: IntoIterator<Item = (FlowKey, T)>>(flows: I) -> Self {
        let mut list = EndList::default();
        let mut rows = Vec::new();

        for (key, value) in flows {
            rows.push(Row {
                source: list.insert(key.source),
                destination: list.insert(key.destination),
                protocol: key.protocol,
                port: key.port,
                denied_by: key.denied_by,
                value,
            });
        }
        Self { ends: list.ends, rows, folded: BTreeMap::new() }
    }
}

/// A flow in a file or a response refers to an end that its table lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DamagedTable;

impl fmt::Display for DamagedTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("it is damaged")
    }
}

impl std::error::Error for DamagedTable {}

impl<T> FlowTable<T> {
    pub(crate) fn into_flows(mut self) -> Result<Vec<(FlowKey, T)>, DamagedTable> {
        let mut flows = Vec::with_capacity(self.rows.len());
        for (position, row) in self.rows.into_iter().enumerate() {
            let mut key = FlowKey {
                source: Arc::clone(self.ends.get(row.source).ok_or(DamagedTable)?),
                destination: Arc::clone(self.ends.get(row.destination).ok_or(DamagedTable)?),
                protocol: row.protocol,
                port: row.port,
                denied_by: row.denied_by,
            };
            if let Some(folded) = self.folded.remove(&position) {
                key = folded.restore(key);
            }
            flows.push((key, row.value));
        }
        Ok(flows)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.rows.iter_mut().map(|row| &mut row.value)
    }
}
