//! What an agent remembers of the peers that it cannot reach.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::PeerName;

/// An unreachable peer that owns addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AbsentPeer {
    /// The short name.
    pub name: PeerName,
    /// Its last address in the overlay.
    pub overlay: Option<IpAddr>,
    /// Its last address in the underlay.
    pub underlay: Option<IpAddr>,
    /// When it became unreachable, in seconds since 1970. `None` if this agent did not run at that time.
    pub last_seen: Option<u64>,
}
