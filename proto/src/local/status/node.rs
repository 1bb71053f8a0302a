//! The part of the status document about this node's devices, firewall and eBPF fast path.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::counters::PeerTraffic;
use super::flow_log::FlowLogStatus;
use super::routes::RouteStatus;
use crate::{Cidr, Ipv6Range, PeerName};

/// What the agent manages on its node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeStatus {
    /// The bridge's name.
    pub bridge: String,
    /// The bridge's MAC address, once it exists.
    pub bridge_mac: Option<String>,
    /// The node's own address in the overlay, once it has one.
    pub address: Option<IpAddr>,
    /// The IPv6 range of pods. Missing if this node gives them no IPv6 addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6_range: Option<Cidr>,
    /// Whether new Kubernetes pods get no IPv4 address (`--ipv6-only`).
    pub ipv6_only: bool,
    /// Whether that address is closed to containers (`weave hide`).
    pub hidden: bool,
    /// Whether the node's own programs are closed to the containers of other nodes, as on a host before `weave expose`.
    pub local_only: bool,
    /// The networks that may route packets to pods through this node (`--gateway-clients`). Missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateway_clients: Vec<Cidr>,
    /// The addresses that `weave expose ADDRESS` has added, in ascending order.
    pub extra_addresses: Vec<IpAddr>,
    /// The largest packet that a pod can send, in bytes.
    pub mtu: Option<u32>,
    /// Number of attached pods.
    pub pods: u64,
    /// Objects that the agent could not configure, each with the error.
    pub problems: Vec<String>,
    /// Effects of other programs on the packets of pods, one sentence each with the remedy.
    pub warnings: Vec<String>,
    /// How often something was missing or changed and was repaired, by kind of object.
    pub repairs: BTreeMap<String, u64>,
    /// Number of dropped packets, by reason.
    pub drops: BTreeMap<String, u64>,
    /// The pods whose packets were dropped for their source address in the last minute, as `NAME at ADDRESS`,
    /// by reason.
    pub dropped_pods: BTreeMap<String, Vec<String>>,
    /// The sources that were refused in the last ten minutes because the operator has not allowed them. Missing if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<RefusedSource>,
    /// The three pods that have sent the most in the last ten seconds, as `NAME at ADDRESS`, with their bits
    /// per second. Pods below 1 Mbit/s are left out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub top_senders: BTreeMap<String, u64>,
    /// The packets that arrived by VXLAN, by peer.
    pub vxlan_peers: BTreeMap<PeerName, PeerTraffic>,
    /// The network policies. `None` if the agent does not enforce them.
    pub policies: Option<PolicyStatus>,
    /// The cache that lets packets of busy flows skip the firewall. `None` if the agent has none.
    pub flow_cache: Option<FlowCacheStatus>,
    /// The log of connections. `None` if it is off.
    pub flow_log: Option<FlowLogStatus>,
    /// The routes through other nodes that the kernel has, the longest prefix first. Missing without routes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<RouteStatus>,
}

impl NodeStatus {
    /// Returns the IPv6 address that belongs to an IPv4 address of the overlay. `None` if pods of this node
    /// have no IPv6, or the address is outside the overlay.
    pub fn ipv6_twin(&self, address: IpAddr) -> Option<IpAddr> {
        self.valid_ipv6_range()?.address(address).map(IpAddr::V6)
    }

    /// Returns the IPv4 address to which an IPv6 address of the overlay belongs. Returns other addresses
    /// unchanged.
    pub fn to_ipv4(&self, address: IpAddr) -> IpAddr {
        crate::ipv6::to_ipv4(self.valid_ipv6_range(), address)
    }

    /// Returns `None` also for a block that cannot embed IPv4 addresses. The JSON format allows any block,
    /// and the conversion has no other error.
    fn valid_ipv6_range(&self) -> Option<Ipv6Range> {
        Ipv6Range::try_from(self.ipv6_range?).ok()
    }
}

/// A host or a container whose packets the node refuses by default. That is no problem of the node, because anybody in its
/// network can cause it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RefusedSource {
    /// The source address of the packets.
    pub source: IpAddr,
    /// The key in `drops` under which they are counted.
    pub reason: String,
    /// What the source has tried, as a sentence.
    pub summary: String,
    /// How the operator can allow it.
    pub remedy: String,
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
