//! Gives each container one identity: its namespace, workload, name and labels.
//!
//! ```text
//!   CNI arguments, `weave attach` ──┐                                     ┌─▶ DNS, the flow log, the status
//!   docker, podman (their APIs) ────┴─▶ description ─▶ rules ─▶ tracker ──┼─▶ network policies
//!                                       (in a file)               ▲       └─▶ the other nodes
//!                                                          the other nodes
//! ```
//!
//! A *description* is what a runtime has reported about a container. Only [`rules`] interprets it. In Kubernetes the tracker does
//! not run: the client of the API server reports the workloads of this node's pods.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod abandoned;
mod api;
mod compose;
pub mod detached;
mod differences;
pub mod docker;
mod dockerd;
mod images;
mod local_answers;
pub mod podman;
mod published_ports;
mod registry;
pub mod resolvers;
mod rules;
#[cfg(any(test, feature = "testing"))]
pub mod samples;
mod saved;
#[cfg(test)]
mod tests;
mod tracker;
mod updates;

pub use images::Images;
pub use registry::{Identities, OwnPods};
pub use registry::{LocalContainers, UnattachedContainer};
pub use rules::{LocalContainer, to_pod};
pub use saved::keep_listings;
pub use tracker::IdentityTracker;
pub use updates::{ContainerUpdates, UpdateError, UpdateRequests};
