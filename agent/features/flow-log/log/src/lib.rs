//! The flow log: who has connected to whom in the last seven days.
//!
//! A *flow* is all connections with the same two [`End`]s, protocol, destination port and verdict. An end is
//! a workload, a container, a node or an address. Only one node counts a connection, so the logs of all nodes
//! are merged by adding them.
//!
//! ```text
//!   the kernel's counters ── Baseline ──▶ Sighting: addresses, and how many connections are new
//!                                            │ Holders, RemoteHolders: who had each address at that time
//!                                         FlowLog ── select ──▶ NodeFlows ── ReportBuilder ──▶ FlowReport
//! ```
//!
//! The log's memory is bounded. Connections that do not fit are added to a *remainder*: a flow of which at
//! most one end is known. What the log has not seen at all is a [`Loss`], which a report names as a [`Gap`].
//!
//! Times of flows are seconds since 1970. Times of sightings and holders are milliseconds, and their names
//! end in `_ms`.

mod baseline;
mod clock;
mod controller;
mod coverage;
mod end;
mod filter;
mod flow;
mod groups;
mod history;
mod holders;
mod log;
mod open_connections;
mod report;
mod saved;
mod sighting;
mod table;
#[cfg(test)]
mod tests;
mod totals;

pub use baseline::Baseline;
pub use clock::{ClockShift, Clocks, Uptime, period};
pub use controller::{
    CONTAINER_NAME_LABEL, Controller, VARYING_VALUE, controller, is_generated, may_be_random,
};
pub use coverage::{Loss, RETENTION};
pub use end::{End, Workload};
pub use filter::end_matches;
pub use flow::{Flow, FlowKey, Protocol, Verdict};
pub use holders::{Departure, Holder, Holders, HoldersAnswer, Naming, Occupant, RemoteHolders};
pub use log::FlowLog;
pub use open_connections::{OpenConnections, Origin};
pub use report::{FlowReport, Gap, GapKind, NodeFlows, ReportBuilder};
pub use saved::SavedLog;
pub use sighting::{Observation, ObservationKind, Sighting, SightingKey};
pub use table::DamagedTable;
pub use totals::NamespaceTotals;
