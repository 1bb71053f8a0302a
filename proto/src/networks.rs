//! The networks of containers, and the labels by which the policy engine knows them.
//!
//! A network is identified by its name, on all nodes. The engine decides by the labels of pods, so the pod of a
//! container has one label per network. A pod without such a label is a member of all networks.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::labels::ContainerLabels;

/// The network of CNI runtimes and of `weave attach`.
pub const DEFAULT_NETWORK: &str = "weave";
/// The longest name of a network in bytes. It must fit into the key of a label.
pub const MAX_NETWORK_LEN: usize = 253;
/// Precedes the name of a network in the key of its label.
pub const NETWORK_PREFIX: &str = "works.weave.network/";
/// The label of a container whose networks are all internal.
pub const INTERNAL_LABEL: &str = "works.weave.internal";
/// The value of these labels.
pub const MEMBER: &str = "true";
/// Precedes the ID that stands for the name of a network until its runtime reports that.
const UNNAMED_PREFIX: &str = "id:";
/// Precedes the address in the ID of a [lost](Network::lost) network.
const LOST_PREFIX: &str = "lost-";

/// A network of Docker or podman.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Network {
    /// At most 253 bytes. It begins with `id:` while the real name is unknown.
    pub name: String,
    /// Whether it leads only to its own members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_internal: bool,
}

impl Default for Network {
    fn default() -> Self {
        Self { name: DEFAULT_NETWORK.to_owned(), is_internal: false }
    }
}

impl Network {
    /// Returns a network of which only the ID is known. No other node has that ID.
    pub fn unnamed(id: &str, is_internal: bool) -> Self {
        Self { name: format!("{UNNAMED_PREFIX}{id}"), is_internal }
    }

    /// Returns the network of a container whose real one is unknown. It is internal, and has no other member.
    pub fn lost(address: IpAddr) -> Self {
        Self::unnamed(&format!("{LOST_PREFIX}{address}"), true)
    }

    /// Returns whether this is from [`Self::lost`].
    pub fn is_lost(&self) -> bool {
        self.name.strip_prefix(UNNAMED_PREFIX).is_some_and(|id| id.starts_with(LOST_PREFIX))
    }

    /// Returns whether only its ID is known.
    pub fn is_unnamed(&self) -> bool {
        self.name.starts_with(UNNAMED_PREFIX)
    }
}

/// Returns whether a container with these networks has only internal ones.
pub fn are_all_internal(networks: &[Network]) -> bool {
    !networks.is_empty() && networks.iter().all(|network| network.is_internal)
}

/// Returns the labels for a container with these networks.
pub fn network_labels(networks: &[Network]) -> ContainerLabels {
    let keys = networks.iter().map(|network| format!("{NETWORK_PREFIX}{}", network.name));
    let internal = are_all_internal(networks).then(|| INTERNAL_LABEL.to_owned());
    keys.chain(internal).map(|key| (key, MEMBER.to_owned())).collect()
}

/// Returns whether only the agent may set a label with this key.
pub fn is_network_label(key: &str) -> bool {
    key.starts_with(NETWORK_PREFIX) || key == INTERNAL_LABEL
}

/// The networks of a container, as its labels have them. The default is a member of all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership<'a> {
    /// The container's networks. Empty if it is a member of all.
    pub names: BTreeSet<&'a str>,
    /// Whether all its networks are internal.
    pub is_internal: bool,
}

impl<'a> Membership<'a> {
    /// Reads the keys and values of a container's labels.
    pub fn new(labels: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut membership = Self::default();
        for (key, _) in labels {
            membership.is_internal |= key == INTERNAL_LABEL;
            if let Some(name) = key.strip_prefix(NETWORK_PREFIX) {
                membership.names.insert(name);
            }
        }
        membership
    }

    /// Returns whether the container is a member of this network.
    pub fn is_in(&self, network: &str) -> bool {
        self.names.is_empty() || self.names.contains(network)
    }

    /// Returns whether both containers are in one network.
    pub fn shares_with(&self, other: &Membership<'_>) -> bool {
        self.names.is_empty() || self.names.iter().any(|name| other.is_in(name))
    }
}

impl<'a> From<&'a ContainerLabels> for Membership<'a> {
    fn from(labels: &'a ContainerLabels) -> Self {
        Self::new(labels.iter().map(|(key, value)| (key.as_str(), value.as_str())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(name: &str, is_internal: bool) -> Network {
        Network { name: name.to_owned(), is_internal }
    }

    #[test]
    fn container_is_internal_only_if_all_its_networks_are() {
        let labels = network_labels(&[network("back", true), network("front", false)]);
        let expected = Membership { names: ["back", "front"].into(), is_internal: false };
        assert_eq!(Membership::from(&labels), expected);
        assert!(Membership::from(&network_labels(&[network("back", true)])).is_internal);
    }
}
