//! Requests to the allocator, its outputs, and the types that both use.
//!
//! The *first split* divides the range among the first peers, the *founders*, and begins a *universe*. From
//! then on, the [ring](crate::ring) says which peer owns which addresses.
//!
//! The *heir* of a peer takes over its addresses when that peer is removed or leaves.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_proto::local::cni::{AttachmentKey, PodPort};
use weave_proto::peer::ipam::{Founding, IpamState, Removal};
use weave_proto::peer::{Signer, SpaceMessage, UniverseId};
use weave_proto::{AddressRange, Cidr, PeerName};

use crate::waiting::{CommaSeparated, WaitingFor};

/// How a peer gets the first split.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mode {
    /// Elects the founders together with the other peers.
    Consensus {
        /// The number of founders. Without it, a peer that is [`alone`](Config::alone) is the only founder,
        /// and any other peer adopts the number from one that has it.
        founders: Option<NonZeroU16>,
    },
    /// Computes the first split from this list of founders, which all peers have.
    Seed(BTreeSet<PeerName>),
    /// Takes this first split, which was decided for all peers, for example by a ConfigMap.
    Decided(Founding),
    /// Does not vote, and waits for the others.
    Observer,
    /// As `Observer`, but joins only this universe.
    Join(UniverseId),
}

/// The configuration of the allocator.
#[derive(Debug, Clone)]
pub struct Config {
    /// This peer's name.
    pub me: PeerName,
    /// Signs for this peer.
    pub signer: Arc<dyn Signer>,
    /// The range that the peers share.
    pub range: Cidr,
    /// How this peer gets the first split, if it has none yet.
    pub mode: Mode,
    /// The peer was launched without any other peer to connect to.
    pub alone: bool,
}

/// The state that was read from the store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[expect(missing_docs, reason = "`StoreOp` explains the fields")]
pub struct Restored {
    pub state: Option<IpamState>,
    pub allocations: Vec<Allocation>,
    /// Containers that still use an address of another peer, or were found on the node without an allocation.
    /// A found one keeps its address if this peer owns it.
    pub lost: Vec<Allocation>,
    pub freed: Vec<FreedAddress>,
    /// The last [`StoreOp::PutGeneration`], or zero.
    pub generation: u64,
    /// The last [`StoreOp::PutRemoved`]: a peer that this node was, and its heir.
    pub removed: Option<(PeerName, PeerName)>,
    /// The last [`StoreOp::PutUnsaved`].
    pub unsaved: Vec<AddressRange>,
}

impl Restored {
    /// Returns the heir of this node's peer, which has this `name`, if it was removed. A store from before
    /// 0.1.0 records that in its state, and a later one in [`Self::removed`].
    pub fn heir_of(&self, name: PeerName) -> Option<PeerName> {
        match self.state.as_ref()?.universe_state()?.removals.get(&name) {
            Some(Removal::Decided(decision)) if decision.in_force => Some(decision.heir),
            Some(_) | None => self.removed.filter(|(peer, _)| *peer == name).map(|(_, heir)| heir),
        }
    }
}

/// An address that a container has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// The container's ID and the name of the interface.
    pub key: AttachmentKey,
    /// Always owned by this peer, except in [`Restored::lost`].
    pub address: IpAddr,
    /// The port on the bridge, if the address is a pod's.
    pub port: Option<PodPort>,
    /// Increases with each ADD on this node, from 1. The stored format has no field for a container that was
    /// found without an allocation, and gives it generation zero.
    pub generation: u64,
}

impl Allocation {
    /// Returns whether the container was found on the node, and has not got its address from this peer.
    pub(crate) const fn is_found(&self) -> bool {
        self.generation == 0
    }
}

/// A freed address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreedAddress {
    /// Owned by this peer, and in use by no container.
    pub address: IpAddr,
    /// Increases with each freed address.
    pub order: u64,
}

/// A pod's port before it has an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortPlan {
    /// The name of the veth device on the host.
    pub host_interface: String,
    /// The MAC address in the pod.
    pub mac: [u8; 6],
    /// The path of the network namespace.
    pub netns: String,
    /// The pod's name as `namespace/name`, if known.
    pub pod: Option<String>,
}

impl PortPlan {
    /// Returns the port with its address.
    pub fn at(self, address: IpAddr) -> PodPort {
        let Self { host_interface, mac, netns, pod } = self;
        PodPort { host_interface, mac, address, netns, pod }
    }
}

impl From<PodPort> for PortPlan {
    fn from(PodPort { host_interface, mac, address: _, netns, pod }: PodPort) -> Self {
        Self { host_interface, mac, netns, pod }
    }
}

/// Identifies a request in its answer. The caller must not use a number twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A request to the allocator. Each is answered once, at most [`REQUEST_TIMEOUT`](crate::REQUEST_TIMEOUT)
/// later, unless it is cancelled.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the comment on each variant explains its fields")]
pub enum Request {
    /// An address for `key`: the one that it has, or any free one.
    Allocate { key: AttachmentKey, port: Option<PortPlan> },
    /// This address for `key`. If another peer owns it, that peer is asked to donate it.
    Claim { key: AttachmentKey, address: IpAddr, port: Option<PortPlan> },
    /// Frees the address of `key`, if it has one.
    Free {
        key: AttachmentKey,
        /// If set, a later allocation is not freed.
        generation: Option<u64>,
    },
    /// Frees all addresses of the container.
    FreeContainer { container: String },
    /// Frees all addresses except those of the `valid` keys and the agent's own.
    KeepOnly { valid: BTreeSet<AttachmentKey> },
    /// Returns the allocation of `key`.
    Lookup { key: AttachmentKey },
    /// Removes a peer that is gone for good, and takes over its addresses.
    RemovePeer { peer: PeerName },
    /// Gives all addresses of this peer to another owner, those of its containers included. This peer
    /// requests no addresses afterwards.
    Leave,
}

/// The result of a successful [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the comment on each variant explains its fields")]
pub enum Answer {
    /// The answer to `Allocate` and `Claim`.
    Allocated {
        allocation: Allocation,
        /// The container did not have the address before. Neighbour entries and connections of its last
        /// holder must be deleted.
        fresh: bool,
    },
    /// The answer to `Free`, `FreeContainer` and `KeepOnly`: the freed allocations.
    Freed(Vec<Allocation>),
    /// The answer to `Lookup`.
    Found(Option<Allocation>),
    /// The answer to `RemovePeer`: the removal is in force. The answer to `Leave`: another peer knows of the
    /// donations.
    Removed {
        heir: PeerName,
        /// The number of addresses that this peer has inherited or given away.
        addresses: u64,
    },
}

/// Why a request failed. The texts name the object and what the operator can do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains its fields")]
pub enum RequestError {
    /// This peer has no first split yet, or awaits the confirmation that it may use its addresses.
    #[error("no address for {object}: {waiting_for}")]
    NotReady { object: String, waiting_for: WaitingFor },
    /// This peer has no address that it may allocate, and awaits none from another peer.
    #[error("no address for {object}: {waiting_for}")]
    NoSpace { object: String, waiting_for: WaitingFor },
    #[error("{object} took too long: {waiting_for}")]
    TimedOut { object: String, waiting_for: WaitingFor },
    #[error("cannot use {address}: {reason}")]
    Conflict { address: IpAddr, reason: ClaimConflict },
    /// The peer to remove is in reach.
    #[error(
        "{0} is alive and connected: run `weave reset --force` there instead; if its node is no longer yours, change the secret first"
    )]
    StillAlive(PeerName),
    #[error("{0} is this peer itself: `weave reset --force` hands its addresses over and leaves the mesh")]
    RemovesItself(PeerName),
    /// The peer to remove is not in the ring.
    #[error("{0} owns no addresses, so there is nothing to take over: see `weave status ipam` for who does")]
    OwnsNothing(PeerName),
    #[error(
        "this peer was removed from the mesh for good, and {heir} has its addresses: it joins again as a new peer in a \
         moment"
    )]
    Removed { heir: PeerName },
    /// No other peer can take the addresses.
    #[error("this peer cannot hand over its addresses: {0}")]
    CannotLeave(LeaveError),
    /// Another agent runs with this peer's key.
    #[error("no address is allocated, because another agent could allocate the same: {0}")]
    DuplicateIdentity(String),
    /// The container was deleted while its ADD waited.
    #[error("the request of an address for {0} was cancelled: the container was deleted")]
    Cancelled(AttachmentKey),
}

/// Why this peer cannot give its addresses to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum LeaveError {
    #[error("no other peer is in reach")]
    NoPeer,
    #[error("only machines outside the cluster are in reach")]
    OnlyExternalNodes,
    #[error("the ring takes no more donations")]
    RingFull,
    #[error("the ring names another owner for {0}")]
    NotOwned(Cidr),
}

/// Why a container cannot have the requested address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum ClaimConflict {
    #[error("it is not in {0}")]
    Outside(Cidr),
    #[error("the first and last address of {0} are reserved")]
    Reserved(Cidr),
    #[error("{0} has it")]
    Held(AttachmentKey),
    #[error("its owner {0} keeps it, usually for a container: see `weave ps` there")]
    Denied(PeerName),
    #[error(
        "{0} single addresses have moved between peers, which is the limit: choose one that this node owns (`weave report \
         -f /ipam/entries`)"
    )]
    TooManyMoved(usize),
    #[error("the interface has {0} already")]
    HasAnother(IpAddr),
}

/// What the caller must do, in this order. Outputs after a `Persist` must wait until the changes are on the
/// disk.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the comment on each variant explains its fields")]
pub enum Output {
    /// Write these changes to the store in one transaction.
    Persist(Vec<StoreOp>),
    /// Send the state to the neighbours.
    Gossip {
        state: Box<IpamState>,
        digest: u64,
        /// The peer that sent all that is new, and sends it to its own neighbours as well. `None` if this
        /// peer has changed something.
        received_from: Option<PeerName>,
    },
    /// Send the state to one neighbour, which lacks a part of it.
    GossipTo {
        peer: PeerName,
        state: Box<IpamState>,
    },
    /// Send a message to one peer, over any number of hops.
    Directed {
        to: PeerName,
        body: SpaceMessage,
    },
    Reply {
        request: RequestId,
        result: Result<Answer, RequestError>,
    },
    /// The ranges of any peer have changed: see [`Ipam::ranges`](crate::Ipam::ranges).
    RangesChanged,
    /// The addresses of these allocations belong to another peer now. Disconnect and report the containers.
    /// This comes before the `Persist` that deletes the allocations, and again if the agent stopped between
    /// the two.
    Lost(Vec<Allocation>),
    /// The number of free addresses of this peer has changed. It is approximate.
    FreeHint(u64),
    /// Write this to the log.
    Notify(Notice),
}

/// One change to the store. The next start reads the result as [`Restored`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub enum StoreOp {
    PutState(Box<IpamState>),
    /// Replaces the key's allocation.
    PutAllocation(Allocation),
    DeleteAllocation(AttachmentKey),
    /// The key's container still uses an address of another peer.
    PutLost(Allocation),
    DeleteLost(AttachmentKey),
    PutFreed(FreedAddress),
    DeleteFreed(IpAddr),
    /// Replaces the last generation or order that was used.
    PutGeneration(u64),
    /// This node's peer was removed.
    PutRemoved {
        peer: PeerName,
        heir: PeerName,
    },
    /// Replaces the addresses that this machine owns, but that its cluster has not saved yet.
    PutUnsaved(Vec<AddressRange>),
}

/// A change that is written to the log, with its text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each notice explains its fields")]
pub enum Notice {
    #[error("the range {range} is divided among {} (universe {:016x})", CommaSeparated(.founders), .id.0)]
    Founded { range: Cidr, id: UniverseId, founders: BTreeSet<PeerName> },
    /// This peer has committed itself to voting on the first split with these peers.
    #[error("this peer votes on the first split with {}", CommaSeparated(.0))]
    Locked(BTreeSet<PeerName>),
    #[error("gave {block} to {to}")]
    Donated { block: Cidr, to: PeerName },
    #[error("this peer owns {}", describe_ranges(.0))]
    OwnRanges(Vec<AddressRange>),
    #[error("{0} is used again before its quarantine ends, because no other address is free")]
    QuarantineCut(IpAddr),
    #[error("{peer} is removed for good; {heir} inherits its addresses")]
    Removed { peer: PeerName, heir: PeerName },
    #[error("{0} keeps its addresses: it was seen again before the others had agreed to remove it")]
    RemovalWithdrawn(PeerName),
}

fn describe_ranges(ranges: &[AddressRange]) -> String {
    if ranges.is_empty() { "no addresses".to_owned() } else { CommaSeparated(ranges).to_string() }
}
