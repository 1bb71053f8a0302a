//! The address allocator's part of the status document.
//!
//! The *ring* records which peer owns which addresses of the pod CIDR. It begins with the *first split* among
//! the founding peers, and changes when one peer *donates* addresses to another. A
//! [checkpoint](crate::peer::checkpoint) is a signed snapshot of the ring.
//!
//! The types mirror the released JSON format, which only gains keys. So some states are texts or separate
//! flags.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::identity::ContainerIdentity;
use crate::local::cni::PortMapping;
use crate::name::UniverseId;
use crate::networks::Network;
use crate::{AddressRange, Cidr, Nickname, PeerName};

/// The allocator's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct IpamStatus {
    /// One line for the operator: `ready`, or what the allocator waits for and what helps.
    pub state: String,
    /// Whether an address can be allocated now.
    pub ready: bool,
    /// The range that the peers share.
    pub range: Cidr,
    /// Identifies the first split, once there is one.
    pub universe: Option<UniverseId>,
    /// The peers' shares: this peer's first, the others by name.
    pub shares: Vec<ShareStatus>,
    /// Every entry of the ring, ordered by address.
    pub entries: Vec<RingEntryStatus>,
    /// The addresses in use on this node.
    pub allocations: Vec<AllocationStatus>,
    /// Containers of this node whose address now belongs to another peer. They have no connectivity.
    #[serde(default)]
    pub lost: Vec<AllocationStatus>,
    /// About how many addresses are free on this peer and the reachable ones. `None` before the initial
    /// allocation.
    #[serde(default)]
    pub free: Option<u64>,
    /// Number of recently freed addresses that are not used again yet.
    pub quarantined: u64,
    /// The waiting requests and their reasons. A request for a certain address starts with `claim`.
    pub pending: Vec<String>,
    /// Number of waiting requests for a certain address. Only a saved document can lack it.
    #[serde(default)]
    pub pending_claims: Option<usize>,
    /// Rejected updates since the start, by reason.
    pub refused: Vec<String>,
    /// The last peers that were removed for good, and those whose removal is requested.
    pub removed: Vec<RemovedStatus>,
    /// The number of the ring's last checkpoint. 0 before the first.
    #[serde(default, rename = "epoch")]
    pub checkpoint_number: u64,
    /// The oldest owners, which sign the next checkpoint.
    #[serde(default)]
    pub voters: Vec<PeerName>,
}

/// One peer's share of the range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ShareStatus {
    /// The owner.
    pub peer: PeerName,
    /// Its host name, if known.
    pub nickname: Option<Nickname>,
    /// Number of addresses that it owns.
    pub addresses: u64,
    /// Number of these addresses in use. It is known only for this peer.
    pub active: Option<u64>,
    /// Number of these addresses that are free. Another peer reports it only after it has changed by more
    /// than an eighth, or to or from zero. `None` if the owner is unreachable or removed.
    #[serde(default)]
    pub free: Option<u64>,
    /// Whether the mesh has a route to the owner.
    pub reachable: bool,
    /// Whether the owner is a machine outside the Kubernetes cluster. Only the operator removes it. Left out
    /// if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outside: bool,
    /// Whether this agent knows no advertisement that the owner has signed. Left out if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub key_unproved: bool,
    /// Whether the owner is unreachable, and no Kubernetes Node names it. The agents will remove it. Left out
    /// if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub node_deleted: bool,
}

/// An entry of the ring: addresses with one owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RingEntryStatus {
    /// The addresses.
    pub span: AddressRange,
    /// The owner.
    pub owner: PeerName,
    /// The number of the donation that gave them to the owner. 0 for the first split. In a checkpoint, the
    /// number of the owner's last donation.
    pub version: u64,
}

/// An address in use on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AllocationStatus {
    /// The container, or a reserved name such as `weave:expose`.
    pub container: String,
    /// The interface in the container.
    pub interface: String,
    /// The address.
    pub address: IpAddr,
    /// The name of the host interface, if there is one.
    pub host_interface: Option<String>,
    /// The MAC address of the pod's interface, if there is one.
    pub mac: Option<String>,
    /// `namespace/name` of the pod, if known.
    pub pod: Option<String>,
    /// The ID by which Docker knows the container. Missing if that is `container`, or is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime_id: Option<String>,
    /// The DNS names of the address, without the domain. Missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The namespace, workload and name of the container or pod. Missing while they are not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<ContainerIdentity>,
    /// The container's networks, first that of this address. Missing in Kubernetes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Network>,
    /// The ports of the node that the agent leads to the container. Missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<PortMapping>,
    /// The container's interfaces in networks other than weave, where no policy applies. Missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_interfaces: Vec<String>,
}

/// A peer that was removed for good.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RemovedStatus {
    /// The removed peer.
    pub peer: PeerName,
    /// The peer that gets its ranges.
    pub heir: PeerName,
    /// The state of the removal.
    pub state: RemovalState,
}

/// The state of a peer's removal. In documents it is a text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(from = "String", into = "String")]
pub enum RemovalState {
    /// The owners of addresses have acknowledged it.
    Acknowledged,
    /// Acknowledgements are missing. The text says which.
    Waiting(String),
}

/// The JSON format has one string for a [`RemovalState`]: this word, or else what the removal waits for.
const ACKNOWLEDGED: &str = "acknowledged";

impl From<String> for RemovalState {
    fn from(text: String) -> Self {
        if text == ACKNOWLEDGED { Self::Acknowledged } else { Self::Waiting(text) }
    }
}

impl From<RemovalState> for String {
    fn from(state: RemovalState) -> Self {
        state.to_string()
    }
}

impl fmt::Display for RemovalState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Acknowledged => f.write_str(ACKNOWLEDGED),
            Self::Waiting(reason) => f.write_str(reason),
        }
    }
}
