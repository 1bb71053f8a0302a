//! Tries network policies on the flow log before they are applied, and suggests policies that allow what the log has.
//!
//! - A *flow* is the sum of the connections from one *end* to a port of another. An end is a workload, a node or an address.
//! - A *workload* is the object that controls pods, such as a Deployment.
//! - A *variant* is one set of labels and named ports among a workload's pods. During a rollout, a workload can have two.
//!
//! [`Cluster`] has today's objects. [`replay()`] compares its decisions about each flow with those after some manifests are
//! applied. [`suggest()`] writes one NetworkPolicy for each workload of a namespace.

mod cluster;
mod replay;
mod suggest;
#[cfg(test)]
mod tests;

pub use cluster::Cluster;
pub use replay::{Denial, FlowName, Replay, replay};
pub use suggest::{Suggestion, suggest};
