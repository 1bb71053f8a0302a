//! Decides which sessions and QUIC connections the encrypted tunnels have. The crate `weave-dataplane` opens
//! and closes them.
//!
//! A **session** is a set of keys that two peers use for their records. Each of the two chooses a random
//! **index** for it, which the other one writes into the records that it sends. This node identifies a
//! session by its own index. [`manager`] is the entry point for all decisions about sessions.

pub mod address;
pub mod environment;
mod handshakes;
pub mod links;
pub mod manager;
pub mod negotiation;
pub mod ports;
pub mod quic_connector;
mod retry;
pub mod sessions;

use weave_proto::PeerName;
use weave_topology::LinkId;

/// How the messages travel with which two peers negotiate keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Channel {
    /// On a link (control connection) between the two.
    Link(LinkId),
    /// Through the mesh: other peers forward them to this peer, which has no link.
    Mesh(PeerName),
}

/// Why a link has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkEnd {
    /// The connection was closed or lost. The peer is still trusted.
    Closed,
    /// The secret that admitted the peer is no longer valid.
    SecretWithdrawn,
}
