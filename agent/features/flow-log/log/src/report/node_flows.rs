//! The answer of one node to a query for flows, as it travels between agents.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::clock::ClockShift;
use crate::coverage::LossRecord;
use crate::table::FlowTable;

/// For how many seconds an answer may have travelled. A larger difference is one between the clocks.
const MAX_ANSWER_AGE: u64 = 10;

/// The answer of one node to a query for flows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFlows {
    /// The start of the node's log, moved forward by the length of its outages. The period since then is as
    /// long as the node has really counted.
    pub(crate) started: u64,
    pub(crate) flows: FlowTable<Sum>,
    /// The positions of the flows with [`crate::Flow::has_late_replies`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) late_replies: BTreeSet<usize>,
    /// Number of connections that are in no flow yet, because they wait for the name of an end.
    pub pending: u64,
    /// The clock to which all times refer.
    pub(crate) now: u64,
    pub(crate) losses: Vec<LossRecord>,
}

impl NodeFlows {
    /// Moves all times to the clock that shows `now`. They stay unchanged if the delay of the
    /// answer can explain the difference.
    #[must_use]
    pub fn on_clock(mut self, now: u64) -> Self {
        let then = self.now;
        if then.abs_diff(now) <= MAX_ANSWER_AGE {
            return self;
        }

        let shift = ClockShift::between(then, now);
        for sum in self.flows.values_mut() {
            sum.first = shift.apply(sum.first);
            sum.last = shift.apply(sum.last);
        }
        for record in &mut self.losses {
            record.until = shift.apply(record.until);
        }
        Self { started: shift.apply(self.started), now, ..self }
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
    pub(super) fn merge(&mut self, other: Self) {
        self.connections = self.connections.saturating_add(other.connections);
        self.first = self.first.min(other.first);
        self.last = self.last.max(other.last);
    }
}

// The derived `Deserialize` reads a struct from an array, too.
impl Serialize for Sum {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.connections, self.first, self.last).serialize(serializer)
    }
}
