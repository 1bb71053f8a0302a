//! What [`super::NodeNetwork`] and the reconciler's thread send each other: specs and requests to the thread, and the
//! bridge's state and the node's health back.
//!
//! A *spec* describes the desired network of the node. The *reconciler* makes the kernel match it. In each *pass*, it reads the
//! kernel's state and corrects the differences.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use weave_exit_routes::forwarding::Forwarding;
use weave_kernel::names::Mac;
use weave_proto::local::cni::PodPort;
use weave_proto::local::status::PeerTraffic;
use weave_proto::{Cidr, Ipv6Range, PeerName};

use super::error::NetError;
use super::forwarding::FirewallSnapshot;
use crate::firewall::advice::Blockage;
use crate::firewall::{Counters, DroppedPods, RefusedSources};
use crate::spec::{NodeSpec, RoutesSpec};

pub(super) struct ReconcilerChannels {
    pub(super) spec: watch::Receiver<Option<SharedSpec>>,
    pub(super) requests: mpsc::Receiver<Request>,
    pub(super) bridge: watch::Sender<Option<BridgeState>>,
    pub(super) health: watch::Sender<NodeHealth>,
    pub(super) forwarding: watch::Sender<Forwarding>,
    /// The value of [`super::PolicyNeed`].
    pub(super) needs_policies: watch::Receiver<bool>,
}

/// A spec in two parts. Specs that differ only in their pods share the large part. So a new pod does not
/// wait while the reconciler compares the peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SharedSpec {
    pub(super) without_pods: Arc<NodeSpec>,
    pub(super) pods: Vec<PodPort>,
}

/// Each variant is sent and documented by the method of [`super::NodeNetwork`] with the same name.
#[derive(Debug)]
pub(super) enum Request {
    Attach(AttachRequest),
    Detach(DetachRequest),
    Check { pod: PodPort, reply: ReplySender },
    Pods { reply: oneshot::Sender<Vec<PodPort>> },
    Counters { reply: oneshot::Sender<Result<Counters, NetError>> },
    DroppedPods { reply: oneshot::Sender<Result<DroppedPods, NetError>> },
    RefusedSources { reply: oneshot::Sender<Result<RefusedSources, NetError>> },
    VxlanTraffic { reply: oneshot::Sender<Result<BTreeMap<PeerName, PeerTraffic>, NetError>> },
    SendAsPod { pod: IpAddr, packet: Vec<u8>, reply: oneshot::Sender<Result<Instant, NetError>> },
    ProbeFirewalls { reply: oneshot::Sender<Result<Option<FirewallSnapshot>, NetError>> },
    ReportDroppedArrival { blockage: Blockage, reply: oneshot::Sender<()> },
    SetRoutes { spec: Box<RoutesSpec>, reply: ReplySender },
    WaitApplied { reply: ReplySender },
}

#[derive(Debug)]
pub(super) struct AttachRequest {
    pub(super) pod: PodPort,
    pub(super) reply: ReplySender,
}

#[derive(Debug)]
pub(super) struct DetachRequest {
    pub(super) port: String,
    pub(super) reply: ReplySender,
}

type ReplySender = oneshot::Sender<Result<(), NetError>>;

/// The bridge, as the code that configures pods needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeState {
    /// The bridge's interface index.
    pub bridge_index: u32,
    /// The bridge's MAC address. The bridge is the pods' gateway.
    pub bridge_mac: Mac,
    /// The bridge's address. `None` until the node has one.
    pub address: Option<IpAddr>,
    /// The extra addresses that the bridge has now, in ascending order.
    pub extra_addresses: Vec<IpAddr>,
    /// The MTU of pods.
    pub mtu: u32,
    /// The range that the peers share.
    pub mesh_range: Cidr,
    /// The IPv6 addresses that belong to it, if pods have IPv6.
    pub ipv6: Option<Ipv6Range>,
}

/// Whether the kernel's state matches the spec.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// Whether the last pass left no difference.
    pub is_applied: bool,
    /// The differences and their reasons, for the operator.
    pub problems: Vec<String>,
    /// How often changes of other programs were reverted.
    pub repairs: u64,
    /// When the agent last found that another program had deleted all its nftables tables.
    pub tables_lost_at: Option<std::time::Instant>,
    /// How often the objects of all pods were read and compared.
    pub passes: u64,
    /// How often all objects were read and compared, including those of peers.
    pub complete_passes: u64,
    /// Warnings about other programs' firewalls, each with its remedy.
    pub foreign_firewall: Vec<String>,
    /// Warnings about other programs' routes that overlap the range.
    pub foreign_routes: Vec<String>,
    /// A warning that the node has no gates, or that they are closed.
    pub gates: Option<String>,
    /// Whether the bridge has no room for another pod.
    pub is_bridge_full: bool,
}

/// Sends a reply. The requester may no longer wait for it.
pub(super) fn send_reply<T>(reply: oneshot::Sender<T>, result: T) {
    let _not_awaited = reply.send(result);
}

/// Publishes a value if it has changed.
pub(super) fn publish<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|published| {
        let is_new = *published != value;
        *published = value;
        is_new
    });
}
