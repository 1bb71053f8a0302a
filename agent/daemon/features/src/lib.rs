//! The tasks of a running agent, with one module per feature.
//!
//! A feature connects the event loop to the crates under `agent/io`. `weave-launch` starts its tasks.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod attachment;
pub mod directory;
pub mod flow_log;
pub mod identity;
pub mod membership;
pub mod mesh_settings;
pub mod migration;
pub mod network;
pub mod policy_dir;
