//! The status document ([`Status`]).
//!
//! The command line tool, the HTTP server and the metrics use no other source, so their values agree.
//! Later versions only add fields, and readers ignore unknown ones.

mod absent;
mod counters;
mod flow_log;
mod membership;
mod method;
mod obstacle;
mod plaintext;
mod problem;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::identity::ContainerIdentity;
use crate::peer::{SUPPORTED_VERSIONS, UniverseId, WireVersion};
use crate::{AddressRange, Cidr, Ipv6Range, Nickname, PeerName, PeerUid};
pub use absent::AbsentPeer;
pub use counters::{PeerTraffic, ReceivedTraffic, SessionStatus, TunnelStatus};
pub use flow_log::{FlowLogStatus, NamespaceConnections};
pub use membership::{InvitationState, InvitationStatus, MemberStatus, MembershipStatus, RevokedStatus};
pub use method::MethodName;
pub use obstacle::{NatKind, NatStatus, Obstacle};
pub use plaintext::PlaintextPeers;
pub use problem::{ProblemCategory, ProblemStatus, Severity};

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
    #[serde(default)]
    pub problems: Vec<ProblemStatus>,
    /// Why no pod can be attached yet, one sentence per reason. Empty if the agent is ready.
    pub waiting_for: Vec<String>,
    /// Problems that the operator can solve, one sentence each.
    pub warnings: Vec<String>,
    /// Peers and links.
    pub router: RouterStatus,
    /// The member list. Missing if the mesh has never been locked, and in the answer to another agent's query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub membership: Option<Arc<MembershipStatus>>,
    /// The allocator of addresses. `None` if the agent runs without.
    pub ipam: Option<IpamStatus>,
    /// What the agent manages on this node.
    pub node: NodeStatus,
    /// The tunnels in user space. `None` if there are none, or nothing was counted yet.
    #[serde(default)]
    pub tunnels: Option<TunnelStatus>,
    /// The packets of pods from all peers since the agent started, by transport: `vxlan` or `tunnel`.
    #[serde(default)]
    pub received: BTreeMap<String, ReceivedTraffic>,
    /// Number of peers that are left out, with their shares, ranges and counters. Only the answer to another agent's query has
    /// it, in a mesh of more than 200 nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted_peers: Option<usize>,
}

impl Status {
    /// Returns the status of an agent that has just started, as the base of others.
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
    /// The reachable peers that allow unencrypted packets. Missing if all require encryption, or if none does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plaintext_peers: Option<PlaintextPeers>,
    /// The targets of the configuration and the operator.
    pub targets: Vec<TargetStatus>,
    /// Connections and connection attempts.
    pub connections: Vec<ConnectionStatus>,
    /// All known peers: this one first, the others by name.
    pub peers: Vec<PeerStatus>,
    /// The unreachable peers that own addresses. `peers` lists them for a minute only. Missing if there are none.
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
    /// Whether packets of pods are encrypted.
    pub data: DataEncryption,
    /// The secret that a peer needs to join the mesh.
    pub control: ControlTrust,
}

/// Whether packets of pods are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum DataEncryption {
    /// They are not encrypted.
    #[default]
    Disabled,
    /// They are encrypted.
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

/// What the agent manages on its node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeStatus {
    /// The bridge's name.
    pub bridge: String,
    /// The bridge's MAC address, once it exists.
    #[serde(default)]
    pub bridge_mac: Option<String>,
    /// The node's own address in the overlay, once it has one.
    pub address: Option<IpAddr>,
    /// The IPv6 range of pods. Missing if this node gives them no IPv6 addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_range: Option<Cidr>,
    /// Whether new Kubernetes pods get no IPv4 address (`--ipv6-only`).
    #[serde(default)]
    pub ipv6_only: bool,
    /// Whether that address is closed to containers (`weave hide`).
    #[serde(default)]
    pub hidden: bool,
    /// The addresses that `weave expose ADDRESS` has added, in ascending order.
    #[serde(default)]
    pub extra_addresses: Vec<IpAddr>,
    /// The largest packet that a pod can send, in bytes.
    pub mtu: Option<u32>,
    /// Number of attached pods.
    pub pods: u64,
    /// Objects that the agent could not configure, each with the error.
    pub problems: Vec<String>,
    /// Effects of other programs on the packets of pods, one sentence each with the remedy.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// How often something was missing or changed and was repaired, by kind of object.
    pub repairs: BTreeMap<String, u64>,
    /// Number of dropped packets, by reason.
    pub drops: BTreeMap<String, u64>,
    /// The pods whose packets were dropped for their source address in the last minute, as `NAME at ADDRESS`, by reason.
    #[serde(default)]
    pub dropped_pods: BTreeMap<String, Vec<String>>,
    /// The three pods that have sent the most in the last ten seconds, as `NAME at ADDRESS`, with their bits per second. Pods below
    /// 1 Mbit/s are left out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub top_senders: BTreeMap<String, u64>,
    /// The packets that arrived by VXLAN, by peer.
    #[serde(default)]
    pub vxlan_peers: BTreeMap<PeerName, PeerTraffic>,
    /// The network policies. `None` if the agent does not enforce them.
    #[serde(default)]
    pub policies: Option<PolicyStatus>,
    /// The cache that lets packets of busy flows skip the firewall. `None` if the agent has none.
    #[serde(default)]
    pub flow_cache: Option<FlowCacheStatus>,
    /// The log of connections. `None` if it is off.
    #[serde(default)]
    pub flow_log: Option<FlowLogStatus>,
}

impl NodeStatus {
    /// Returns the IPv6 address that belongs to an IPv4 address of the overlay. `None` if pods of this node have no IPv6.
    pub fn ipv6_twin(&self, address: IpAddr) -> Option<IpAddr> {
        Ipv6Range::try_from(self.ipv6_range?).ok()?.address(address).map(IpAddr::V6)
    }

    /// Returns the IPv4 address to which an IPv6 address of the overlay belongs. Returns other addresses unchanged.
    pub fn to_ipv4(&self, address: IpAddr) -> IpAddr {
        crate::ipv6::to_ipv4(self.ipv6_range.and_then(|range| range.try_into().ok()), address)
    }
}

/// The cache that lets packets of busy flows skip the firewall.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FlowCacheStatus {
    /// Whether it works.
    pub state: CacheState,
    /// Why it is unavailable, or why it has recently failed to take a flow.
    pub reason: Option<String>,
    /// Number of flows in it. A connection has one for each busy direction.
    pub flows: usize,
    /// Number of packets that it has forwarded since the agent started.
    pub packets: u64,
    /// The shortcut between pods and the uplink, unless it is switched off.
    pub shortcut: Option<ShortcutStatus>,
}

/// The part of the flow cache that adds and removes the outer headers of VXLAN.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ShortcutStatus {
    /// Why a cached flow does not take it.
    pub reason: Option<String>,
    /// Number of packets that it has sent since the agent started.
    pub sent: u64,
    /// Number of packets that it has received since the agent started.
    pub received: u64,
}

/// Whether the flow cache works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum CacheState {
    /// It takes busy flows.
    On,
    /// The operator has switched it off.
    #[default]
    Off,
    /// The kernel or the agent's rights do not allow it.
    Unavailable,
}

/// The network policies of the cluster, as this node enforces them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PolicyStatus {
    /// Number of policies in the cluster.
    pub policies: usize,
    /// Number of this node's pods to which at least one of them applies.
    pub pods: usize,
    /// How often the kernel has refused a change of the rules since the agent started.
    pub errors: u64,
    /// Packets that policies have denied since the agent started.
    pub denied: Vec<DeniedPackets>,
}

/// Packets that were denied for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DeniedPackets {
    /// The policies that isolate the pod, or the rule that denied the packets.
    pub policy: String,
    /// `ingress` if the receiver's policies denied them, `egress` if the sender's did.
    pub direction: String,
    /// The protocol, such as `TCP`.
    pub protocol: String,
    /// The destination port. 0 for protocols without ports, and if there are too many different ports.
    pub port: u16,
    /// Number of packets.
    pub packets: u64,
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
    #[serde(default)]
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
    #[serde(default)]
    pub other_secret: bool,
    /// Whether no UDP packet has come back in the last attempt. Left out if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unanswered: bool,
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

/// The method that carries the packets to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MethodStatus {
    /// Its name: `fastdp`, `sleeve`, `quic`, `relay`, or `none`.
    pub name: MethodName,
    /// Why this method is selected.
    pub reason: String,
    /// The largest packet that a pod can send through it, in bytes.
    pub mtu: Option<u32>,
    /// Whether packets are encrypted.
    pub encrypted: bool,
    /// Whether they must be.
    #[serde(default)]
    pub encryption_required: bool,
    /// The relay, if there is one.
    #[serde(default)]
    pub via: Option<PeerName>,
    /// The method that carries the packets to the relay, if there is one.
    #[serde(default)]
    pub by: Option<String>,
    /// Faster methods that both peers support, but whose probes get no reply.
    #[serde(default)]
    pub blocked: Vec<MethodName>,
    /// What is between the two nodes and rules out faster methods. Missing if nothing is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<Obstacle>,
    /// The smoothed round trip time of its probes in microseconds. `None` before the first reply.
    #[serde(default)]
    pub round_trip_us: Option<u64>,
    /// The other methods, best first.
    #[serde(default)]
    pub rejected: Vec<RejectedMethod>,
    /// The encrypted session with the peer, if there is one. The method need not use it.
    #[serde(default)]
    pub session: Option<SessionStatus>,
}

impl MethodStatus {
    /// Returns whether any method carries the packets.
    pub fn has_path(&self) -> bool {
        self.name != MethodName::None
    }

    /// Returns whether the obstacle explains that the direct method with this name gets no reply.
    pub fn is_silence_expected(&self, method: MethodName) -> bool {
        match self.obstacle {
            None => false,
            // The node behind the NAT can send first, but VXLAN does not reply to the sender's port.
            Some(Obstacle::Nat) => method == MethodName::FastDp,
            Some(Obstacle::TwoNats | Obstacle::Tcp | Obstacle::NoUdp) => true,
        }
    }
}

/// A method that is not selected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RejectedMethod {
    /// Its name. For a relay, this includes the peer.
    pub name: String,
    /// Why it is not selected, with the remedy if there is one.
    pub reason: String,
    /// Whether its probes get no reply.
    #[serde(default)]
    pub is_silent: bool,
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
    #[serde(default)]
    pub method: Option<MethodStatus>,
}

/// A link in a peer's advertisement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PeerLinkStatus {
    /// The other end.
    pub peer: PeerName,
    /// Its host name, if known.
    // The agent leaves it empty, because a member can report a million links. It is added when JSON is printed.
    #[serde(default)]
    pub nickname: Option<Nickname>,
    /// The other end's address, as the advertisement's peer sees it.
    pub address: SocketAddr,
    /// Whether the advertisement's peer opened the connection.
    pub outbound: bool,
    /// Whether the other end has the link in its advertisement, too.
    pub established: bool,
}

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
    /// About how many addresses are free on this peer and the reachable ones. `None` if an older agent sent the document.
    #[serde(default)]
    pub free: Option<u64>,
    /// Number of recently freed addresses that are not used again yet.
    pub quarantined: u64,
    /// The waiting requests and their reasons. A request for a certain address starts with `claim`.
    pub pending: Vec<String>,
    /// Number of waiting requests for a certain address. `None` if an older agent sent the document.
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
    /// Number of these addresses that are free. Another peer reports it only after it has changed by more than an eighth, or
    /// to or from zero. `None` if the owner is unreachable or removed.
    #[serde(default)]
    pub free: Option<u64>,
    /// Whether the mesh has a route to the owner.
    pub reachable: bool,
    /// Whether the owner is a machine outside the Kubernetes cluster. Only the operator removes it. Left out if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outside: bool,
    /// Whether this agent knows no advertisement that the owner has signed. Left out if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub key_unproved: bool,
    /// Whether the owner is unreachable, and no Kubernetes Node names it. The agents will remove it. Left out if false.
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
    /// The number of the donation that gave them to the owner. 0 for the first split. In a checkpoint, the number of the
    /// owner's last donation.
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
