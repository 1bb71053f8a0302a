//! Reads the status document: finds what is wrong in it, and shows it as text.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod absence;
pub mod answers;
pub mod applied;
pub mod containers;
pub mod encryption;
pub mod last_seen;
pub mod membership;
pub mod peers;
pub mod problems;
pub mod processor;
pub mod render;
pub mod routes;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::unwrap_in_result, reason = "only tests use this module")]
pub mod samples;
pub mod selection;
mod snapshot;
pub mod traffic;

pub use snapshot::{AllocationNamer, StatusReceiver, StatusRequest, StatusSnapshot, complete_status};
