//! Turns the control plane's snapshots into the desired state of the node's network, and reports the node's status.
//!
//! A *snapshot* is what the control plane knows about this node's addresses, its pods, and the paths to peers. This
//! task adds the operator's settings and the MTU. The result is the *spec*. The *reconciler* (`NodeNetwork`)
//! changes the kernel until it matches the spec. Its *health* says whether it does, and what is wrong.
//!
//! The task applies a new spec after each snapshot. It reports the status when the health changes, and at
//! intervals for the kernel's counters.

mod counters;
mod peers;
mod refused;
mod status;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use weave_cni_server::attachments::AttachmentFiles;
use weave_control_plane::NodeSnapshot;
use weave_event_loop::{Allocations, Input};
use weave_flow_cache::FlowCache;
use weave_kernel::names::Mac;
use weave_node::net::NodeNetwork;
use weave_node::spec::{Exposure, HostOptions, NodeSpec};
use weave_paths::ForwardingTable;
use weave_policy_engine::PolicyHandle;
use weave_proto::PeerName;
use weave_proto::local::status::NodeStatus;
use weave_reporting::notes::Notes;
use weave_settings::Settings;
use weave_store::Presence;

use self::counters::Counters;
use self::peers::{ENCRYPTION_OVERHEAD, derived_mtu, peer_specs, underlay_addresses};
pub(crate) use self::status::pod_label;
use super::ipv6::Ipv6Gate;
use weave_containers::Identities;
use weave_exit_nodes::ExitsHandle;
use weave_flow_collector::FlowLogHandle;

/// How often the kernel's counters are read. Prometheus usually reads them every 15 s.
const COUNTERS_INTERVAL: Duration = Duration::from_secs(10);

/// What is fixed about the node when the agent starts.
pub struct NodeConfig {
    pub name: PeerName,
    pub bridge_mac: Mac,
    /// The operator's MTU. With `None`, it is derived from the underlay.
    pub mtu: Option<u32>,
    /// Whether the settings encrypt all paths. The MTU then leaves room for that even without a peer.
    pub encrypts: bool,
    /// Whether the node has the TUN device for encrypted tunnels.
    pub has_tun: bool,
    /// Kubernetes pods that get an IPv6 address get no IPv4 address.
    pub is_ipv6_only: bool,
    /// Whether multicast was on in the last run and is off now.
    pub ends_multicast: bool,
    pub initial_options: HostOptions,
    /// For the commands that the status suggests.
    pub settings: Settings,
}

/// The parts of the agent that [`NodeSync`] reads and drives.
pub struct NodeHandles {
    pub node: NodeNetwork,
    /// Packets that the flow cache forwards bypass the firewall's counters, so its own counts are added to
    /// those.
    pub flow_cache: FlowCache,
    pub flow_log: FlowLogHandle,
    pub policies: PolicyHandle,
    pub exits: ExitsHandle,
    pub presence: Presence,
    pub exposure: watch::Receiver<Exposure>,
    pub identities: Identities,
    pub allocations: Allocations,
    pub attachments: AttachmentFiles,
    pub snapshots: watch::Receiver<Option<NodeSnapshot>>,
    /// Whether new pods get no IPv6 address, because their range contains Services.
    pub ipv6_overlaps_services: watch::Receiver<bool>,
    pub status: watch::Sender<NodeStatus>,
    /// Receives the reason if no pod can start.
    pub notes: Notes,
    /// Asks the event loop to publish the status.
    pub inputs: mpsc::Sender<Input>,
    /// Becomes true when the agent stops.
    pub shutdown: watch::Receiver<bool>,
}

/// The task that keeps the node's spec and status up to date.
pub struct NodeSync {
    config: NodeConfig,
    handles: NodeHandles,
    ipv6: Ipv6Gate,
    /// The MTU of the last spec. `None` before the first one.
    applied_mtu: Option<u32>,
    /// The initial options, with the changes that the specs have made since.
    current_options: HostOptions,
}

impl NodeSync {
    pub fn new(config: NodeConfig, handles: NodeHandles, ipv6: Ipv6Gate) -> Self {
        let current_options = config.initial_options.clone();
        Self { config, handles, ipv6, applied_mtu: None, current_options }
    }

    /// Runs until the agent stops. The kernel's state stays.
    pub async fn run(mut self) {
        let mut shutdown = self.handles.shutdown.clone();
        let mut health = self.handles.node.watch_health();
        let mut bridge = self.handles.node.watch_bridge();
        let mut interval = tokio::time::interval(COUNTERS_INTERVAL);
        let mut counters = Counters::default();
        let mut containers = self.handles.identities.local();
        loop {
            tokio::select! {
                changed = self.handles.snapshots.changed() => {
                    if changed.is_err() { return }
                    self.apply().await;
                    // No report is needed here: the health or the bridge changes if the snapshot has an
                    // effect.
                    continue;
                }
                Ok(()) = self.handles.exposure.changed() => self.apply().await,
                Ok(()) = containers.changed() => {
                    if self.has_outdated_translations() {
                        self.apply().await;
                    }
                    continue;
                }
                changed = health.changed() => if changed.is_err() { return },
                () = self.handles.flow_cache.changed() => {}
                Ok(()) = self.handles.exits.status.changed() => {}
                // The node's address can arrive later, without a change of health.
                changed = bridge.changed() => if changed.is_err() { return },
                () = wait_for_shutdown(&mut shutdown) => return self.leave_packets_to_kernel().await,
                _ = interval.tick() => {
                    self.read_traffic(&mut counters).await;
                    counters.top_senders = self.measure_top_senders(&mut counters.send_rates).await;
                    if self.ipv6.is_outdated() || self.has_outdated_mtu() {
                        self.apply().await;
                    }
                }
            }
            self.report(&mut counters).await;
        }
    }

    /// Passes the spec for the newest snapshot to the network policies and to the reconciler.
    async fn apply(&mut self) {
        self.current_options.exposure = *self.handles.exposure.borrow_and_update();
        let Some(snapshot) = self.handles.snapshots.borrow_and_update().clone() else { return };
        let wanted_ipv6 = snapshot.ipv6;
        let other_ipv6 = snapshot.other_ipv6.clone();
        let mut spec = self.build_spec(snapshot);
        self.ipv6.admit(&mut spec, wanted_ipv6, &self.handles.policies).await;
        self.ipv6.block_other_ranges(&mut spec, wanted_ipv6, other_ipv6);
        self.current_options.clone_from(&spec.options);
        let is_first_spec = self.applied_mtu.is_none();
        self.applied_mtu = Some(spec.mtu);

        if is_first_spec && self.config.ends_multicast {
            // Apply the spec first: the anti-spoofing filter must drop multicast before the network policies
            // stop filtering it.
            self.handles.node.set_spec(spec.clone());
            // The policies need the pods even after an error, which the status shows.
            if let Err(error) = self.handles.node.wait_applied().await {
                tracing::debug!(%error, "cannot apply the spec that ends multicast");
            }
        }
        self.handles.policies.set_pods(spec.pods.clone()).await;
        self.handles.node.set_spec(spec);
        if is_first_spec {
            // Wait until the policies have counted these pods, because the next report is valid for seconds.
            self.handles.policies.read(|_| ()).await;
        }
    }

    /// Moves the routes from encrypted tunnels to VXLAN, because the tunnels end with the agent. VXLAN may be
    /// blocked, but no other method works without an agent. Peers that require encryption have no VXLAN
    /// address, so their routes stay.
    async fn leave_packets_to_kernel(&mut self) {
        let Some(snapshot) = self.handles.snapshots.borrow().clone() else { return };
        let mut spec = self.build_spec(snapshot);
        for peer in spec.peers.iter_mut().filter(|peer| peer.underlay.is_some()) {
            peer.uses_tun = false;
        }
        self.handles.node.set_spec(spec);
        if let Err(error) = self.handles.node.wait_applied().await {
            tracing::warn!(%error, "packets of some pods are lost until the agent runs again");
        }
    }

    /// Returns whether the underlay's MTU has changed. That causes a snapshot only if a path's MTU follows.
    fn has_outdated_mtu(&self) -> bool {
        let snapshot = self.handles.snapshots.borrow().clone();
        let wanted = snapshot.map(|snapshot| self.pod_mtu(&snapshot.table));
        wanted != self.applied_mtu
    }

    /// Returns the MTU for new pods. It fits the paths to all peers.
    fn pod_mtu(&self, table: &ForwardingTable) -> u32 {
        let overhead = if self.config.encrypts || table.needs_encryption { ENCRYPTION_OVERHEAD } else { 0 };
        let underlay = underlay_addresses(table);
        self.config
            .mtu
            .unwrap_or_else(|| derived_mtu(self.config.initial_options.names, &underlay) - overhead)
    }

    fn has_outdated_translations(&self) -> bool {
        self.read_translations() != self.current_options.translations
    }

    /// Returns [`HostOptions::translations`].
    fn read_translations(&self) -> Option<BTreeMap<IpAddr, IpAddr>> {
        // Kubernetes has no translations.
        self.config.initial_options.translations.as_ref()?;
        Some(self.handles.attachments.translations(|key| self.handles.allocations.get(key)?.port))
    }

    fn build_spec(&self, snapshot: NodeSnapshot) -> NodeSpec {
        let underlay = underlay_addresses(&snapshot.table);
        let mtu = self.pod_mtu(&snapshot.table);
        // A peer drops packets with a pod's address that arrive outside the overlay. So packets to peers are
        // masqueraded even in the networks of `no_masquerade`.
        let is_in_no_masquerade = |address: &IpAddr| {
            self.config.initial_options.no_masquerade.iter().any(|range| range.contains(*address))
        };
        let masqueraded_peers =
            underlay.iter().map(IpAddr::to_canonical).filter(is_in_no_masquerade).collect();
        let options = HostOptions {
            translations: self.read_translations(),
            tcp_listeners: snapshot.tcp_listeners,
            peer_extra_addresses: snapshot.peer_extra_addresses,
            masqueraded_peers,
            ..self.current_options.clone()
        };
        let mut pods = snapshot.pods;
        pods.extend(self.handles.attachments.external_ports());
        NodeSpec {
            name: self.config.name,
            bridge_mac: self.config.bridge_mac,
            mesh_range: snapshot.universe,
            address: snapshot.address,
            extra_addresses: snapshot.extra_addresses,
            own_ranges: snapshot.own_ranges,
            mtu,
            peers: peer_specs(self.config.initial_options.names, &snapshot.table),
            vxlan_from: snapshot.table.vxlan_from.iter().copied().collect(),
            has_tun: self.config.has_tun,
            pods,
            options,
        }
    }
}

async fn wait_for_shutdown(shutdown: &mut watch::Receiver<bool>) {
    // An error means that the agent has ended, too.
    let _ = shutdown.wait_for(|stops| *stops).await;
}
