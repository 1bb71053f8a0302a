//! The allocator's messages: its whole state, and requests for addresses.
//!
//! A peer sends its whole state ([`IpamState`]), or only the donations of some peers. Merging is commutative,
//! associative and idempotent, so states may be lost, repeated, reordered and forwarded.
//!
//! Other peers pass on each [`Donation`] and each opinion on a checkpoint, so its author signs it. The author
//! stores it before sending it.
//!
//! The first peers of a mesh, its *founders*, divide the pod CIDR equally in the *first split*. After that,
//! an owner passes addresses to another peer by a *donation*. A *universe* is one first split with all
//! donations since. The *ring* is the resulting map from addresses to their owners.
//!
//! *Space* means free addresses. A peer that needs some asks another one with a `SpaceMessage`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::UniverseId;
use super::checkpoint::CheckpointState;
pub use super::ownership::{
    Accepted, Ballot, Candidacy, Decision, Donation, Electorate, Founding, HeirProposal,
    MAX_ACKNOWLEDGEMENTS, Removal, RemovalOpinion, Signature, UniverseState, Vote,
};
use crate::{Cidr, PeerName};

/// The most donations in a state. Further ones are refused. A donation takes up to 135 bytes, so all fit into
/// one message.
pub const MAX_DONATIONS: usize = 16_384;

/// The most peers that take part in the election of the founders. Each has one [`Candidacy`] in a state.
pub const MAX_VOTERS: usize = 1024;

/// Everything that a peer knows about the ownership of addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamState {
    /// The range that the peers share.
    // In JSON, the range has the key `universe`. That key is unrelated to `UniverseId`.
    #[serde(rename = "universe")]
    pub range: Cidr,
    /// Whether the range is split, and how.
    pub phase: IpamPhase,
}

impl IpamState {
    /// Returns the founders and the donations, or `None` before the first split.
    pub fn universe_state(&self) -> Option<&UniverseState> {
        match &self.phase {
            IpamPhase::Electing(_) => None,
            IpamPhase::Founded(founded) => Some(founded),
            IpamPhase::Checkpointed(state) => Some(&state.universe),
        }
    }
}

/// The phases of a universe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IpamPhase {
    /// Nobody owns an address. The candidates elect the founders.
    Electing(BTreeMap<PeerName, Candidacy>),
    /// The founders are known, and so is the ring. In a merge, this phase wins over `Electing`.
    Founded(Box<UniverseState>),
    /// As `Founded`, with a checkpoint, an imported ring, or votes on a checkpoint.
    Checkpointed(Box<CheckpointState>),
}

/// A request for addresses, or its reply. Peers reply at once, so requests cannot wait for each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceMessage {
    /// Requests some of the receiver's free addresses.
    Request {
        /// A random number that the reply repeats.
        token: u64,
        /// The universe to which the sender belongs.
        universe: UniverseId,
        /// What the sender needs.
        want: SpaceNeed,
    },
    /// The reply with a donation. For [`SpaceNeed::Address`], also the reply of a peer that does not own the
    /// address.
    Granted {
        /// That of the request.
        token: u64,
        /// The giver's state, which has the donation if there is one.
        state: Box<IpamState>,
    },
    /// The reply without a donation.
    Denied {
        /// That of the request.
        token: u64,
    },
}

/// How many addresses a peer needs, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceNeed {
    /// A container waits for an address. About half of the free space is welcome.
    Share,
    /// No peer has free space. A single address is welcome, even a recently freed one.
    Leftover,
    /// No container waits, but the shares are uneven.
    Balance {
        /// Number of addresses that the sender owns.
        owned: u64,
    },
    /// A container waits for exactly this address.
    Address(IpAddr),
}
