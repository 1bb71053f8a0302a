//! Lets any task of the agent report a problem to the status, or count an event for the metrics.

pub mod holds;
pub mod notes;
pub mod recorder;
