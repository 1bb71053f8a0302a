//! The addresses of new pods, which their nodes announce to all peers.
//!
//! Kubernetes reports a pod's address up to seconds after the pod has started. With an announcement, other
//! nodes apply their network policies to the pod at once. It may be lost, because the API server reports the
//! same address later.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::AnnouncementSignature;
use crate::PeerName;

/// The most pods in a [`PodAnnouncement`].
pub const MAX_PODS: usize = 32;

/// The most receivers of a [`PodAnnouncement`]. A larger mesh gets several.
pub const MAX_RECEIVERS: usize = 1024;

/// The longest name of a pod in bytes, as in Kubernetes. Namespaces are checked against the same limit.
pub const MAX_POD_NAME: usize = 253;

/// A pod and its address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct PodAddress {
    pub namespace: String,
    pub name: String,
    pub address: Ipv4Addr,
}

impl PodAddress {
    /// Returns whether both names consist of 1 to [`MAX_POD_NAME`] lower-case letters, digits, `-` and `.`.
    pub fn has_valid_names(&self) -> bool {
        is_valid_name(&self.namespace) && is_valid_name(&self.name)
    }
}

fn is_valid_name(name: &str) -> bool {
    (1..=MAX_POD_NAME).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
}

/// New pods of one peer, for several others. Each peer on the way divides the receivers among its links, so
/// that each link carries the pods once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodAnnouncement {
    /// The peer that owns the addresses.
    pub src: PeerName,
    /// The receivers, at most [`MAX_RECEIVERS`].
    pub dst: Vec<PeerName>,
    /// How many more peers may forward it. This ends loops while routes change.
    pub hops_left: u8,
    /// The pods, at most [`MAX_PODS`].
    pub pods: Vec<PodAddress>,
    /// The signature of `src`.
    pub signature: AnnouncementSignature,
}
