//! The settings that a peer lists, so that other peers can compare them with their own.
//!
//! The listings form a [directory](super::directory) with its own kind of message, so agents that do not know
//! it skip it.

use serde::{Deserialize, Serialize};

use super::directory::Content;
use crate::Ipv6Range;
use crate::labels::is_valid_name;

/// The domain of the containers' names, unless the operator chooses another.
pub const DEFAULT_DOMAIN: &str = "weave.local";

/// A setting whose value other peers can find out from a peer's advertisement and listings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdvertisedSetting {
    /// Whether multicast is on: see [`Entries::groups`](super::directory::Entries::groups).
    Multicast,
    /// See [`ListedSettings::dns_domain`].
    DnsDomain,
    /// See [`ListedSettings::ipv6_range`].
    Ipv6Range,
    /// See [`NodeLabels::policies`](super::labels::NodeLabels::policies).
    Policies,
}

/// The listing of a peer. It is empty for a peer with the default settings, so most meshes send none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedSettings {
    /// The peer's DNS domain, if it serves another than [`DEFAULT_DOMAIN`]. A peer that serves the default
    /// one advertises [`Features::DEFAULT_DOMAIN`](super::Features::DEFAULT_DOMAIN) instead.
    pub dns_domain: Option<String>,
    /// The IPv6 addresses of pods. `None` without a prefix.
    pub ipv6_range: Option<Ipv6Range>,
}

impl Content for ListedSettings {
    const PURPOSE: &str = "weave settings";

    fn count(&self) -> usize {
        // The settings have no list that could grow, so they count as one entry.
        1
    }

    fn is_valid(&self) -> bool {
        self.dns_domain.as_deref().is_none_or(is_valid_name)
    }
}
