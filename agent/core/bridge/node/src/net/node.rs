//! The handle by which other modules configure the node's network.
//!
//! It passes specs and requests to the *reconciler*, the thread that makes all changes. A *spec* describes
//! the whole desired network. The *guard* is the anti-spoofing filter of the pods' ports.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use weave_exit_routes::forwarding::Forwarding;
use weave_proto::PeerName;
use weave_proto::local::cni::PodPort;
use weave_proto::local::status::PeerTraffic;

use super::channels::{
    AttachRequest, BridgeState, DetachRequest, NodeHealth, ReconcilerChannels, Request, SharedSpec, publish,
};
use super::error::NetError;
use super::forwarding::FirewallSnapshot;
use super::gates::PolicyNeed;
use super::reconciler;
use super::sysctl::{self, Sysctls};
use crate::firewall::advice::Blockage;
use crate::firewall::{Counters, DroppedPods, RefusedSources};
use crate::spec::{NodeSpec, RoutesSpec};

/// Most requests in the queue. Each starting pod has one. Further requests wait until there is room.
const MAX_QUEUED_REQUESTS: usize = 256;

/// The reconciler's configuration.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    /// The directory with the host's kernel settings, normally `/proc/sys`.
    pub sysctl_root: PathBuf,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self { sysctl_root: sysctl::ROOT.into() }
    }
}

/// A handle to the reconciler's thread. The thread ends when the last handle is dropped, and leaves the
/// kernel's state as it is.
#[derive(Debug, Clone)]
pub struct NodeNetwork {
    spec: watch::Sender<Option<SharedSpec>>,
    requests: mpsc::Sender<Request>,
    bridge: watch::Receiver<Option<BridgeState>>,
    health: watch::Receiver<NodeHealth>,
    forwarding: watch::Receiver<Forwarding>,
    policy_need: PolicyNeed,
}

impl NodeNetwork {
    /// Starts the thread in the network namespace of the caller. It changes nothing before
    /// [`Self::set_spec`].
    pub fn start(settings: NodeSettings) -> Result<Self, NetError> {
        let (spec, spec_receiver) = watch::channel(None);
        let (requests, request_receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let (bridge_sender, bridge) = watch::channel(None);
        let (health_sender, health) = watch::channel(NodeHealth::default());
        let (forwarding_sender, forwarding) = watch::channel(Forwarding::default());
        let policy_need = PolicyNeed::default();
        let channels = ReconcilerChannels {
            spec: spec_receiver,
            requests: request_receiver,
            bridge: bridge_sender,
            health: health_sender,
            forwarding: forwarding_sender,
            needs_policies: policy_need.watch(),
        };
        reconciler::start(Sysctls::new(&settings.sysctl_root), channels)?;
        Ok(Self { spec, requests, bridge, health, forwarding, policy_need })
    }

    /// Sets the desired state. If specs follow each other quickly, only the newest may be applied.
    pub fn set_spec(&self, mut spec: NodeSpec) {
        let pods = std::mem::take(&mut spec.pods);
        // If only the pods have changed, the reconciler gets the same `Arc` again, and need not compare the
        // peers.
        let last = self.spec.borrow().as_ref().map(|last| Arc::clone(&last.without_pods));
        let without_pods = match last {
            Some(last) if *last == spec => last,
            _ => Arc::new(spec),
        };
        publish(&self.spec, Some(SharedSpec { without_pods, pods }));
    }

    /// Applies the routes through other nodes. Until the first call, those of the agent's last run stay in the kernel.
    ///
    /// # Errors
    /// Returns an error if there is no spec yet, or if the kernel refuses a step. The reconciler keeps trying.
    pub async fn set_routes(&self, spec: RoutesSpec) -> Result<(), NetError> {
        self.request(|reply| Request::SetRoutes { spec: Box::new(spec), reply }).await?
    }

    /// Returns a receiver of the routes that the encrypted tunnels must follow.
    pub fn watch_forwarding(&self) -> watch::Receiver<Forwarding> {
        self.forwarding.clone()
    }

    /// Returns the value that keeps the gates closed until the table of the network policies is back.
    pub fn policy_need(&self) -> PolicyNeed {
        self.policy_need.clone()
    }

    /// Returns the address to which the node translates `address`. A container can have additional addresses,
    /// which NAT maps to that of its interface. `None` for all other addresses.
    pub fn translation(&self, address: IpAddr) -> Option<IpAddr> {
        let spec = self.spec.borrow();
        let translations = spec.as_ref()?.without_pods.options.translations.as_ref()?;
        translations.get(&address).copied()
    }

    /// Waits until the reconciler has tried to apply the newest spec.
    ///
    /// # Errors
    /// Returns an error if there is no spec, or if a part of it could not be applied.
    pub async fn wait_applied(&self) -> Result<(), NetError> {
        self.request(|reply| Request::WaitApplied { reply }).await?
    }

    /// Connects a pod's host interface, which must exist, to the bridge. When this returns, the guard checks
    /// the pod's packets, and the node has a route to it.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses a step. Then all steps are undone.
    pub async fn attach(&self, pod: PodPort) -> Result<(), NetError> {
        self.request(|reply| Request::Attach(AttachRequest { pod, reply })).await?
    }

    /// Undoes [`Self::attach`]. Succeeds if the pod is not attached.
    pub async fn detach(&self, host_interface: String) -> Result<(), NetError> {
        self.request(|reply| Request::Detach(DetachRequest { port: host_interface, reply })).await?
    }

    /// Checks that a pod is attached completely.
    ///
    /// # Errors
    /// Returns an error that names what is missing, or an error if the kernel's state cannot be read.
    pub async fn check(&self, pod: PodPort) -> Result<(), NetError> {
        self.request(|reply| Request::Check { pod, reply }).await?
    }

    /// Returns the pods that the node has now.
    ///
    /// # Errors
    /// Returns an error if the reconciler has ended.
    pub async fn pods(&self) -> Result<Vec<PodPort>, NetError> {
        self.request(|reply| Request::Pods { reply }).await
    }

    /// Returns the counters of dropped packets.
    pub async fn counters(&self) -> Result<Counters, NetError> {
        self.request(|reply| Request::Counters { reply }).await?
    }

    /// Returns the pods whose packets the guard has recently dropped for their source address or their rate.
    pub async fn dropped_pods(&self) -> Result<DroppedPods, NetError> {
        self.request(|reply| Request::DroppedPods { reply }).await?
    }

    /// Returns the sources that the node has recently refused because the operator has not allowed them.
    pub async fn refused_sources(&self) -> Result<RefusedSources, NetError> {
        self.request(|reply| Request::RefusedSources { reply }).await?
    }

    /// Returns the counts of the packets that were received by VXLAN, by peer.
    pub async fn vxlan_traffic(&self) -> Result<BTreeMap<PeerName, PeerTraffic>, NetError> {
        self.request(|reply| Request::VxlanTraffic { reply }).await?
    }

    /// Sends a packet as if it came from the pod with this IPv4 address. The pod gets the answer. Returns the
    /// time at which the packet was sent.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses a step. Also fails if no pod has the address.
    pub async fn send_as_pod(&self, pod: IpAddr, packet: Vec<u8>) -> Result<Instant, NetError> {
        self.request(|reply| Request::SendAsPod { pod, packet, reply }).await?
    }

    /// Sends test packets through the firewalls of other programs. `None` if the result is unknown: the
    /// packets could not be sent, their loss has not yet lasted [`super::LOSS_CONFIRMATION_DELAY`], or
    /// the firewalls could not be listed.
    pub async fn probe_firewalls(&self) -> Option<FirewallSnapshot> {
        let probed = self.request(|reply| Request::ProbeFirewalls { reply }).await.flatten();
        probed.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot probe the firewalls of other programs");
            None
        })
    }

    /// Adds a warning to the node's health about a blockage that test packets of peers have revealed.
    ///
    /// # Errors
    /// Returns an error if the reconciler has ended.
    pub async fn report_dropped_arrival(&self, blockage: Blockage) -> Result<(), NetError> {
        self.request(|reply| Request::ReportDroppedArrival { blockage, reply }).await
    }

    /// Returns the bridge's state. `None` until the bridge exists.
    pub fn bridge(&self) -> Option<BridgeState> {
        self.bridge.borrow().clone()
    }

    /// Returns a receiver of the bridge's state.
    pub fn watch_bridge(&self) -> watch::Receiver<Option<BridgeState>> {
        self.bridge.clone()
    }

    /// Returns whether the kernel's state matches the spec, and what is wrong.
    pub fn health(&self) -> NodeHealth {
        self.health.borrow().clone()
    }

    /// Returns a receiver of the health.
    pub fn watch_health(&self) -> watch::Receiver<NodeHealth> {
        self.health.clone()
    }

    async fn request<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Result<T, NetError> {
        let (sender, reply) = oneshot::channel();
        self.requests.send(request(sender)).await.map_err(|_| NetError::Ended)?;
        reply.await.map_err(|_| NetError::Ended)
    }
}
