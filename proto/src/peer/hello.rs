//! The messages that open and close a link. Their layout is the same in every wire version.
//!
//! A *link* is the control connection between two agents. Both must agree on the pod CIDR (the *range*), and
//! on its *first split* among the *founders*: see [`super::ipam`].

use serde::{Deserialize, Serialize};

use super::members::Denial;
use super::topology::Features;
use crate::codes::numbered_codes;
use crate::name::UniverseId;
use crate::{Cidr, Nickname, PeerName, PeerUid};

/// A version of the peer protocol. Two peers use the highest that both support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WireVersion(pub u16);

/// The lowest and the highest version that this program supports.
pub const SUPPORTED_VERSIONS: (WireVersion, WireVersion) = (WireVersion(1), WireVersion(1));

/// Introduces a peer. The layout is the same in every version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The lowest supported version.
    pub lowest: WireVersion,
    /// The highest supported version.
    pub highest: WireVersion,
    /// The sender's short name. The receiver compares it with the key of the QUIC connection.
    pub name: PeerName,
    /// Increases with each start of the sender's agent.
    pub uid: PeerUid,
    /// The sender's host name.
    pub nickname: Nickname,
    /// A random number per connection. It distinguishes two connections between the same peers.
    pub nonce: u64,
    /// A random number per start of the sender. With it, a peer recognizes itself, or another machine with
    /// its key.
    pub instance: u64,
    /// The range that the sender shares. `None` if it runs without an allocator.
    pub range: Option<Cidr>,
    /// The first split that the sender knows, if there is one.
    pub universe: Option<UniverseId>,
    /// The number of founders in the sender's configuration, before the first split.
    pub founders: Option<u16>,
    /// The transports and messages that the sender supports.
    pub features: Features,
}

impl Hello {
    /// Returns the lowest and highest version that the sender supports.
    pub const fn version_range(&self) -> (WireVersion, WireVersion) {
        (self.lowest, self.highest)
    }
}

/// The reason why a peer closes a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The reason for programs. It determines what the other side does next.
    pub code: RefusalCode,
    /// The reason for the operator: the values of both sides, and what helps.
    pub text: String,
}

impl From<Denial> for Refusal {
    fn from(denial: Denial) -> Self {
        Self { code: RefusalCode::NotMember, text: denial.to_string() }
    }
}

numbered_codes! {
    /// The codes of refusals. They are also QUIC application error codes. The macro adds the variant `Other`
    /// for the codes of later versions.
    pub enum RefusalCode {
        /// The agent stops, or its operator has removed the target. This is not an error.
        Goodbye = 0,
        /// The two peers have another connection, which is kept.
        Duplicate = 1,
        /// The peer has connected to itself.
        SelfConnection = 2,
        /// The peers support no common wire version.
        Version = 3,
        /// Two keys have the same short name, or two machines hold the same key.
        NameCollision = 4,
        /// The ranges differ.
        Range = 5,
        /// The peers have different first splits.
        Universe = 6,
        /// The expected numbers of founders differ.
        FounderCount = 7,
        /// The connection limit is reached.
        Limit = 8,
        /// A message was invalid.
        Malformed = 9,
        /// The peer was removed for good.
        Removed = 10,
        /// The cluster secret of the connection is no longer valid.
        SecretWithdrawn = 11,
        /// The mesh is locked, and does not admit the peer.
        NotMember = 12,
        /// The mesh is locked, and has not yet decided about the peer.
        AdmissionPending = 13,
    }
}
