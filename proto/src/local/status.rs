//! The status document ([`Status`]).
//!
//! The command line tool, the HTTP server and the metrics use no other source, so their values agree.
//! Later versions only add fields, and readers ignore unknown ones.

mod absent;
mod counters;
mod flow_log;
mod ipam;
mod membership;
mod method;
mod node;
mod obstacle;
mod plaintext;
mod problem;
mod router;
mod routes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::peer::{SUPPORTED_VERSIONS, WireVersion};
use crate::{Nickname, PeerName, PeerUid};
pub use absent::AbsentPeer;
pub use counters::{OverdueKeys, PeerTraffic, ReceivedTraffic, SessionStatus, TunnelStatus};
pub use flow_log::{FlowLogStatus, NamespaceConnections};
pub use ipam::{AllocationStatus, IpamStatus, RemovalState, RemovedStatus, RingEntryStatus, ShareStatus};
pub use membership::{InvitationState, InvitationStatus, MemberStatus, MembershipStatus, RevokedStatus};
pub use method::{EncryptionCause, LossStatus, MethodName, MethodStatus, RejectedMethod};
pub use node::{
    CacheState, DeniedPackets, FlowCacheStatus, NodeStatus, PolicyStatus, RefusedSource, ShortcutStatus,
};
pub use obstacle::{NatKind, NatStatus, Obstacle};
pub use plaintext::PlaintextPeers;
pub use problem::{ProblemCategory, ProblemStatus, Severity};
pub use router::{
    ConnectionState, ConnectionStatus, ControlTrust, DataEncryption, EncryptionStatus, PeerLinkStatus,
    PeerStatus, RouterStatus, TargetStatus,
};
pub use routes::{ActiveByFamily, ExitState, ExitStatus, RouteStatus, SourceChange};

/// The status of an agent at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Status {
    /// The program's version.
    pub version: String,
    /// The supported versions of the peer protocol.
    pub wire: WireStatus,
    /// When the agent started, in seconds since 1970.
    pub started_at: u64,
    /// The peer's short name.
    pub name: PeerName,
    /// The host name.
    pub nickname: Nickname,
    /// The incarnation: how often the agent has started.
    pub uid: PeerUid,
    /// What is wrong now, the worst first.
    pub problems: Vec<ProblemStatus>,
    /// Why no pod can be attached yet, one sentence per reason. Empty if the agent is ready.
    pub waiting_for: Vec<String>,
    /// Problems that the operator can solve, one sentence each.
    pub warnings: Vec<String>,
    /// Peers and links.
    pub router: RouterStatus,
    /// The member list. Missing if the mesh has never been locked, and in the answer to another agent's
    /// query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub membership: Option<Arc<MembershipStatus>>,
    /// The allocator of addresses. `None` if the agent runs without.
    pub ipam: Option<IpamStatus>,
    /// What the agent manages on this node.
    pub node: NodeStatus,
    /// The tunnels in user space. `None` if there are none, or nothing was counted yet.
    pub tunnels: Option<TunnelStatus>,
    /// The packets of pods from all peers since the agent started, by transport: `vxlan` or `tunnel`.
    pub received: BTreeMap<String, ReceivedTraffic>,
    /// Number of peers that are left out, with their shares, ranges and counters. Only the answer to another
    /// agent's query has it, in a mesh of more than 200 nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted_peers: Option<usize>,
}

impl Status {
    /// Returns the status of an agent that has just started, and is not ready.
    ///
    /// It is a base for the struct update syntax: `version` is empty and `started_at` is 0 until the caller
    /// sets them.
    pub fn starting(name: PeerName, nickname: Nickname, uid: PeerUid) -> Self {
        Self {
            version: String::new(),
            wire: WireStatus { lowest: SUPPORTED_VERSIONS.0, highest: SUPPORTED_VERSIONS.1 },
            started_at: 0,
            name,
            nickname,
            uid,
            problems: Vec::new(),
            waiting_for: vec!["waiting for the agent to finish starting".to_owned()],
            warnings: Vec::new(),
            router: RouterStatus::default(),
            membership: None,
            ipam: None,
            node: NodeStatus::default(),
            tunnels: None,
            received: BTreeMap::new(),
            omitted_peers: None,
        }
    }

    /// Returns whether a pod can be attached now.
    pub fn is_ready(&self) -> bool {
        self.waiting_for.is_empty()
    }
}

/// The supported versions of the peer protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct WireStatus {
    /// The lowest.
    pub lowest: WireVersion,
    /// The highest.
    pub highest: WireVersion,
}
