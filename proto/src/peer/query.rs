//! Queries: questions of the operator that one agent passes to another, and their answers.
//!
//! ```text
//!   asking agent                                answering agent
//!      | ---- Ask: the query as JSON ----------------> |
//!      | <------------------------------- Accepted ---- |   after a repeated Ask, while the work goes on
//!      | ---- Fetch from 0 --------------------------> |   repeated until the answer is there
//!      | <---------------- Part: bytes 0 to 65,535 ---- |
//!      | ---- Fetch from 65,536 ---------------------> |
//!      | <---------------- Part: the other bytes ------ |
//!      | ---- End -----------------------------------> |   also if the operator no longer waits
//! ```
//!
//! A lost message does no harm: the asking agent repeats its last one. Queries and answers are JSON texts, so
//! that agents of different versions understand each other: they ignore unknown fields, and an unknown query
//! gets an error.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::Unicast;
use super::flows::FlowFilter;
use super::ownership::Signature;
use super::trace::{PacketContent, TracePacket};
use crate::PeerName;
use crate::containers::ListingVersion;
use crate::failure::{Failure, FailureCode};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The longest query in bytes. It has room for the names of a thousand peers.
pub const MAX_QUERY: usize = 64 * KIB;

/// The most bytes of an answer in one message. Other messages can be sent between two parts.
pub const MAX_PART: usize = 64 * KIB;

/// The longest answer in bytes. The status of a mesh with 1,000 peers takes less than 1 MB.
pub const MAX_ANSWER: usize = 16 * MIB;

/// A message of a query, forwarded to one peer.
pub type QueryUnicast = Unicast<QueryMessage>;

/// A step of a query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryMessage {
    /// A random number that the asking agent has chosen for the query.
    pub id: u64,
    /// The content.
    pub step: QueryStep,
}

/// What a [`QueryMessage`] says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryStep {
    /// Starts a query. The text is a [`Query`] in JSON, at most [`MAX_QUERY`] bytes.
    Ask(String),
    /// Requests the answer from this byte on.
    Fetch(u32),
    /// The sender needs nothing more.
    End,
    /// The sender works on the answer.
    Accepted,
    /// A part of the answer.
    Part {
        /// The position of its first byte in the answer.
        from: u32,
        /// The length of the whole answer in bytes, at most [`MAX_ANSWER`].
        total: u32,
        /// The bytes, at most [`MAX_PART`].
        bytes: Vec<u8>,
    },
    /// There is no answer. The text is a [`Failure`] in JSON, at most [`MAX_PART`] bytes.
    Failed(String),
}

impl QueryStep {
    /// Returns the message for a failure.
    #[expect(clippy::expect_used, reason = "a failure is two strings, which JSON can always represent")]
    pub fn failed(failure: &Failure) -> Self {
        Self::Failed(serde_json::to_string(failure).expect("a failure can be encoded"))
    }

    /// Returns the failure in the text of a [`Self::Failed`].
    ///
    /// A text in any other format becomes the message of a [`FailureCode::Other`]. The query has failed
    /// either way, and the peer's own words help the operator more than a syntax error.
    pub fn parse_failure(text: &str) -> Failure {
        serde_json::from_str(text).unwrap_or_else(|_| Failure::new(FailureCode::Other, text))
    }
}

/// A query with the signature of the asking peer. The sender of a message proves nothing, because other peers
/// forward it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedQuery {
    /// A [`Query`] in JSON.
    pub text: String,
    /// A new public X25519 key, for which the answer is encrypted.
    pub answer_key: [u8; 32],
    /// Signs the other fields, and the name of the asked peer.
    pub signature: Signature,
}

/// Who makes a change and why, for the agents' logs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The operator's login name.
    pub user: String,
    /// The text of `--message`.
    pub message: Option<String>,
}

/// What agents ask each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "query", rename_all = "kebab-case")]
pub enum Query {
    /// Requests the status document ([`Status`](crate::local::status::Status)). Of the other peers, it has no
    /// links, because each peer reports its own. Above 200 nodes, it lists only some of the other peers.
    Status {
        /// Whether the version and the problems are enough.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        brief: bool,
    },
    /// Requests the newest lines of the agent's log, as a list of texts.
    Log {},
    /// Requests the time of the node's clock, in seconds since 1970.
    Clock {},
    /// Requests the version of the agent, as a text.
    Version {},
    /// Requests which changes the peer's member list includes, and whether it has applied them. The answer is
    /// `null` if it has no list.
    Rollout {
        /// Who has made the change, for the peer's log. The member list has no room for that.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        author: Option<Author>,
    },
    /// Requests the value of each option, its source, and how to change it. Secrets are left out.
    Settings {},
    /// Requests a test of the paths from the answering peer to others
    /// ([`CheckReport`](super::check::CheckReport)).
    Check {
        /// All peers.
        peers: BTreeSet<PeerName>,
        /// If it is not empty, only paths from or to these peers are tested.
        only: BTreeSet<PeerName>,
    },
    /// Requests a port for a test connection ([`ProbePort`](super::check::ProbePort)).
    Probe {
        /// An unused address of the asking peer. The answering peer sends a test packet to it, as if to a
        /// pod.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        send_to: Option<Ipv4Addr>,
    },
    /// Requests the addresses of a container of the answering peer
    /// ([`AllocationStatus`](crate::local::status::AllocationStatus)), as a list. It is empty if the peer has
    /// no such container.
    Find {
        /// A name of the container or of its workload, its IPv4 address, or the beginning of its ID.
        container: String,
    },
    /// Requests to send a packet, and to report the answer ([`TraceReport`](super::trace::TraceReport)).
    Send(TracePacket),
    /// Requests to watch the node's firewalls for two seconds, while a test packet is sent again
    /// ([`FirewallReport`](super::trace::FirewallReport)).
    Watch {
        /// The source that the packet's sender has reported.
        source: SocketAddr,
        /// The packet's content.
        content: PacketContent,
    },
    /// Requests the flows that the peer has counted (`NodeFlows` of the crate `weave-flow-log`).
    Flows(FlowFilter),
    /// Requests the *holders* of addresses of the peer: the containers that use them now, or did in the last
    /// minutes (`HoldersAnswer` of the crate `weave-flow-log`).
    Holders {
        /// At most [`MAX_ADDRESSES`](super::flows::MAX_ADDRESSES). An IPv6 address is named by its IPv4
        /// address. If there are none, the answer has the addresses of the node's own devices.
        addresses: Vec<IpAddr>,
    },
    /// Requests to read the counters of the flow log now, because an address is about to get another holder.
    /// The answer is `null`.
    Handover {
        /// An IPv4 address of the asking peer.
        address: IpAddr,
        /// When its last holder has left, in milliseconds on the asking peer's clock, as in the answer to
        /// [`Self::Holders`].
        until_ms: u64,
    },
    /// Requests a number that identifies the mesh secrets in use, and their order.
    Secrets {},
    /// Requests whether the peer routes an address to a bridge of Docker or podman that is closed to its pods.
    /// The answer is `true` or `false`.
    ClosedBridge {
        /// The destination of a pod's connection.
        address: IpAddr,
    },
    /// Requests a reply once the peer's rules are based on this listing of the asking peer's containers, or on a later
    /// one. The answer is `null`.
    ListingInForce(ListingVersion),
    /// Wraps another query with the asker's signature. The answer is encrypted for the asker.
    Signed(SignedQuery),
    /// A query of a later version.
    #[serde(other)]
    Unknown,
}

impl Query {
    /// Returns the longest answer that the asking agent accepts, in bytes. The limits are tighter than
    /// [`MAX_ANSWER`], because the agent may hold the answers of a thousand peers at the same time.
    pub const fn max_answer(&self) -> usize {
        match self {
            Self::Status { .. } | Self::Unknown => 4 * MIB,
            // The agent keeps 256 KiB of its log, and escaping for JSON can double that.
            Self::Log {} => MIB,
            // The flow log takes at most 5 MiB of memory, and less as JSON.
            Self::Flows(_) => 6 * MIB,
            // The labels of a holder take up to 4 KiB.
            Self::Holders { .. } => MIB,
            // The reason why a node cannot apply its policies can have many lines.
            Self::Rollout { .. } | Self::Settings {} => 64 * KIB,
            // A finding takes up to 230 bytes.
            Self::Check { .. } => 256 * KIB,
            // A workload can have all pods of a node, and each takes about 500 bytes.
            Self::Find { .. } => 128 * KIB,
            // The longest other answer in Base64, with a key and a signature.
            Self::Signed(_) => 8 * MIB + KIB,
            // The report names up to two rules, each with its table and chain.
            Self::Watch { .. } => 16 * KIB,
            // These answers have only a few short fields.
            Self::Clock {}
            | Self::Version {}
            | Self::Secrets {}
            | Self::ClosedBridge { .. }
            | Self::Probe { .. }
            | Self::Send(_)
            | Self::ListingInForce(_)
            | Self::Handover { .. } => KIB,
        }
    }
}
