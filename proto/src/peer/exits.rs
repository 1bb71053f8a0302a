//! What an exit node lists about its own way to the destinations of its [routes](crate::routes).
//!
//! The listings form a [directory](super::directory) with its own kind of message, so agents that do not know
//! it skip it. Nodes learn of a lost uplink from them, and so need not probe an exit node that they do not use.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::directory::Content;
use crate::Cidr;
use crate::routes::Destination;

/// The most reports in a listing: one for each route of a mesh.
pub const MAX_REPORTS: usize = 64;
/// The most uplinks in a report, and the most lost networks.
pub const MAX_LISTED_NETWORKS: usize = 16;
/// The longest name of a device in bytes. Linux allows 15, and a byte that is not UTF-8 is replaced by three.
const MAX_DEVICE_LEN: usize = 45;

/// The listing of a peer. It is empty unless a route names the peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitListing {
    /// One for each destination, at most [`MAX_REPORTS`].
    pub reports: Vec<ExitReport>,
}

/// How an exit node reaches one destination.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitReport {
    /// `None` for a default route.
    pub network: Option<Cidr>,
    /// Empty if the node does not serve the destination.
    pub uplinks: Vec<Uplink>,
    /// The parts of the destination to which the node has lost its way.
    pub lost: Vec<Cidr>,
}

/// Where the packets to a part of a destination leave an exit node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Uplink {
    /// The part. A default route has `0.0.0.0/0` and `::/0`.
    pub network: Cidr,
    /// The exit node's device.
    pub device: String,
    /// The source address of the packets. `None` if they keep that of their container.
    pub source: Option<IpAddr>,
    /// Whether the exit node has only its default route for this part.
    pub is_by_default_route: bool,
}

impl ExitListing {
    /// Returns the report about a destination. `None` if the peer has not applied such a route.
    pub fn report(&self, to: Destination) -> Option<&ExitReport> {
        self.reports.iter().find(|report| report.network == to.network())
    }
}

impl Content for ExitListing {
    const PURPOSE: &str = "weave exits";

    fn count(&self) -> usize {
        self.reports.iter().map(|report| 1 + report.uplinks.len() + report.lost.len()).sum()
    }

    fn is_valid(&self) -> bool {
        let is_valid = |ExitReport { uplinks, lost, .. }: &ExitReport| {
            uplinks.len().max(lost.len()) <= MAX_LISTED_NETWORKS
                && uplinks.iter().all(|uplink| uplink.device.len() <= MAX_DEVICE_LEN)
        };
        self.reports.len() <= MAX_REPORTS && self.reports.iter().all(is_valid)
    }
}
