//! The flow log's part of the status document.

use serde::{Deserialize, Serialize};

/// The log of this node's connections.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FlowLogStatus {
    /// Number of flows in it.
    pub flows: usize,
    /// Number of connections since the agent started that did not fit, and are only in a sum.
    pub unlisted: u64,
    /// The connections that this node has counted since the agent started. No other node counts them.
    pub connections: Vec<NamespaceConnections>,
}

/// The connections from one namespace to another.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NamespaceConnections {
    /// A namespace, `(container)`, `(node)`, `(outside)` or `(unknown)`. Beyond 200 pairs, both ends are
    /// `(others)`.
    pub source: String,
    /// The same for the destination.
    pub destination: String,
    /// Number of allowed connections.
    pub allowed: u64,
    /// Number of connections that network policies have denied.
    pub denied: u64,
}
