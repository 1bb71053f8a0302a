//! Tries network policies on the flow log before they are applied, and suggests policies that allow what the log has.
//!
//! - A *flow* is the sum of the connections from one *end* to a port of another. An end is a workload, a node or an address.
//! - A *workload* is the object that controls pods, such as a Deployment.
//! - A *variant* is one set of labels and named ports among a workload's pods. During a rollout, a workload can have two.
//!
//! [`Cluster`] has today's objects. [`replay()`] compares its decisions about each flow with those after some manifests are
//! applied. [`suggest()`] writes one NetworkPolicy for each application of a namespace. A [`Trial`] adds what
//! the log cannot show, and says whether the policies are safe to apply.

mod addresses;
mod blind_spots;
mod cluster;
mod host_network;
mod lookups;
mod naming;
mod openings;
mod replay;
mod risks;
mod roles;
mod suggest;
#[cfg(test)]
mod tests;
mod trial;
mod unmatched;

pub use cluster::{Cluster, ProbePorts};
pub use host_network::host_network_notes;
pub use openings::{Opening, openings, policies_for_future_pods};
pub use replay::{Denial, FlowName, Replay, replay};
pub use suggest::{Doubt, Mark, Suggestion, suggest};
pub use trial::{Outcome, Trial};
pub use unmatched::{UnmatchedPolicy, unmatched_policies};
