//! The networks of containers, and the labels by which nodes announce them.
//!
//! A network is identified by its name, on all nodes. The messages between agents have no field for it, so a
//! container's node adds one label per network. A container without such a label is a member of all networks,
//! as are those of an agent that lacks [`Features::NETWORKS`](crate::peer::Features::NETWORKS).

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::peer::labels::{ContainerLabels, are_valid_labels};

/// The network of CNI runtimes and of `weave attach`.
pub const DEFAULT_NETWORK: &str = "weave";
/// The longest name of a network in bytes. It must fit into the key of a label.
pub const MAX_NETWORK_LEN: usize = 253;
/// Precedes the name of a network in the key of its label.
const NETWORK_PREFIX: &str = "works.weave.network/";
/// The label of a container whose networks are all internal.
pub const INTERNAL_LABEL: &str = "works.weave.internal";
/// The value of these labels.
pub const MEMBER: &str = "true";
/// The value for a network in which the container has another address than the listed one.
const OTHER_ADDRESS: &str = "other-address";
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

/// Returns the labels for one address of a container. The first of `networks` is that of the address. If the
/// labels of all would exceed the limits of a listing, the others are left out.
pub fn network_labels(networks: &[Network]) -> ContainerLabels {
    let label =
        |network: &Network, value: &str| (format!("{NETWORK_PREFIX}{}", network.name), value.to_owned());
    let Some((own, others)) = networks.split_first() else { return ContainerLabels::new() };
    let mut required = ContainerLabels::from([label(own, MEMBER)]);
    if networks.iter().all(|network| network.is_internal) {
        required.insert(INTERNAL_LABEL.to_owned(), MEMBER.to_owned());
    }
    let all = others.iter().map(|other| label(other, OTHER_ADDRESS)).chain(required.clone()).collect();
    if are_valid_labels(&all) { all } else { required }
}

/// Returns whether only the agent may set a label with this key.
pub fn is_network_label(key: &str) -> bool {
    key.starts_with(NETWORK_PREFIX) || key == INTERNAL_LABEL
}

/// The networks of one address of a container, as its labels have them. The default is a member of all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership<'a> {
    /// The container's networks. Empty if it is a member of all.
    pub names: BTreeSet<&'a str>,
    /// The network that has given it this address.
    pub of_address: Option<&'a str>,
    /// Whether all its networks are internal.
    pub is_internal: bool,
}

impl<'a> Membership<'a> {
    /// Reads the keys and values of a container's labels.
    pub fn new(labels: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut membership = Self::default();
        for (key, value) in labels {
            membership.is_internal |= key == INTERNAL_LABEL;
            if let Some(name) = key.strip_prefix(NETWORK_PREFIX) {
                membership.names.insert(name);
                if value == MEMBER {
                    membership.of_address = Some(name);
                }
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

    /// Returns whether a mesh of only such containers has nothing to separate.
    pub fn is_default(&self) -> bool {
        !self.is_internal && self.is_in(DEFAULT_NETWORK) && self.names.len() <= 1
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
        let expected =
            Membership { names: ["back", "front"].into(), of_address: Some("back"), is_internal: false };
        assert_eq!(Membership::from(&labels), expected);
        assert!(Membership::from(&network_labels(&[network("back", true)])).is_internal);
    }

    #[test]
    fn too_many_networks_leave_a_valid_listing_with_the_own_one() {
        let many = Vec::from_iter((0..70).map(|number| network(&number.to_string(), false)));
        assert_eq!(Membership::from(&network_labels(&many)).names, ["0"].into());
        assert!(are_valid_labels(&network_labels(&[network(&"n".repeat(MAX_NETWORK_LEN), true)])));
    }
}
