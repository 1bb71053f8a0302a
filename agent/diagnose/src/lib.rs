//! Finds faults: `weave check`, `weave trace`, `weave doctor`, and what Weave Net left on a node.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod check;
pub mod doctor;
mod optional_files;
pub mod trace;
pub mod weave_net;
