//! Finds faults: `weave check`, `weave trace`, `weave doctor`, and what Weave Net left on a node.

pub(crate) mod check;
pub(crate) mod doctor;
pub(crate) mod trace;
pub(crate) mod weave_net;
