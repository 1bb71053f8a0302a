//! The controllers of a running agent: tasks that each keep one thing, such as the node's routes, in its desired state.
//!
//! A controller connects the event loop to the crates that do I/O. `weave-launch` starts its tasks.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod attachment;
pub mod directory;
pub mod membership;
pub mod mesh_settings;
pub mod migration;
pub mod network;
