//! Gives containers their addresses and ports, and restores those that the agent has forgotten.

pub mod adapters;
pub mod lost_pods;
pub mod standing;
