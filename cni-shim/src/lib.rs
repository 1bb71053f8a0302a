//! Sends requests to the agent's CNI socket.
//!
//! The CNI plugin and `weave attach` use the same code, so that there is only one way to attach a container.

pub mod agent;
pub mod log;
pub mod netns;
pub mod restart;
