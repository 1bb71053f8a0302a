//! Keeps the records of containers up to date: asks Docker and podman, and exchanges the records with other nodes.
//!
//! ```text
//!   CNI arguments, `weave attach` ──┐                                      ┌─▶ DNS, the flow log, the status
//!   docker, podman (their APIs) ────┴─▶ description ─▶ tracker: Records ───┼─▶ network policies, routes
//!                                       (in a file)        ▲               └─▶ the other nodes
//!                                                   the other nodes
//! ```
//!
//! A *description* is what a runtime has reported about a container. Only [`weave_container_records`] interprets it. In
//! Kubernetes the tracker does not run: the client of the API server reports the workloads of this node's pods.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod abandoned;
mod api;
mod compose;
mod confirmations;
pub mod detached;
mod differences;
pub mod docker;
mod dockerd;
mod images;
mod local_answers;
mod peers;
pub mod podman;
mod published_ports;
mod registry;
pub mod resolvers;
mod saved;
#[cfg(test)]
mod tests;
mod tracker;
mod updates;

pub use confirmations::confirm_listing;
pub use images::Images;
pub use registry::{Identities, OwnPods};
pub use registry::{LocalContainers, UnattachedContainer};
pub use saved::keep_listings;
pub use tracker::IdentityTracker;
pub use updates::{ContainerUpdates, UpdateError, UpdateRequests};
