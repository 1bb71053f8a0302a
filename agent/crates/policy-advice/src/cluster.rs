//! Decides on a flow of the log as the cluster's policies would decide on its next connection.
//!
//! The log has the labels that a workload had at the time. Its next connection comes from today's pods, so their labels count.
//! The labels in the log count for a workload without a running pod, such as a CronJob between two runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use weave_flow_log::{End, Flow, Workload};
use weave_policy::{
    ClusterState, Connection, Direction, DomainName, Endpoint, Node, Peer, Pod, Policy, Verdict,
    allowing_domains, evaluate,
};
use weave_proto::Cidr;
use weave_proto::ipv6::Ipv6Range;

/// The labels that tell the pods of a StatefulSet apart. The template of its pods lacks them.
const PER_POD_LABELS: [&str; 2] = ["statefulset.kubernetes.io/pod-name", "apps.kubernetes.io/pod-index"];

/// Identifies a workload, whatever its labels are.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkloadName {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) kind: String,
}

impl From<&Workload> for WorkloadName {
    fn from(Workload { namespace, name, kind, .. }: &Workload) -> Self {
        Self { namespace: namespace.clone(), name: name.clone(), kind: kind.clone() }
    }
}

impl fmt::Display for WorkloadName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}[{}]", self.namespace, self.name, self.kind)
    }
}

/// The variants of each workload.
pub(crate) type Variants = BTreeMap<WorkloadName, BTreeSet<Workload>>;

/// Groups pods by workload and variant. Pods that differ only in [`PER_POD_LABELS`] are one variant. Pods whose
/// labels are missing are left out.
pub(crate) fn group_variants(pods: impl Iterator<Item = Workload>) -> Variants {
    let mut variants = Variants::new();
    for pod in pods.filter(|pod| !pod.is_partial) {
        variants.entry((&pod).into()).or_default().insert(variant_of(&pod));
    }
    variants
}

fn variant_of(pod: &Workload) -> Workload {
    let labels = pod.labels.iter().filter(|(key, _)| !PER_POD_LABELS.contains(key)).collect();
    Workload { labels, ..pod.clone() }
}

/// Returns the variants of the pods that policies can select.
fn running_variants(state: &ClusterState) -> Variants {
    let pods = state.pods.values().filter(|pod| !pod.host_network && !pod.finished);
    group_variants(pods.map(|pod| Workload::from(&**pod)))
}

/// The objects of a cluster that decide on flows.
#[derive(Debug, Clone)]
pub struct Cluster {
    state: ClusterState,
    pub(crate) running: Variants,
    /// The ranges from which pods get addresses. `None` for a family that they lack.
    ipv4_range: Option<Cidr>,
    ipv6_range: Option<Ipv6Range>,
}

impl Cluster {
    /// Creates the cluster from its objects and the ranges of its pods. `state` needs only one pod of each variant.
    pub fn new(state: ClusterState, ipv4_range: Option<Cidr>, ipv6_range: Option<Ipv6Range>) -> Self {
        Self { running: running_variants(&state), state, ipv4_range, ipv6_range }
    }

    /// Returns the pods' range of each family, IPv4 first. The log does not tell the families apart, so the first one decides.
    pub(crate) fn pod_ranges(&self) -> impl Iterator<Item = Cidr> {
        self.ipv4_range.into_iter().chain(self.ipv6_range.map(Ipv6Range::cidr))
    }

    /// Returns the addresses that a node's address in the log stands for, IPv4 first. If it is in the pods' range, the log has
    /// the one of IPv4 for both families.
    pub(crate) fn node_addresses(&self, logged: IpAddr) -> Vec<IpAddr> {
        match self.ipv6_range.and_then(|range| range.address(logged)) {
            Some(twin) if self.ipv4_range.is_some() => vec![logged, twin.into()],
            Some(twin) => vec![twin.into()],
            None => vec![logged],
        }
    }

    /// Returns the cluster after manifests are applied. Each of their objects replaces the one with the same name.
    pub fn with_manifests(&self, manifests: &ClusterState) -> Self {
        let mut changed = self.clone();
        changed.state.policies.extend(manifests.policies.clone());
        changed.state.namespaces.extend(manifests.namespaces.clone());
        changed.state.nodes.extend(manifests.nodes.clone());
        changed.running.extend(running_variants(manifests));
        changed
    }

    /// Returns the policies of both kinds.
    pub fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.state.policies.values()
    }

    /// Returns the policies that are new since `before`, or whose effect in this direction may have changed.
    pub(crate) fn changed_policies(&self, before: &Self, direction: Direction) -> Vec<&Policy> {
        let is_changed = |new: &&Policy| {
            let old = before.state.policies.get(&new.object_name());
            let has_other_rules = old.and_then(|old| old.rules(direction)) != new.rules(direction);
            let has_other_scope = old.is_some_and(|old| old.subject != new.subject || old.tier != new.tier);
            has_other_rules || (has_other_scope && new.rules(direction).is_some())
        };
        self.policies().filter(is_changed).collect()
    }

    /// Returns whether the end is not known, and may be a pod to which the policy applies.
    pub(crate) fn may_hide_subject(&self, end: &End, policy: &Policy) -> bool {
        match end {
            End::Unnamed { .. } | End::Many => true,
            End::Workload(workload) => {
                !self.knows(end) && (policy.namespace.is_empty() || policy.namespace == workload.namespace)
            }
            End::Container { .. } | End::Node { .. } | End::Outside { .. } => false,
        }
    }

    /// Returns whether an `ipBlock` of the policy has some addresses of the pods' range, but not all. The log has no addresses
    /// of pods, so it cannot tell which pods such a block matches.
    pub fn divides_pod_range(&self, policy: &Policy) -> bool {
        let rules = policy.ingress.iter().chain(&policy.egress).flatten();
        rules.flat_map(|rule| rule.peers.iter().flatten()).any(|peer| {
            let Peer::Block(block) = peer else { return false };
            block.except.iter().chain([&block.cidr]).any(|network| {
                self.pod_ranges()
                    .any(|range| range.contains(network.network()) && network.prefix() > range.prefix())
            })
        })
    }

    /// Returns whether policies can be judged for this end: its labels or its address are known.
    pub(crate) fn knows(&self, end: &End) -> bool {
        match end {
            End::Workload(workload) => !workload.is_partial || self.running.contains_key(&workload.into()),
            End::Node { address, .. } => address.is_some(),
            End::Outside { .. } => true,
            End::Container { .. } | End::Unnamed { .. } | End::Many => false,
        }
    }

    /// Decides on the next connection of a flow. An end that is not known matches no selector.
    pub(crate) fn decide(&self, flow: &Flow) -> Verdict<'_> {
        self.with_connection(flow, |connection| evaluate(&self.state, connection))
    }

    /// Returns whether a domain name in the policies may allow a flow to an outside host whose name the log lacks.
    pub(crate) fn may_allow_by_name(&self, flow: &Flow) -> bool {
        matches!(*flow.key.destination, End::Outside { domain: None, .. })
            && self.with_connection(flow, |connection| !allowing_domains(&self.state, connection).is_empty())
    }

    /// Calls `judge` with the next connection of a flow.
    fn with_connection<T>(&self, flow: &Flow, judge: impl FnOnce(&Connection<'_>) -> T) -> T {
        let domain = domain_of(&flow.key.destination);
        // The log has no addresses of pods, so the two ends of their range stand for them. A workload may have several pods,
        // so a flow to itself counts as one between two of them.
        let range = self.pod_ranges().next();
        let source_pod = self.pod_of(&flow.key.source, range.map(Cidr::first));
        let destination_pod = self.pod_of(&flow.key.destination, range.map(Cidr::last));
        let connection = Connection {
            source: self.endpoint(&flow.key.source, source_pod.as_ref()),
            destination: Endpoint {
                names: domain.as_slice(),
                ..self.endpoint(&flow.key.destination, destination_pod.as_ref())
            },
            protocol: flow.key.protocol.for_policies(),
            port: flow.key.port,
        };
        judge(&connection)
    }

    /// Returns today's pod for an end. `None` unless the end is a workload.
    fn pod_of(&self, end: &End, address: Option<IpAddr>) -> Option<Pod> {
        let End::Workload(logged) = end else { return None };
        let mut pod = self.current_variant(logged).to_pod();
        for (key, value) in logged.labels.iter().filter(|(key, _)| PER_POD_LABELS.contains(key)) {
            pod.labels.insert(key, value);
        }
        pod.addresses.extend(address);
        Some(pod)
    }

    /// Returns the variant in the log, unless others have replaced it.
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
                // The log has the host name, which can differ from the name of the Node.
                let node = self.state.nodes.get(name).or_else(|| self.node_at((*address)?));
                let address = address.map(|logged| self.node_addresses(logged)[0]);
                Endpoint { node, address, ..Endpoint::default() }
            }
            // A Node that runs no agent, such as one of the control plane, is outside of the mesh.
            End::Outside { address, .. } | End::Unnamed { address } => {
                Endpoint { node: self.node_at(*address), address: Some(*address), ..Endpoint::default() }
            }
            End::Container { .. } | End::Many => Endpoint::default(),
        }
    }

    /// Returns whether an agent's DNS server listens at this address. In Kubernetes, the agents have none.
    pub(crate) fn is_agent_dns(&self, address: IpAddr) -> bool {
        self.state.container_ranges.is_some() && self.node_at(address).is_some()
    }

    fn node_at(&self, address: IpAddr) -> Option<&Node> {
        self.state.nodes.values().find(|node| node.addresses.contains(&address))
    }
}

/// Returns the name of an outside host. Other agents have sent it, so it is checked again.
pub(crate) fn domain_of(end: &End) -> Option<DomainName> {
    let End::Outside { domain: Some(domain), .. } = end else { return None };
    domain.parse().ok()
}

/// Returns whether policies decide on a flow. For a host behind a gateway, they decide on the gateway's own flow instead.
pub(crate) fn is_subject_to_policies(flow: &Flow) -> bool {
    !is_from_own_node(flow) && !matches!(*flow.key.source, End::Outside { gateway: Some(_), .. })
}

/// Returns whether a flow goes only from a node to its own pods, as the kubelet's probes do. No policy denies those.
fn is_from_own_node(flow: &Flow) -> bool {
    // The node of the destination counts a connection.
    let End::Node { name, .. } = &*flow.key.source else { return false };
    flow.nodes.len() == 1 && flow.nodes.contains(name)
}
