//! What keeps two nodes from the fastest path although nothing is broken: NAT, or a network without UDP.
//!
//! The status of a later version must stay readable. So each enum reads an unknown value as its least
//! specific variant (`#[serde(other)]`).

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The NAT that a node is behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NatStatus {
    /// What it does with the node's port.
    pub kind: NatKind,
    /// An address at which peers outside of it see the node.
    pub address: SocketAddr,
}

/// What a NAT does with the source port of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum NatKind {
    /// Peers see the port from which the node sends.
    KeepsPorts,
    /// Peers see different ports. Another node behind NAT cannot know which one it must send to.
    RandomPorts,
    /// All peers see the same other port. With only one peer outside, the port may also be random.
    #[serde(other)]
    ChangesPorts,
}

impl fmt::Display for NatKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::KeepsPorts => "a NAT that keeps ports",
            Self::ChangesPorts => "a NAT that changes ports",
            Self::RandomPorts => "a NAT with random ports",
        })
    }
}

/// What is between this node and a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    /// Each of the two is behind its own NAT or firewall.
    TwoNats,
    /// Their link uses TCP.
    Tcp,
    /// They have no link, and one of them reaches the mesh by TCP.
    NoUdp,
    /// One of the two is behind NAT or a firewall.
    #[serde(other)]
    Nat,
}
