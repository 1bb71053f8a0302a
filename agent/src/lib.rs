//! The program `weave`: the agent, and the command line that asks it.
//!
//! The crates under `agent/crates` decide, and those under `agent/io` carry the decisions out. This crate connects them.
//! ARCHITECTURE.md lists its modules in their order: each uses only those after it.

mod api;
pub mod cli;
mod config;
mod diagnose;
mod event_loop;
mod flow_log;
mod http_client;
mod identity;
mod kube;
pub mod launch;
mod logging;
mod manifests;
mod policy_dir;
mod status;
mod store;
