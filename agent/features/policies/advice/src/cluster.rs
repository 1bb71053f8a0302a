//! Decides on a flow of the log as the cluster's policies would decide on its next connection.
//!
//! The log has the labels that a workload had at the time. Its next connection comes from today's pods, so
//! their labels count. The labels in the log count for a workload without a running pod, such as a CronJob
//! between two runs. A *variant* is one set of labels and named ports among the pods of a workload.

mod flows;
mod nodes;
mod policies;
mod variants;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use weave_flow_log::{End, Flow, Workload};
use weave_policy::{
    ClusterState, Connection, Direction, Endpoint, ObjectName, Peer, Pod, Policy, Verdict, allowing_domains,
    evaluate,
};
use weave_proto::Cidr;
use weave_proto::ipv6::Ipv6Range;

use self::policies::has_changed;
use self::variants::{PER_POD_LABELS, running_variants, variant_of};

pub(crate) use self::flows::{domains_of, is_behind_gateway, is_from_own_node, is_subject_to_policies};
pub(crate) use self::nodes::NodeId;
pub(crate) use self::policies::{applies_in, has_rules, is_cluster_wide};
pub(crate) use self::variants::{Variants, WorkloadName, group_variants};

/// The label with the name of a namespace, which Kubernetes adds.
pub(crate) const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";
/// A public address that stands for many outside hosts. It lies in the retired range of 6to4 relays (RFC
/// 7526), so no policy names it by chance.
const PUBLIC_HOST: Ipv4Addr = Ipv4Addr::new(192, 88, 99, 254);

/// The TCP ports of each pod to which its kubelet connects, for probes and hooks.
pub type ProbePorts = BTreeMap<ObjectName, ConnectionsPerHour>;

/// For each port, the connections per hour that the probes of a pod and its replicas make.
pub(crate) type ConnectionsPerHour = BTreeMap<u16, u64>;

/// The objects of a cluster that decide on flows.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub(crate) state: ClusterState,
    /// The ports of probes, for each workload whose probes are known.
    pub(crate) probes: BTreeMap<WorkloadName, ConnectionsPerHour>,
    /// The variants of the workloads that have a pod now.
    pub(crate) running: Variants,
    pub(crate) has_multicast: bool,
    /// The ranges from which pods get addresses. `None` for a family that they lack.
    ipv4_range: Option<Cidr>,
    ipv6_range: Option<Ipv6Range>,
}

impl Cluster {
    /// Creates the cluster from its objects and the ranges of its pods. `state` needs only one pod of each
    /// variant.
    pub fn new(state: ClusterState, ipv4_range: Option<Cidr>, ipv6_range: Option<Ipv6Range>) -> Self {
        Self {
            running: running_variants(&state),
            state,
            probes: BTreeMap::new(),
            has_multicast: false,
            ipv4_range,
            ipv6_range,
        }
    }

    /// Adds the ports of the pods' probes. They tell a kubelet from other clients on a pod's own node.
    #[must_use]
    pub fn with_probes(mut self, probes: &ProbePorts) -> Self {
        for (name, pod) in &self.state.pods {
            let workload = WorkloadName::from(&Workload::from(pod.as_ref()));
            let ports = self.probes.entry(workload).or_default();
            for (&port, per_hour) in probes.get(name).into_iter().flatten() {
                *ports.entry(port).or_default() += per_hour;
            }
        }
        self
    }

    /// Sets whether pods can use multicast and broadcast.
    #[must_use]
    pub const fn with_multicast(mut self, is_on: bool) -> Self {
        self.has_multicast = is_on;
        self
    }

    pub(crate) const fn is_kubernetes(&self) -> bool {
        // Only agents without Kubernetes report their containers to each other.
        self.state.container_ranges.is_none()
    }

    /// Returns the addresses at which pods usually ask for names.
    pub(crate) const fn resolvers(&self) -> &BTreeSet<IpAddr> {
        &self.state.resolvers
    }

    /// Returns the pods' range of each family, IPv4 first. The log does not tell the families apart, so flows
    /// are evaluated in the first one.
    pub(crate) fn pod_ranges(&self) -> impl Iterator<Item = Cidr> {
        self.ipv4_range.into_iter().chain(self.ipv6_range.map(Ipv6Range::cidr))
    }

    /// Returns the cluster after manifests are applied. Each of their objects replaces the one with the same
    /// name.
    pub fn with_manifests(&self, manifests: &ClusterState) -> Self {
        let mut changed = self.clone();
        changed.state.pods.extend(manifests.pods.clone());
        changed.state.policies.extend(manifests.policies.clone());
        changed.state.namespaces.extend(manifests.namespaces.clone());
        changed.state.nodes.extend(manifests.nodes.clone());
        changed.running.extend(running_variants(manifests));
        changed.bind_host_names();
        changed
    }

    /// Returns all NetworkPolicies and ClusterNetworkPolicies.
    pub(crate) fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.state.policies.values()
    }

    /// Returns the policies that are new since `before`, or whose effect in this direction may have changed.
    pub(crate) fn changed_policies(&self, before: &Self, direction: Direction) -> Vec<&Policy> {
        self.policies()
            .filter(|new| has_changed(before.state.policies.get(&new.object_name()), new, direction))
            .collect()
    }

    /// Returns whether the end is not known, and may be a pod to which the policy applies.
    pub(crate) fn may_hide_subject(&self, end: &End, policy: &Policy) -> bool {
        match end {
            End::Unnamed { .. } | End::Many => true,
            End::Workload(workload) => !self.knows(end) && applies_in(policy, &workload.namespace),
            End::Container { .. } | End::Node { .. } | End::Outside { .. } | End::Hosts { .. } => false,
        }
    }

    /// Returns whether an `ipBlock` of the policy has some addresses of the pods' range, but not all. The log
    /// has no addresses of pods, so it cannot tell which pods such a block matches.
    pub(crate) fn divides_pod_range(&self, policy: &Policy) -> bool {
        for peer in policy.peers() {
            let Peer::Block(block) = peer else { continue };
            for network in block.except.iter().chain([&block.cidr]) {
                let is_part_of =
                    |range: Cidr| range.contains(network.network()) && network.prefix() > range.prefix();
                if self.pod_ranges().any(is_part_of) {
                    return true;
                }
            }
        }
        false
    }

    /// Returns whether policies can be judged for this end: its labels or its address are known.
    pub(crate) fn knows(&self, end: &End) -> bool {
        match end {
            End::Workload(workload) => !workload.is_partial || self.running.contains_key(&workload.into()),
            End::Node { address, .. } => address.is_some(),
            End::Outside { .. } | End::Hosts { .. } => true,
            End::Container { .. } | End::Unnamed { .. } | End::Many => false,
        }
    }

    /// Decides on the next connection of a flow. An end that is not known matches no selector.
    pub(crate) fn decide(&self, flow: &Flow) -> Verdict<'_> {
        self.with_connection(flow, |connection| evaluate(&self.state, connection))
    }

    /// Returns whether a domain name in the policies may allow a flow to an outside host whose name the log
    /// lacks.
    pub(crate) fn may_allow_by_name(&self, flow: &Flow) -> bool {
        matches!(*flow.key.destination, End::Outside { .. } | End::Hosts { .. })
            && flow.key.destination.domains().next().is_none()
            && self.with_connection(flow, |connection| !allowing_domains(&self.state, connection).is_empty())
    }

    /// Calls `judge` with the next connection of a flow.
    fn with_connection<T>(&self, flow: &Flow, judge: impl FnOnce(&Connection<'_>) -> T) -> T {
        let domains = domains_of(&flow.key.destination);
        // The log has no addresses of pods, so the two ends of their range stand for them. A workload may
        // have several pods, so a flow to itself counts as one between two of them.
        let range = self.pod_ranges().next();
        let source_pod = self.pod_of(&flow.key.source, range.map(Cidr::first));
        let destination_pod = self.pod_of(&flow.key.destination, range.map(Cidr::last));
        let connection = Connection {
            source: self.endpoint(&flow.key.source, source_pod.as_ref()),
            destination: Endpoint {
                names: &domains,
                ..self.endpoint(&flow.key.destination, destination_pod.as_ref())
            },
            protocol: flow.key.protocol.for_policies(),
            port: flow.key.port,
        };
        judge(&connection)
    }

    /// Returns today's pod for an end. `None` unless the end is a workload.
    pub(crate) fn pod_of(&self, end: &End, address: Option<IpAddr>) -> Option<Pod> {
        let End::Workload(logged) = end else { return None };
        let mut pod = self.current_variant(logged).to_pod();
        // A variant lacks the labels that name one replica, but policies can select by them.
        for (key, value) in logged.labels.iter().filter(|(key, _)| PER_POD_LABELS.contains(key)) {
            pod.labels.insert(key, value);
        }
        pod.addresses.extend(address);
        Some(pod)
    }

    /// Returns the variant in the log. If only other variants of the workload run now, returns the first of
    /// those.
    fn current_variant<'a>(&'a self, logged: &'a Workload) -> &'a Workload {
        match self.running.get(&logged.into()) {
            Some(running) if !running.contains(&variant_of(logged)) => running.first().unwrap_or(logged),
            Some(_) | None => logged,
        }
    }

    fn endpoint<'a>(&'a self, end: &End, pod: Option<&'a Pod>) -> Endpoint<'a> {
        match end {
            End::Workload(_) => pod.map(Endpoint::from).unwrap_or_default(),
            End::Node { name, address } => {
                let node = self.logged_node(name, *address);
                let address = address.map(|logged| self.node_address(logged));
                Endpoint { node, address, ..Endpoint::default() }
            }
            // A Node that runs no agent, such as one of the control plane, is outside of the mesh.
            End::Outside { address, .. } | End::Unnamed { address } => {
                Endpoint { node: self.node_at(*address), address: Some(*address), ..Endpoint::default() }
            }
            End::Hosts { .. } => Endpoint { address: Some(PUBLIC_HOST.into()), ..Endpoint::default() },
            End::Container { .. } | End::Many => Endpoint::default(),
        }
    }
}
