//! The part of the status document about peers and the connections to them.
//!
//! A *link* is an established control connection. Each peer publishes its links in an
//! [advertisement](crate::peer::topology). The types mirror the released JSON format, which only gains keys.
//! So the causes of a failed connection are separate flags next to its state.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::absent::AbsentPeer;
use super::method::MethodStatus;
use super::obstacle::NatStatus;
use super::plaintext::PlaintextPeers;
use crate::{Nickname, PeerName, PeerUid};

/// The mesh as this peer sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RouterStatus {
    /// The UDP port of the control plane.
    pub port: u16,
    /// The TCP port on which the agent accepts links. Missing if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp_port: Option<u16>,
    /// The NAT that this node is behind. Missing if all neighbours see the node's own address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat: Option<NatStatus>,
    /// Whether the agent connects to peers that it learned from others.
    pub discovery: bool,
    /// The soft limit of connections. `None` means no limit.
    pub conn_limit: Option<u32>,
    /// Whether packets are encrypted, and the secret of the cluster.
    pub encryption: EncryptionStatus,
    /// The reachable peers that allow unencrypted packets. Missing if all require encryption, or if none
    /// does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plaintext_peers: Option<PlaintextPeers>,
    /// The targets of the configuration and the operator.
    pub targets: Vec<TargetStatus>,
    /// Connections and connection attempts.
    pub connections: Vec<ConnectionStatus>,
    /// All known peers: this one first, the others by name.
    pub peers: Vec<PeerStatus>,
    /// The unreachable peers that own addresses. `peers` lists them for a minute only. Missing if there are
    /// none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent_peers: Vec<AbsentPeer>,
    /// Number of established connections that have ended since the start.
    pub terminations: u64,
    /// Number of rejected messages since the start, by reason.
    pub refused: BTreeMap<String, u64>,
}

/// Encryption of packets, and admission to the mesh. Messages between agents are always encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EncryptionStatus {
    /// Whether this node encrypts the packets of pods on all paths, except in trusted subnets.
    pub data: DataEncryption,
    /// Whether it encrypts only those that cross the internet (`--encrypt=auto`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto: bool,
    /// The secret that a peer needs to join the mesh.
    pub control: ControlTrust,
}

/// Whether a node encrypts the packets of pods on all paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum DataEncryption {
    /// It does not. The method of each peer says whether that path is encrypted.
    #[default]
    Disabled,
    /// It does.
    Enabled,
}

/// The secret that a peer needs to join the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum ControlTrust {
    /// A well-known one, because none is configured.
    #[default]
    #[serde(rename = "public secret")]
    PublicSecret,
    /// The cluster's own secret.
    #[serde(rename = "cluster secret")]
    ClusterSecret,
}

/// A target: where the agent looks for peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TargetStatus {
    /// The target as it was given: `host`, `host:port` or `tcp://host:port`.
    pub target: String,
    /// Why it cannot be used now, for example because its name cannot be resolved.
    pub problem: Option<String>,
}

/// A connection or a connection attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConnectionStatus {
    /// The other end's address.
    pub address: SocketAddr,
    /// Whether this peer opened the connection.
    pub outbound: bool,
    /// Whether the connection uses TCP. The address may then be that of a proxy.
    pub tcp: bool,
    /// The state of the connection.
    pub state: ConnectionState,
    /// The peer at the other end, once it is known.
    pub peer: Option<PeerName>,
    /// Its host name.
    pub nickname: Option<Nickname>,
    /// The error, or what the connection waits for. Empty if it is established.
    pub info: String,
    /// Whether the connection failed because the two peers have different cluster secrets.
    pub other_secret: bool,
    /// Whether no UDP packet has come back in the last attempt. Left out if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unanswered: bool,
    /// Whether this peer has refused the other one as revoked. Left out if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub revoked: bool,
    /// Seconds until the next attempt, if there will be one.
    pub retry_in_seconds: Option<u64>,
    /// The method that carries the packets to this peer.
    pub method: Option<MethodStatus>,
}

/// The state of a connection, with Weave Net's names, in the order of the summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ConnectionState {
    /// The connection and the data path are up.
    Established,
    /// The connection is up, the data path is not.
    Pending,
    /// The last attempt failed. Another will follow.
    Retrying,
    /// The last attempt failed, and there will be no other.
    Failed,
    /// The attempt is in progress.
    Connecting,
}

impl ConnectionState {
    /// Every state, in order.
    pub const ALL: [Self; 5] =
        [Self::Established, Self::Pending, Self::Retrying, Self::Failed, Self::Connecting];

    /// Returns Weave Net's name of the state.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Established => "established",
            Self::Pending => "pending",
            Self::Retrying => "retrying",
            Self::Failed => "failed",
            Self::Connecting => "connecting",
        }
    }
}

/// A known peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PeerStatus {
    /// The short name.
    pub name: PeerName,
    /// The host name.
    pub nickname: Nickname,
    /// The incarnation.
    pub uid: PeerUid,
    /// The version of the peer's advertisement.
    pub version: u64,
    /// The node's own address in the overlay.
    pub overlay: Option<IpAddr>,
    /// Whether the mesh has a route to it.
    pub reachable: bool,
    /// The links in its advertisement. Successive documents share lists that have not changed.
    #[cfg_attr(test, schemars(with = "Vec<PeerLinkStatus>"))]
    pub links: Arc<[PeerLinkStatus]>,
    /// The method that carries packets to its pods. `None` for this peer itself.
    pub method: Option<MethodStatus>,
}

/// A link in a peer's advertisement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PeerLinkStatus {
    /// The other end.
    pub peer: PeerName,
    /// Its host name, if known.
    // The agent stores `None` to save memory: peers can advertise a million links in all. The name is filled
    // in when JSON is printed.
    pub nickname: Option<Nickname>,
    /// The other end's address, as the advertisement's peer sees it.
    pub address: SocketAddr,
    /// Whether the advertisement's peer opened the connection.
    pub outbound: bool,
    /// Whether the other end has the link in its advertisement, too.
    pub established: bool,
}
