//! What a peer lists about its node: its policies, extra addresses and TCP port.
//!
//! The listings form a [directory](super::directory) with its own kind of message.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::directory::Content;
use crate::labels::{ContainerLabels, MAX_NAME_LEN, is_name_character, is_valid_label, is_valid_namespace};

/// The most containers in a listing. A bridge has fewer ports.
pub const MAX_CONTAINERS: usize = 1024;
/// The most [`NodeLabels::extra_addresses`] in a listing.
pub const MAX_EXTRA_ADDRESSES: usize = 1024;
/// The most labels of a [`LabelledContainer`].
pub const MAX_LABELS: usize = 64;
/// The most bytes in all keys and values of these labels. With it, the longest listing fits into a frame.
pub const MAX_LABEL_BYTES: usize = 2048;

/// The listing of a peer. A node of Kubernetes lists only its TCP port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLabels {
    /// A hash of the policies that the peer enforces. `None` if it has no folder of policies.
    pub policies: Option<u64>,
    /// Its containers, at most [`MAX_CONTAINERS`]. Only for peers that lack
    /// [`Features::RECORDS`](super::Features::RECORDS).
    pub containers: Vec<LabelledContainer>,
    /// The addresses that the operator has added to the node, at most [`MAX_EXTRA_ADDRESSES`]. Without this
    /// list, other peers would take them for containers whose labels are missing.
    pub extra_addresses: Vec<Ipv4Addr>,
    /// The port on which the peer accepts links by TCP. Other nodes close it to their pods.
    pub tcp_port: Option<u16>,
}

/// One address of a container, for peers that cannot read its [record](crate::containers).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelledContainer {
    /// Other peers ignore the container unless the listing's owner owns this address.
    pub address: Ipv4Addr,
    /// See [`is_valid_namespace`].
    pub namespace: String,
    /// Up to [`MAX_NAME_LEN`] characters for which [`is_name_character`] holds. Several containers can have
    /// one name.
    pub name: String,
    /// See [`are_valid_labels`].
    pub labels: ContainerLabels,
}

impl Content for NodeLabels {
    const PURPOSE: &str = "weave labels";

    fn count(&self) -> usize {
        let of_containers: usize = self.containers.iter().map(|container| 1 + container.labels.len()).sum();
        of_containers + self.extra_addresses.len()
    }

    fn is_valid(&self) -> bool {
        self.containers.len() <= MAX_CONTAINERS
            && self.extra_addresses.len() <= MAX_EXTRA_ADDRESSES
            && self.containers.iter().all(LabelledContainer::is_valid)
    }
}

impl LabelledContainer {
    fn is_valid(&self) -> bool {
        is_valid_namespace(&self.namespace)
            && (1..=MAX_NAME_LEN).contains(&self.name.len())
            && self.name.chars().all(is_name_character)
            && are_valid_labels(&self.labels)
    }
}

/// Returns whether each label is valid, and all together are within [`MAX_LABELS`] and [`MAX_LABEL_BYTES`].
pub fn are_valid_labels(labels: &ContainerLabels) -> bool {
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    labels.len() <= MAX_LABELS
        && bytes <= MAX_LABEL_BYTES
        && labels.iter().all(|(key, value)| is_valid_label(key, value))
}
