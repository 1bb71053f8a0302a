//! The names of the methods that carry packets to a peer.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How packets get to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum MethodName {
    /// By VXLAN in the kernel.
    FastDp,
    /// As encrypted records in UDP.
    Sleeve,
    /// As encrypted records in a QUIC connection.
    Quic,
    /// Through another peer.
    Relay,
    /// There is no path.
    None,
    /// A method of a later version.
    #[serde(other)]
    Other,
}

impl MethodName {
    /// Returns the name as in the JSON document.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::FastDp => "fastdp",
            Self::Sleeve => "sleeve",
            Self::Quic => "quic",
            Self::Relay => "relay",
            Self::None => "none",
            Self::Other => "other",
        }
    }

    /// Returns whether the method is expected to carry packets as large as the nodes' devices allow.
    pub const fn has_full_mtu(self) -> bool {
        matches!(self, Self::FastDp | Self::Sleeve)
    }
}

impl fmt::Display for MethodName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
