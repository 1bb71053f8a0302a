//! Turns the router's snapshots into the desired state of the node's network, and reports the node's status.
//!
//! A *snapshot* is what the router knows about this node's addresses, its pods, and the paths to peers. This
//! task adds the operator's settings and the MTU. The result is the *spec*. The *reconciler* (`NodeNetwork`)
//! changes the kernel until it matches the spec. Its *health* says whether it does, and what is wrong.
//!
//! The task applies a new spec after each snapshot. It reports the status when the health changes, and at
//! intervals for the kernel's counters.

mod counters;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use weave_cni_server::attachments::{external_ports, translations};
use weave_event_loop::Input;
use weave_flow_cache::FlowCache;
use weave_kernel::names::{self, Mac};
use weave_node::net::send_rates::SendRates;
use weave_node::net::{NodeHealth, NodeNetwork, damaged_packets, mtu};
use weave_node::policy::PolicyHandle;
use weave_node::spec::{HostOptions, NodeSpec, PeerSpec};
use weave_paths::{ForwardingTable, PeerRoute, Vtep};
use weave_proto::local::cni::PodPort;
use weave_proto::local::status::NodeStatus;
use weave_proto::{Names, PeerName};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_router::NodeSnapshot;
use weave_status::problems::BAD_CHECKSUM;
use weave_store::Presence;

use self::counters::Counters;
use super::ipv6::Ipv6Gate;
use crate::flow_log::FlowLogHandle;
use crate::identity::Identities;

/// How often the kernel's counters are read. Prometheus usually reads them every 15 s.
const COUNTERS_INTERVAL: Duration = Duration::from_secs(10);
/// The peers' counters are read every `1 + peers / PEERS_PER_INTERVAL` intervals, because reading those of
/// 5,000 takes a tenth of a second.
const PEERS_PER_INTERVAL: usize = 1000;

const FLUSH_WARNING: &str = "another program has deleted the agent's nftables tables, so connections of pods to other \
     networks may have been reset; the rules are restored: remove `flush ruleset` from the host's firewall configuration";
/// How long the status has that warning. A slow scrape of the metrics still sees it.
const FLUSH_WARNING_LIFETIME: Duration = Duration::from_secs(120);

/// Bytes that an encrypted record adds to a packet, beyond those of VXLAN.
const ENCRYPTION_OVERHEAD: u32 = weave_dataplane::driver::SLEEVE_EXTRA_OVERHEAD;

/// The task that keeps the node's spec and status up to date.
pub struct NodeSync {
    pub name: PeerName,
    pub bridge_mac: Mac,
    pub node: NodeNetwork,
    /// Packets that the flow cache forwards bypass the firewall's counters, so its own counts are added to
    /// those.
    pub flow_cache: FlowCache,
    pub flow_log: FlowLogHandle,
    pub policies: PolicyHandle,
    /// The directory with the attachments of pods that have addresses from other IPAM plugins.
    pub data_dir: PathBuf,
    pub presence: Presence,
    /// The operator's MTU. With `None`, it is derived from the underlay.
    pub mtu: Option<u32>,
    /// The MTU of the last spec. `None` before the first one.
    pub applied_mtu: Option<u32>,
    /// Whether packets are encrypted. The MTU then leaves room for that from the start.
    pub encrypts: bool,
    /// Whether the node has the TUN device for encrypted tunnels.
    pub has_tun: bool,
    /// Whether multicast was on in the last run and is off now. Cleared by the first spec.
    pub ends_multicast: bool,
    /// The options of the last spec. Only `is_hidden`, `translations` and those for IPv6 change while the
    /// agent runs.
    pub options: HostOptions,
    pub ipv6: Ipv6Gate,
    /// Kubernetes pods that get an IPv6 address get no IPv4 address.
    pub is_ipv6_only: bool,
    /// Whether the operator has hidden the node (`weave hide`).
    pub hidden: watch::Receiver<bool>,
    pub identities: Identities,
    pub snapshots: watch::Receiver<Option<NodeSnapshot>>,
    pub status: watch::Sender<NodeStatus>,
    /// Receives the reason if no pod can start.
    pub notes: Notes,
    /// Asks the event loop to publish the status.
    pub inputs: mpsc::Sender<Input>,
    /// Becomes true when the agent stops.
    pub shutdown: watch::Receiver<bool>,
}

impl NodeSync {
    /// Runs until the agent stops. The kernel's state stays.
    pub async fn run(mut self) {
        let mut shutdown = self.shutdown.clone();
        let mut health = self.node.watch_health();
        let mut bridge = self.node.watch_bridge();
        let mut interval = tokio::time::interval(COUNTERS_INTERVAL);
        let mut counters = Counters::default();
        let mut containers = self.identities.local();
        loop {
            tokio::select! {
                changed = self.snapshots.changed() => {
                    if changed.is_err() { return }
                    self.apply().await;
                    // No report is needed here: the health or the bridge changes if the snapshot has an
                    // effect.
                    continue;
                }
                Ok(()) = self.hidden.changed() => self.apply().await,
                Ok(()) = containers.changed() => {
                    if self.has_outdated_translations() {
                        self.apply().await;
                    }
                    continue;
                }
                changed = health.changed() => if changed.is_err() { return },
                () = self.flow_cache.changed() => {}
                // The node's address can arrive later, without a change of health.
                changed = bridge.changed() => if changed.is_err() { return },
                () = async { drop(shutdown.wait_for(|stops| *stops).await) } => {
                    return self.leave_packets_to_kernel().await;
                }
                _ = interval.tick() => {
                    self.read_traffic(&mut counters).await;
                    counters.top_senders = self.top_senders(&mut counters.send_rates).await;
                    if self.ipv6.is_outdated() || self.has_outdated_mtu() {
                        self.apply().await;
                    }
                }
            }
            self.report(&mut counters).await;
        }
    }

    /// Reads the counters of VXLAN. In a large mesh, those of the peers are read less often, because new pods
    /// wait meanwhile.
    async fn read_traffic(&mut self, counters: &mut Counters) {
        counters.intervals_since_received += 1;
        let is_due = counters.intervals_since_received > counters.received.value.len() / PEERS_PER_INTERVAL;
        if is_due {
            let mut result = self.node.vxlan_traffic().await;
            if let Ok(received) = &mut result {
                self.flow_cache.add_received(received);
                counters.intervals_since_received = 0;
            }
            counters.received.update(result);
        }
        counters.damaged = damaged_packets::count(self.options.names.vxlan_port);
    }

    /// Returns the pods that have sent the most since the last call, each with its bits per second.
    async fn top_senders(&self, send_rates: &mut SendRates) -> BTreeMap<String, u64> {
        let rates = send_rates.measure(self.options.names, Instant::now());
        if rates.is_empty() {
            return BTreeMap::new();
        }
        // The list is only a hint, and the next interval measures again.
        let Ok(pods) = self.node.pods().await else { return BTreeMap::new() };
        pods.iter()
            .filter_map(|pod| rates.get(&pod.host_interface).map(|&rate| (pod_label(pod), rate)))
            .collect()
    }

    /// Passes the spec for the newest snapshot to the network policies and to the reconciler.
    async fn apply(&mut self) {
        self.options.is_hidden = *self.hidden.borrow_and_update();
        let Some(snapshot) = self.snapshots.borrow_and_update().clone() else { return };
        let wanted_ipv6 = snapshot.ipv6;
        let other_ipv6 = snapshot.other_ipv6.clone();
        let mut spec = self.spec(snapshot);
        self.ipv6.admit(&mut spec, wanted_ipv6, &self.policies).await;
        self.ipv6.block_other_ranges(&mut spec, wanted_ipv6, other_ipv6);
        self.options.clone_from(&spec.options);
        self.applied_mtu = Some(spec.mtu);

        if self.ends_multicast {
            self.ends_multicast = false;
            // Apply the spec first: the guard must drop multicast before the network policies stop filtering
            // it. An error is ignored here, because the status shows it.
            self.node.set_spec(spec.clone());
            let _ = self.node.wait_applied().await;
        }
        self.policies.list(spec.pods.clone()).await;
        self.node.set_spec(spec);
    }

    /// Moves the routes from encrypted tunnels to VXLAN, because the tunnels end with the agent. VXLAN may be
    /// blocked, but no other method works without an agent. Peers that require encryption have no VXLAN
    /// address, so their routes stay.
    async fn leave_packets_to_kernel(&mut self) {
        let Some(snapshot) = self.snapshots.borrow().clone() else { return };
        let mut spec = self.spec(snapshot);
        for peer in spec.peers.iter_mut().filter(|peer| peer.underlay.is_some()) {
            peer.uses_tun = false;
        }
        self.node.set_spec(spec);
        if let Err(error) = self.node.wait_applied().await {
            tracing::warn!(%error, "packets of some pods are lost until the agent runs again");
        }
    }

    /// Returns whether the underlay's MTU has changed. That causes a snapshot only if a path's MTU follows.
    fn has_outdated_mtu(&self) -> bool {
        let snapshot = self.snapshots.borrow().clone();
        snapshot.map(|snapshot| self.pod_mtu(&underlay_addresses(&snapshot.table))) != self.applied_mtu
    }

    /// Returns the MTU for new pods, if the peers have these underlay addresses.
    fn pod_mtu(&self, underlay: &[IpAddr]) -> u32 {
        let overhead = if self.encrypts { ENCRYPTION_OVERHEAD } else { 0 };
        self.mtu.unwrap_or_else(|| derived_mtu(self.options.names, underlay) - overhead)
    }

    fn has_outdated_translations(&self) -> bool {
        let snapshot = self.snapshots.borrow().clone();
        snapshot.and_then(|snapshot| self.translations(&snapshot)) != self.options.translations
    }

    /// Returns [`HostOptions::translations`]. A snapshot lacks the newest containers, and the identities lack
    /// all at the start.
    fn translations(&self, snapshot: &NodeSnapshot) -> Option<BTreeMap<IpAddr, IpAddr>> {
        // Kubernetes has no translations.
        self.options.translations.as_ref()?;
        let mut pods = snapshot.pods.clone();
        pods.extend(
            self.identities.local().borrow().values().map(|container| container.attached.port.clone()),
        );
        Some(translations(&self.data_dir, &pods))
    }

    fn spec(&self, snapshot: NodeSnapshot) -> NodeSpec {
        let underlay = underlay_addresses(&snapshot.table);
        let mtu = self.pod_mtu(&underlay);
        let is_listed =
            |address: &IpAddr| self.options.no_masquerade.iter().any(|range| range.contains(*address));
        let masqueraded_peers = underlay.iter().map(IpAddr::to_canonical).filter(is_listed).collect();
        let translations = self.translations(&snapshot);
        NodeSpec {
            name: self.name,
            bridge_mac: self.bridge_mac,
            mesh_range: snapshot.universe,
            address: snapshot.address,
            extra_addresses: snapshot.extra_addresses,
            own_ranges: snapshot.own_ranges,
            mtu,
            peers: peers(self.options.names, &snapshot.table),
            vxlan_from: snapshot.table.vxlan_from.iter().copied().collect(),
            has_tun: self.has_tun,
            pods: snapshot.pods.into_iter().chain(external_ports(&self.data_dir)).collect(),
            options: HostOptions {
                tcp_listeners: snapshot.tcp_listeners,
                masqueraded_peers,
                translations,
                ..self.options.clone()
            },
        }
    }

    /// Raises or clears the problems because of which no pod can start.
    fn report_refusals(&self, health: &NodeHealth) {
        let full_bridge = if health.is_bridge_full { Some(names::BRIDGE_FULL.to_owned()) } else { None };
        self.notes.set(ProblemKind::FullBridge, full_bridge);

        let lacks_ipv6 = self.notes.has(ProblemKind::NoIpv6) || self.notes.has(ProblemKind::Ipv6Services);
        let text =
            "pods can have no IPv6 address, and --ipv6-only is set: the warning about IPv6 has the reason";
        let refusal = if self.is_ipv6_only && lacks_ipv6 { Some(text.to_owned()) } else { None };
        self.notes.set(ProblemKind::Ipv6Only, refusal);
    }

    /// Reads the reconciler's state, and publishes the node's status if it has changed.
    async fn report(&mut self, counters: &mut Counters) {
        // The reconciler applies the newest spec before it answers, so the health below includes that spec.
        counters.drops.update(self.node.counters().await);
        counters.dropped_pods.update(self.node.dropped_pods().await);
        let health = self.node.health();
        self.ipv6.report(&health);
        self.report_refusals(&health);

        let status = self.node_status(health, counters);
        if *self.status.borrow() != status {
            self.status.send_replace(status);
            // If the queue is full, its inputs cause an update anyway.
            let _ = self.inputs.try_send(Input::Refresh);
        }
    }

    /// Returns the warnings about other programs, the flow cache, the store and the counters.
    fn warnings(&self, health: &NodeHealth, counters: &Counters) -> Vec<String> {
        let mut warnings = health.foreign_firewall.clone();
        warnings.extend(health.foreign_routes.iter().cloned());
        warnings.extend(self.flow_cache.warning());
        if let Err(store_is_gone) = self.presence.check() {
            warnings.push(store_is_gone.to_string());
        }
        warnings.extend(counters.warning());
        warnings
    }

    fn node_status(&self, health: NodeHealth, counters: &Counters) -> NodeStatus {
        let bridge = self.node.bridge();
        let mut warnings = self.warnings(&health, counters);
        let policies = self.policies.status();
        let has_lost_tables = health.tables_lost_at.is_some_and(|at| at.elapsed() < FLUSH_WARNING_LIFETIME);
        // Network policies have their own warning, with the same advice.
        if has_lost_tables && policies.is_none() {
            warnings.push(FLUSH_WARNING.to_owned());
        }

        let dropped_pods = &counters.dropped_pods.value;
        let drops =
            counters.drops.value.iter().map(|(reason, count)| (reason.name().to_owned(), count.packets));
        NodeStatus {
            bridge: self.options.names.bridge.to_owned(),
            bridge_mac: bridge.as_ref().map(|bridge| bridge.bridge_mac.to_string()),
            address: bridge.as_ref().and_then(|bridge| bridge.address),
            ipv6_range: bridge.as_ref().and_then(|bridge| bridge.ipv6).map(Into::into),
            ipv6_only: self.is_ipv6_only && self.options.ipv6.is_some(),
            hidden: self.options.is_hidden,
            extra_addresses: bridge.as_ref().map(|bridge| bridge.extra_addresses.clone()).unwrap_or_default(),
            mtu: bridge.map(|bridge| bridge.mtu),
            // The event loop counts the pods.
            pods: 0,
            problems: health.problems,
            warnings,
            repairs: BTreeMap::from([("kernel state".to_owned(), health.repairs)]),
            policies,
            flow_cache: Some(self.flow_cache.status()),
            flow_log: self.flow_log.status(),
            drops: drops.chain([(BAD_CHECKSUM.to_owned(), counters.damaged)]).collect(),
            dropped_pods: dropped_pods
                .iter()
                .map(|(reason, pods)| (reason.name().to_owned(), pods.iter().map(dropped_label).collect()))
                .collect(),
            top_senders: counters.top_senders.clone(),
            vxlan_peers: counters.received.value.clone(),
        }
    }
}

/// Names a pod whose packets are dropped, and the address that it has claimed.
fn dropped_label((pod, claimed): &(PodPort, Option<IpAddr>)) -> String {
    match claimed {
        Some(address) => format!("{} announced {address}", pod_label(pod)),
        None => pod_label(pod),
    }
}

/// Returns the name and the address of a pod. Other containers are named by their port.
pub(crate) fn pod_label(pod: &PodPort) -> String {
    format!("{} at {}", pod.pod.as_ref().unwrap_or(&pod.host_interface), pod.address)
}

fn underlay_addresses(table: &ForwardingTable) -> Vec<IpAddr> {
    table.routes.iter().filter_map(|route| route.underlay).collect()
}

/// Returns how the kernel reaches the peers of the forwarding table.
fn peers(names: &Names, table: &ForwardingTable) -> Vec<PeerSpec> {
    // A VTEP is the address at which a peer receives VXLAN. It is accepted if traffic from it need not be
    // encrypted.
    let accepted = table.vteps.iter().filter(|vtep| vtep.is_accepted);
    let mut vteps: BTreeMap<PeerName, &Vtep> = accepted.map(|vtep| (vtep.peer, vtep)).collect();
    // In a large mesh, most peers get a session only on demand. The kernel is asked once for the MTU towards
    // all of them.
    let on_demand_mtu = LazyCell::new(|| {
        let on_demand = table.routes.iter().filter(|route| route.is_on_demand);
        derived_mtu(names, &on_demand.filter_map(|route| route.underlay).collect::<Vec<_>>())
    });
    // The MTU of a tunnel follows from the node's devices until its path is measured.
    let unmeasured_mtu = |route: &PeerRoute| {
        let underlay = route.underlay?;
        let mtu = if route.is_on_demand { *on_demand_mtu } else { derived_mtu(names, &[underlay]) };
        Some(mtu - ENCRYPTION_OVERHEAD)
    };

    let mut peers = Vec::with_capacity(table.routes.len());
    for route in &table.routes {
        let vtep = vteps.remove(&route.peer);
        let uses_tun = route.path.is_encrypted();
        let (underlay, mtu) = if uses_tun {
            (vtep.map(|vtep| vtep.underlay), route.mtu.or_else(|| unmeasured_mtu(route)))
        } else {
            (route.underlay, route.mtu)
        };
        let ranges = Arc::clone(&route.ranges);
        peers.push(PeerSpec { peer: route.peer, underlay, overlay: route.overlay, ranges, uses_tun, mtu });
    }

    // The remaining peers have no route. An example is a relay that owns no addresses. Probes must still
    // reach them by VXLAN.
    for &Vtep { peer, underlay, overlay, .. } in vteps.into_values() {
        let ranges = Arc::default();
        peers.push(PeerSpec { peer, underlay: Some(underlay), overlay, ranges, uses_tun: false, mtu: None });
    }
    peers
}

/// Returns the largest packet that fits through the tunnels to all of these addresses.
fn derived_mtu(names: &Names, towards: &[IpAddr]) -> u32 {
    match mtu::underlay(names, towards) {
        Ok(underlay) => underlay.overlay_mtu,
        Err(error) => {
            tracing::warn!(%error, "cannot determine the MTU between the nodes; using that of Ethernet");
            mtu::ETHERNET_MTU - names::VXLAN_OVERHEAD
        }
    }
}
