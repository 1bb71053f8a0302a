//! Reads the status document: finds what is wrong in it, and shows it as text.

pub(crate) mod applied;
pub(crate) mod containers;
pub(crate) mod encryption;
pub(crate) mod last_seen;
pub(crate) mod membership;
pub(crate) mod peers;
pub(crate) mod problems;
pub(crate) mod processor;
pub(crate) mod render;
#[cfg(test)]
pub(crate) mod samples;
pub(crate) mod selection;
mod snapshot;
pub(crate) mod traffic;

pub(crate) use snapshot::{AllocationNamer, StatusReceiver, StatusRequest, StatusSnapshot, complete_status};
