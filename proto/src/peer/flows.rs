//! The filter of a query for the flow log. The crate `weave-flow-log` has the answers.

use serde::{Deserialize, Serialize};

/// The most addresses in a query for their holders.
pub const MAX_ADDRESSES: usize = 128;

/// Selects flows. A flow must meet all conditions that are set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowFilter {
    /// The namespace of at least one end.
    pub namespace: Option<String>,
    /// The source: `NAMESPACE/NAME`, a name, an address or a network.
    pub from: Option<String>,
    /// The destination, written like `from`.
    pub to: Option<String>,
    /// The destination port.
    pub port: Option<u16>,
    /// Whether only denied flows are wanted.
    pub denied: bool,
    /// The length of the period, which ends now. It is no time of day, because the nodes' clocks may differ.
    pub since_seconds: Option<u64>,
    /// Whether ends keep what policies select: labels, named ports, and the addresses of nodes.
    pub details: bool,
}
