//! What a peer lists for the firewalls of other nodes: the labels of its containers, and its TCP port.
//!
//! Without Kubernetes, network policies select containers by these labels. The listings form a
//! [directory](super::directory) with its own kind of message, so agents that do not know it skip it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::directory::{Content, MAX_NAME_LEN};

/// The label that puts a container into a namespace.
pub const NAMESPACE_LABEL: &str = "works.weave.namespace";

/// The namespace in an entry from [`LabelledContainer::unlabelled`]. It has no meaning.
const UNLABELLED_NAMESPACE: &str = "unlabelled";

/// The most containers in a listing. A bridge has fewer ports.
pub const MAX_CONTAINERS: usize = 1024;
/// The most [`NodeLabels::extra_addresses`] in a listing.
pub const MAX_EXTRA_ADDRESSES: usize = 1024;
/// The most labels of a container. Images have up to about 25.
pub const MAX_LABELS: usize = 64;
/// The most bytes in all keys and values of a container's labels. With it, the longest listing fits into a
/// frame.
pub const MAX_LABEL_BYTES: usize = 2048;
/// The longest key of a label in bytes, as in Kubernetes: a DNS name as prefix, a slash, and a name.
const MAX_KEY_LEN: usize = 253 + 1 + 63;
/// The longest value of a label, and the longest namespace, in bytes, as in Kubernetes.
pub const MAX_VALUE_LEN: usize = 63;

/// The labels of a container, by their keys.
pub type ContainerLabels = BTreeMap<String, String>;

/// The listing of a peer. A node of Kubernetes lists only its TCP port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLabels {
    /// A hash of the policies that the peer enforces. `None` if it has no folder of policies.
    pub policies: Option<u64>,
    /// Its containers, at most [`MAX_CONTAINERS`].
    pub containers: Vec<LabelledContainer>,
    /// The addresses that the operator has added to the node, at most [`MAX_EXTRA_ADDRESSES`]. Without this
    /// list, other peers would take them for containers whose labels are missing.
    pub extra_addresses: Vec<Ipv4Addr>,
    /// The port on which the peer accepts links by TCP. Other nodes close it to their pods.
    pub tcp_port: Option<u16>,
}

/// One address of a container.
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
    /// Returns the entry for a container of which only the networks are known. Its address is in the name, so
    /// that an agent which does not know such entries ignores it, and keeps treating the container as unlabelled.
    pub fn unlabelled(address: Ipv4Addr, network_labels: ContainerLabels) -> Self {
        let (namespace, name) = (UNLABELLED_NAMESPACE.to_owned(), address.to_string());
        Self { address: Ipv4Addr::UNSPECIFIED, namespace, name, labels: network_labels }
    }

    /// Returns the container's address, if this is an entry from [`Self::unlabelled`].
    pub fn unlabelled_address(&self) -> Option<Ipv4Addr> {
        if self.address.is_unspecified() { self.name.parse().ok() } else { None }
    }

    fn is_valid(&self) -> bool {
        is_valid_namespace(&self.namespace)
            && (1..=MAX_NAME_LEN).contains(&self.name.len())
            && self.name.chars().all(is_name_character)
            && are_valid_labels(&self.labels)
    }
}

/// Returns whether the name of a container may have this character.
pub const fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '-' | '_' | '.')
}

/// Returns whether a namespace consists of 1 to 63 small letters, digits and hyphens.
pub fn is_valid_namespace(namespace: &str) -> bool {
    (1..=MAX_VALUE_LEN).contains(&namespace.len())
        && namespace.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// Returns whether a label has a key, and is not longer than Kubernetes allows.
pub fn is_valid_label(key: &str, value: &str) -> bool {
    (1..=MAX_KEY_LEN).contains(&key.len()) && value.len() <= MAX_VALUE_LEN
}

/// Returns whether each label is valid, and all together are within [`MAX_LABELS`] and [`MAX_LABEL_BYTES`].
pub fn are_valid_labels(labels: &ContainerLabels) -> bool {
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    labels.len() <= MAX_LABELS
        && bytes <= MAX_LABEL_BYTES
        && labels.iter().all(|(key, value)| is_valid_label(key, value))
}

/// Why a text is not a label. Each message says how to write it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The text has no `=`.
    #[error("write KEY=VALUE")]
    NoEqualsSign,
    /// The key is empty, or the key or the value is too long.
    #[error("write a key of 1 to {MAX_KEY_LEN} bytes, and a value of at most {MAX_VALUE_LEN} bytes")]
    Length,
    /// The label names an invalid namespace.
    #[error("write a namespace of small letters, digits and hyphens")]
    Namespace,
}

/// Parses a label that the operator has written as `KEY=VALUE`.
///
/// # Errors
/// Returns an error if `=` or the key is missing, a part is too long, or the label names an invalid
/// namespace.
pub fn parse_label(text: &str) -> Result<(String, String), LabelError> {
    let (key, value) = text.split_once('=').ok_or(LabelError::NoEqualsSign)?;
    let key = key.trim();
    let value = value.trim();
    if !is_valid_label(key, value) {
        return Err(LabelError::Length);
    }
    if key == NAMESPACE_LABEL && !is_valid_namespace(value) {
        return Err(LabelError::Namespace);
    }
    Ok((key.to_owned(), value.to_owned()))
}
