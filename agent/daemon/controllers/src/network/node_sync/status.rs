//! Builds the node's status from the health of its network and the kernel's counters.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_event_loop::Input;
use weave_kernel::names;
use weave_node::firewall::Refusal;
use weave_node::net::send_rates::SendRates;
use weave_node::net::{NodeHealth, damaged_packets};
use weave_node::spec::Exposure;
use weave_proto::local::cni::PodPort;
use weave_proto::local::status::NodeStatus;
use weave_reporting::notes::ProblemKind;
use weave_status::problems::BAD_CHECKSUM;

use super::counters::Counters;
use super::{NodeSync, refused};

/// The peers' counters are read every `1 + peers / PEERS_PER_INTERVAL` intervals, because reading those of
/// 5,000 takes a tenth of a second.
const PEERS_PER_INTERVAL: usize = 1000;

const FLUSH_WARNING: &str = "another program has deleted the agent's nftables tables, so connections of pods to other \
     networks may have been reset; the rules are restored: remove `flush ruleset` from the host's firewall configuration";
/// How long the status has that warning. A slow scrape of the metrics still sees it.
const FLUSH_WARNING_LIFETIME: Duration = Duration::from_secs(120);

impl NodeSync {
    /// Reads the counters of VXLAN. In a large mesh, those of the peers are read less often, because new pods
    /// wait meanwhile.
    pub(super) async fn read_traffic(&mut self, counters: &mut Counters) {
        counters.intervals_since_received += 1;
        let is_due = counters.intervals_since_received > counters.received.value.len() / PEERS_PER_INTERVAL;
        if is_due {
            let mut result = self.handles.node.vxlan_traffic().await;
            if let Ok(received) = &mut result {
                self.handles.flow_cache.add_received_and_prune(received);
                counters.intervals_since_received = 0;
            }
            counters.received.update(result);
        }
        counters.damaged.update(damaged_packets::count(self.config.initial_options.names.vxlan_port));
    }

    /// Returns the pods that have sent the most since the last call, each with its bits per second.
    pub(super) async fn measure_top_senders(&self, send_rates: &mut SendRates) -> BTreeMap<String, u64> {
        let rates = send_rates.measure(self.config.initial_options.names, Instant::now());
        if rates.is_empty() {
            return BTreeMap::new();
        }
        let pods = match self.handles.node.pods().await {
            Ok(pods) => pods,
            // The list is only a hint, and the next interval measures again.
            Err(error) => {
                tracing::debug!(%error, "cannot name the pods that send the most");
                return BTreeMap::new();
            }
        };
        pods.iter()
            .filter_map(|pod| rates.get(&pod.host_interface).map(|&rate| (pod_label(pod), rate)))
            .collect()
    }

    /// Raises or clears the problems because of which no pod can start.
    fn report_refusals(&self, health: &NodeHealth) {
        let full_bridge = if health.is_bridge_full { Some(names::BRIDGE_FULL.to_owned()) } else { None };
        self.handles.notes.set(ProblemKind::FullBridge, full_bridge);

        let lacks_ipv6 = self.ipv6.is_refused() || *self.handles.ipv6_overlaps_services.borrow();
        let text =
            "pods can have no IPv6 address, and --ipv6-only is set: the warning about IPv6 has the reason";
        let refusal = if self.config.is_ipv6_only && lacks_ipv6 { Some(text.to_owned()) } else { None };
        self.handles.notes.set(ProblemKind::Ipv6Only, refusal);
    }

    /// Reads the reconciler's state, and publishes the node's status if it has changed.
    pub(super) async fn report(&mut self, counters: &mut Counters) {
        // The reconciler applies the newest spec before it answers, so the health below includes that spec.
        counters.drops.update(self.handles.node.counters().await);
        counters.dropped_pods.update(self.handles.node.dropped_pods().await);
        counters.refused.update(self.handles.node.refused_sources().await);
        let health = self.handles.node.health();
        self.ipv6.report(&health);
        self.report_refusals(&health);

        let status = self.node_status(health, counters);
        if *self.handles.status.borrow() != status {
            self.handles.status.send_replace(status);
            // If the queue is full, its inputs cause an update anyway. If it is closed, the agent is stopping.
            let _ = self.handles.inputs.try_send(Input::Refresh);
        }
    }

    /// Returns the warnings about other programs, the flow cache, the store and the counters.
    fn warnings(&self, health: &NodeHealth, counters: &Counters) -> Vec<String> {
        let mut warnings = health.foreign_firewall.clone();
        warnings.extend(health.foreign_routes.iter().cloned());
        warnings.extend(health.gates.clone());
        warnings.extend(self.handles.flow_cache.steering_warning());
        if let Err(store_is_gone) = self.handles.presence.check() {
            warnings.push(store_is_gone.to_string());
        }
        warnings.extend(counters.warning());

        let has_lost_tables = health.tables_lost_at.is_some_and(|at| at.elapsed() < FLUSH_WARNING_LIFETIME);
        if has_lost_tables {
            warnings.push(FLUSH_WARNING.to_owned());
        }
        warnings
    }

    fn node_status(&self, health: NodeHealth, counters: &Counters) -> NodeStatus {
        let bridge = self.handles.node.bridge();
        let policies = self.handles.policies.status();
        let warnings = self.warnings(&health, counters);

        let mut drops = BTreeMap::new();
        for (reason, count) in &counters.drops.value {
            drops.insert(reason.name().to_owned(), count.packets);
        }
        drops.insert(BAD_CHECKSUM.to_owned(), counters.damaged.value);
        let mut dropped_pods = BTreeMap::new();
        for (reason, pods) in &counters.dropped_pods.value {
            dropped_pods.insert(reason.name().to_owned(), pods.iter().map(dropped_label).collect());
        }
        let is_exposed = self.current_options.exposure == Exposure::Exposed;
        // The kernel still lists the containers that `weave expose` has since allowed.
        let refused = counters
            .refused
            .value
            .iter()
            .filter(|(refusal, _)| !(is_exposed && *refusal == Refusal::NotExposed));
        let refused =
            refused.map(|&(refusal, source)| refused::describe(refusal, source, &self.config.settings));

        NodeStatus {
            bridge: self.config.initial_options.names.bridge.to_owned(),
            bridge_mac: bridge.as_ref().map(|bridge| bridge.bridge_mac.to_string()),
            address: bridge.as_ref().and_then(|bridge| bridge.address),
            ipv6_range: bridge.as_ref().and_then(|bridge| bridge.ipv6).map(Into::into),
            ipv6_only: self.config.is_ipv6_only && self.current_options.ipv6.is_some(),
            hidden: self.current_options.exposure == Exposure::Hidden,
            local_only: self.current_options.filters_own_programs && !is_exposed,
            gateway_clients: self.current_options.gateway_clients.clone(),
            extra_addresses: bridge.as_ref().map(|bridge| bridge.extra_addresses.clone()).unwrap_or_default(),
            mtu: bridge.map(|bridge| bridge.mtu),
            // The event loop counts the pods.
            pods: 0,
            problems: health.problems,
            warnings,
            repairs: BTreeMap::from([("kernel state".to_owned(), health.repairs)]),
            policies,
            flow_cache: Some(self.handles.flow_cache.status()),
            flow_log: self.handles.flow_log.status(),
            routes: self.handles.exits.status.borrow().clone(),
            drops,
            dropped_pods,
            refused: refused.collect(),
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
