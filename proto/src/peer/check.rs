//! What agents report about a self-test of the mesh (`weave check`).
//!
//! These are the answers to [`Query::Check`](super::Query::Check) and [`Query::Probe`](super::Query::Probe).
//! Later versions only add fields, with `#[serde(default)]`.

use serde::{Deserialize, Serialize};

use crate::PeerName;

/// A TCP port that a peer has opened for one test connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbePort {
    /// The port on the peer's overlay address.
    pub port: u16,
    /// 32 hexadecimal digits with which the connection must begin. The peer closes any other connection.
    pub token: String,
    /// The largest packet that the pods of the peer's node can send, in bytes.
    pub mtu: Option<u32>,
}

/// What one agent has found on the paths to other peers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CheckReport {
    /// Number of peers to which it has tested the path.
    pub tested: usize,
    /// Number of these peers to which packets must be encrypted.
    pub encrypted: usize,
    /// Number of these peers to which it has also sent IPv6 packets.
    pub ipv6: usize,
    /// The problems, by peer.
    pub findings: Vec<Finding>,
    /// The paths without a problem that cross a NAT or use TCP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub limited: Vec<LimitedPath>,
    /// `None` if the agent has not tested the firewalls of its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firewall: Option<FirewallCheck>,
}

/// What the firewalls of other programs on a node do to test packets.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FirewallCheck {
    /// Whether the firewalls refuse connections to the node by default. That also blocks the [`ProbePort`].
    pub closes_node: bool,
    /// The packets of pods that they drop.
    pub drops: Vec<FirewallDrop>,
}

/// A kind of packets of pods that a node's firewall drops.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FirewallDrop {
    /// Whether these are packets between pods.
    pub separates_pods: bool,
    /// The packets and the chains, for the operator.
    pub reason: String,
    /// What helps on that node. Commands are in backticks.
    pub help: String,
}

/// A path that works as well as the networks of its two nodes allow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitedPath {
    /// The other end.
    pub peer: PeerName,
    /// The name of the method, as in the status.
    pub method: String,
    /// The relay, if there is one.
    pub via: Option<PeerName>,
    /// Why there is no faster path.
    pub reason: String,
}

/// A problem on the path to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Finding {
    pub peer: PeerName,
    pub problem: PathProblem,
    /// Details for the operator, such as an error or the method in use.
    pub reason: String,
    /// Whether the agents' own probes get no reply either. Only then does [`PathProblem::NoReply`] point at the
    /// network between the nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub probes_lost: bool,
}

/// The kinds of problem on a path, the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathProblem {
    /// Packets can be read on the network between the nodes, although they must be encrypted.
    Readable,
    /// No packet is answered.
    NoReply,
    /// Small packets are answered, packets of the largest size are not.
    LargePacketsLost,
    /// Packets are answered, but a TCP connection carries no data.
    NoData,
    /// IPv4 packets are answered, but IPv6 packets are lost: all, or those of the largest size.
    Ipv6Lost,
    /// No connection was tested, because the peer's agent did not take part or one node does not know the
    /// other's address.
    NotTested,
    /// Some of the small or the large packets are lost.
    PacketLoss,
    /// Packets are answered, but the peer's node refuses connections to itself. Pods are not concerned.
    NodeFirewall,
    /// The path works, but carries smaller packets than the nodes' devices allow.
    SmallPackets,
    /// The path works, but a faster method gets no reply.
    SlowMethod,
    /// A problem of a later version.
    #[serde(other)]
    Other,
}

impl PathProblem {
    /// Returns whether pods can use the path although it has this problem.
    pub const fn is_warning(self) -> bool {
        matches!(self, Self::PacketLoss | Self::NodeFirewall | Self::SmallPackets | Self::SlowMethod)
    }
}
