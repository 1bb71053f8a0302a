//! The objects on which decisions depend: pods, namespaces, nodes and policies.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use arcstr::ArcStr;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use weave_proto::ports::{DNS_ADDRESS, DNS_PORT};

use crate::domain::{DomainName, DomainPattern};
use crate::labels::Labels;
use crate::ports::Protocol;
use crate::selector::Selector;

mod pool;
mod saved_rule;
mod snapshot;
mod uid;
mod workload;

pub use pool::PodPool;
use saved_rule::SavedRule;
pub use snapshot::Snapshot;
pub use uid::PodUid;
pub use workload::WorkloadRef;

/// Pods by name. A copy of the map shares the pods.
pub type Pods = BTreeMap<ObjectName, Arc<Pod>>;

/// The label with the name of a namespace. Every namespace has it.
pub(crate) const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// The namespace and name of an object. The namespace is empty for objects that have none.
///
/// Written as `namespace/name`, also as JSON. Several maps have the name of each pod, and an [`ArcStr`] is half as large as an
/// `Arc<str>`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", from = "String")]
pub struct ObjectName {
    /// The namespace.
    pub namespace: ArcStr,
    /// The name.
    pub name: ArcStr,
}

/// The objects of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    /// The pods.
    #[serde(deserialize_with = "pool::deserialize_pods")]
    pub pods: Pods,
    /// The labels of each namespace.
    pub namespaces: BTreeMap<String, Labels>,
    /// The nodes.
    pub nodes: BTreeMap<String, Node>,
    /// The policies of both kinds.
    pub policies: BTreeMap<ObjectName, Policy>,
    /// The UIDs of this node's pods by address, as the container runtime passed them. They tell pods of the same name apart.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sandbox_uids: BTreeMap<Ipv4Addr, String>,
    /// The DNS servers whose answers count for policies with domain names, by the addresses that pods ask.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub resolvers: BTreeSet<IpAddr>,
    /// The ranges of the other nodes that report the labels of all their containers. `None` in Kubernetes.
    ///
    /// An address in them that no known pod or node has is *unlabelled*: it may be a new container with any labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_ranges: Option<BTreeSet<IpNetwork>>,
}

/// A change that the API server reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Pods.
    Pods(Update<ObjectName, Arc<Pod>>),
    /// Labels of namespaces.
    Namespaces(Update<String, Labels>),
    /// Nodes.
    Nodes(Update<String, Node>),
    /// NetworkPolicies.
    NetworkPolicies(Update<ObjectName, Policy>),
    /// ClusterNetworkPolicies.
    ClusterNetworkPolicies(Update<ObjectName, Policy>),
    /// The cluster has ClusterNetworkPolicies only in an unknown version. The last known ones stay.
    UnreadableClusterNetworkPolicies,
    /// All of [`ClusterState::resolvers`].
    Resolvers(BTreeSet<IpAddr>),
    /// All of [`ClusterState::container_ranges`].
    ContainerRanges(Option<BTreeSet<IpNetwork>>),
}

/// A change of the objects of one kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update<K, V> {
    /// These are all objects. Others no longer exist.
    All(BTreeMap<K, V>),
    /// An object is new or has changed. `None` if it no longer exists.
    One(K, Option<V>),
}

/// A pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pod {
    /// Its namespace.
    pub namespace: ArcStr,
    /// Its name.
    pub name: ArcStr,
    /// The object that created the pod. For a single pod, the pod itself.
    pub workload: WorkloadRef,
    /// Its labels.
    pub labels: Labels,
    /// Its addresses. Empty if they are not known yet.
    pub addresses: SmallVec<[IpAddr; 1]>,
    /// The named ports of its containers.
    pub ports: Arc<Vec<NamedPort>>,
    /// The name of its node. Empty if it is not known yet.
    pub node: ArcStr,
    /// The pod uses the node's network. Policies treat it as the node.
    pub host_network: bool,
    /// All containers have ended for good. Another pod may have the address now.
    pub finished: bool,
    /// The UID that the kubelet passes to the container runtime.
    #[serde(default)]
    pub uid: PodUid,
    /// When the object was created, in seconds since 1970.
    #[serde(default)]
    pub created: u32,
    /// The object is being deleted. On a lost node, it keeps its address in the API for a long time.
    #[serde(default)]
    pub terminating: bool,
}

// With the counters of its `Arc`, a pod fills a block of 128 bytes. One more byte would cost the largest cluster 2.4 MB.
const _: () = assert!(size_of::<Pod>() <= 104);

/// A named port of a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamedPort {
    /// Its name.
    pub name: String,
    /// Its protocol.
    pub protocol: Protocol,
    /// Its number.
    pub number: u16,
}

/// A node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its labels.
    pub labels: Labels,
    /// Without Kubernetes, the host name for messages. `name` is then its peer name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nickname: Option<String>,
    /// All its addresses, including the one in the pod network.
    pub addresses: Vec<IpAddr>,
}

/// A policy of either kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Its namespace. Empty for a ClusterNetworkPolicy.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its place in the order in which policies decide.
    pub tier: Tier,
    /// The pods to which it applies.
    pub subject: PodSelector,
    /// The rules for connections to these pods. `None` if the policy does not apply to them.
    pub ingress: Option<Vec<Rule>>,
    /// The rules for connections from these pods. `None` if the policy does not apply to them.
    pub egress: Option<Vec<Rule>>,
}

/// When a policy decides. Lower values decide first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tier {
    /// A ClusterNetworkPolicy of the tier Admin, with its priority.
    Admin(u16),
    /// A NetworkPolicy. It isolates its pods: what no rule accepts is denied.
    NetworkPolicy,
    /// A ClusterNetworkPolicy of the tier Baseline, with its priority.
    Baseline(u16),
}

/// A rule of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "SavedRule", from = "SavedRule")]
pub struct Rule {
    /// Its name. Empty if it has none.
    pub name: String,
    /// What happens to connections that match.
    pub action: Action,
    /// The other ends of matching connections. `None` for any.
    pub peers: Option<Vec<Peer>>,
    /// The destination ports of matching connections. `None` for any port of any protocol.
    pub ports: Option<Vec<PortMatch>>,
}

/// What a rule does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Allows the connection in this direction.
    Accept,
    /// Forbids the connection.
    Deny,
    /// Leaves the decision to the next tier.
    Pass,
}

/// The other ends of connections that a rule matches. This is Kubernetes' term, and does not mean a peer of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Peer {
    /// Pods.
    Pods(PodSelector),
    /// Addresses, of pods too.
    Block(IpBlock),
    /// Nodes with these labels.
    Nodes(Selector),
    /// The addresses that the source of the connection has got for these names. Only egress rules that accept have it.
    Domain(DomainPattern),
}

/// Selects pods by the labels of their namespaces and their own.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodSelector {
    /// The namespaces.
    pub namespaces: Selector,
    /// The pods in these namespaces.
    pub pods: Selector,
}

/// A range of addresses with exceptions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IpBlock {
    /// The range.
    pub cidr: IpNetwork,
    /// Parts of the range that do not belong to the block.
    pub except: Vec<IpNetwork>,
}

/// Destination ports that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PortMatch {
    /// Ports by number.
    Numbers {
        /// Their protocol.
        protocol: Protocol,
        /// The first port.
        first: u16,
        /// The last port.
        last: u16,
    },
    /// The port to which the destination pod gives this name.
    Name {
        /// Its protocol. `None` for the one that the pod gives it.
        protocol: Option<Protocol>,
        /// Its name.
        name: String,
    },
}

impl Change {
    /// Returns the changes that replace all objects by those of `cluster`.
    pub fn to_reach(cluster: ClusterState) -> [Self; 7] {
        let (cluster_wide, namespaced) =
            cluster.policies.into_iter().partition(|(name, _)| name.namespace.is_empty());
        [
            Self::Pods(Update::All(cluster.pods)),
            Self::Namespaces(Update::All(cluster.namespaces)),
            Self::Nodes(Update::All(cluster.nodes)),
            Self::Resolvers(cluster.resolvers),
            Self::ContainerRanges(cluster.container_ranges),
            Self::NetworkPolicies(Update::All(namespaced)),
            Self::ClusterNetworkPolicies(Update::All(cluster_wide)),
        ]
    }
}

impl<K: Ord, V: PartialEq> Update<K, V> {
    /// Applies the change to the known objects. Returns whether anything has changed.
    pub fn apply_to(self, objects: &mut BTreeMap<K, V>) -> bool {
        match self {
            Self::All(new) => std::mem::replace(objects, new) != *objects,
            Self::One(name, None) => objects.remove(&name).is_some(),
            Self::One(name, Some(object)) => {
                let is_changed = objects.get(&name) != Some(&object);
                objects.insert(name, object);
                is_changed
            }
        }
    }
}

impl ObjectName {
    /// Returns the name of an object in a namespace.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }
}

impl From<String> for ObjectName {
    fn from(text: String) -> Self {
        let (namespace, name) = text.split_once('/').unwrap_or(("", &text));
        Self::new(namespace, name)
    }
}

impl From<ObjectName> for String {
    fn from(name: ObjectName) -> Self {
        name.to_string()
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        f.write_str(&self.name)
    }
}

impl Pod {
    /// Returns the pod's name.
    pub fn object_name(&self) -> ObjectName {
        ObjectName { namespace: self.namespace.clone(), name: self.name.clone() }
    }

    /// Returns whether selectors can match the pod: it runs or will run, in a network of its own.
    pub(crate) fn is_selectable(&self) -> bool {
        !self.host_network && !self.finished
    }

    /// Returns the pod's rank among those that report the same address. The highest one has the address.
    pub(crate) const fn rank(&self) -> (bool, u32) {
        (!self.terminating, self.created)
    }
}

impl fmt::Display for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.workload)
    }
}

impl Policy {
    /// Returns the policy's name.
    pub fn object_name(&self) -> ObjectName {
        ObjectName::new(&self.namespace, &self.name)
    }

    /// Returns the peers of all rules.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.ingress.iter().chain(&self.egress).flatten().flat_map(|rule| rule.peers.iter().flatten())
    }

    /// Returns whether a rule singles this node out, by a label or by one of its addresses.
    pub fn names_node(&self, node: &Node) -> bool {
        self.peers().any(|peer| match peer {
            Peer::Nodes(selector) => {
                node.is_selected_by(selector) && !Node::default().is_selected_by(selector)
            }
            Peer::Block(block) => block.single_addresses().any(|address| node.addresses.contains(&address)),
            Peer::Pods(_) | Peer::Domain(_) => false,
        })
    }

    /// Returns the domain names in the policy's rules.
    pub fn domains(&self) -> impl Iterator<Item = &DomainPattern> {
        self.egress.iter().flatten().flat_map(Rule::domains)
    }

    /// Returns the rules for a direction. `None` if the policy does not apply to it.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }

    /// Returns whether the policy may forbid connections in this direction for a pod of which nothing is known.
    pub(crate) fn may_restrict_unknown_pod(&self, direction: Direction) -> bool {
        // The policy may also apply to the other end. The pod would escape a Deny or Pass there, because no selector matches it.
        let rules_of_other_end = match direction {
            Direction::Ingress => &self.egress,
            Direction::Egress => &self.ingress,
        };
        self.rules(direction).is_some() || rules_of_other_end.iter().flatten().any(Rule::restricts_pods)
    }
}

impl Rule {
    /// Returns whether the rule denies or passes pods that it selects. A pod without known labels must not escape it.
    pub(crate) fn restricts_pods(&self) -> bool {
        self.action != Action::Accept && self.peers.iter().flatten().any(|peer| matches!(peer, Peer::Pods(_)))
    }

    /// Returns what an egress rule also means if it names exactly [`DNS_ADDRESS`]: its ports of DNS at the nodes' own addresses.
    /// Policies see a query after the node has translated the first address to its own.
    pub(crate) fn translated_dns_rule(&self, direction: Direction) -> Option<Self> {
        let server = IpNetwork::from(IpAddr::V4(DNS_ADDRESS));
        let is_server = |peer: &Peer| matches!(peer, Peer::Block(block) if block.cidr == server);
        if direction != Direction::Egress || !self.peers.iter().flatten().any(is_server) {
            return None;
        }
        let mut ports = Vec::new();
        for wanted in [Protocol::Tcp, Protocol::Udp] {
            let has_dns = |port: &PortMatch| match port {
                PortMatch::Numbers { protocol, first, last } => {
                    *protocol == wanted && (*first..=*last).contains(&DNS_PORT)
                }
                PortMatch::Name { .. } => false,
            };
            if self.ports.as_ref().is_none_or(|ports| ports.iter().any(has_dns)) {
                ports.push(PortMatch::Numbers { protocol: wanted, first: DNS_PORT, last: DNS_PORT });
            }
        }
        let peers = Some(vec![Peer::Nodes(Selector::default())]);
        Some(Self { name: self.name.clone(), action: self.action, peers, ports: Some(ports) })
    }

    /// Returns the domain names among the rule's peers.
    pub fn domains(&self) -> impl Iterator<Item = &DomainPattern> {
        self.peers.iter().flatten().filter_map(|peer| match peer {
            Peer::Domain(pattern) => Some(pattern),
            Peer::Pods(_) | Peer::Block(_) | Peer::Nodes(_) => None,
        })
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.tier {
            Tier::NetworkPolicy => write!(f, "NetworkPolicy {}/{}", self.namespace, self.name),
            Tier::Admin(_) | Tier::Baseline(_) => write!(f, "ClusterNetworkPolicy {}", self.name),
        }
    }
}

impl Node {
    /// Returns whether the selector matches the node's labels.
    pub fn is_selected_by(&self, selector: &Selector) -> bool {
        selector.matches(|key| self.labels.get(key))
    }

    /// Returns the name by which the operator knows the node.
    pub fn host_name(&self) -> &str {
        self.nickname.as_deref().unwrap_or(&self.name)
    }
}

impl IpBlock {
    /// Returns the addresses that the block or its exceptions name one by one.
    pub fn single_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let ranges = std::iter::once(&self.cidr).chain(&self.except);
        ranges.filter(|range| **range == IpNetwork::from(range.ip())).map(IpNetwork::ip)
    }

    /// Returns whether the address belongs to the block. An unknown address belongs only to the block of all addresses.
    pub fn contains(&self, address: Option<IpAddr>) -> bool {
        match address {
            Some(address) => {
                self.cidr.contains(address) && !self.except.iter().any(|part| part.contains(address))
            }
            None => self.cidr.prefix() == 0 && self.except.is_empty(),
        }
    }
}

impl ClusterState {
    /// Returns whether the selector matches the pod.
    pub fn selects(&self, selector: &PodSelector, pod: &Pod) -> bool {
        pod.is_selectable()
            && selector.pods.matches(|key| pod.labels.get(key))
            && self.selects_namespace(&selector.namespaces, &pod.namespace)
    }

    /// Returns whether the selector matches the labels of the namespace.
    pub(crate) fn selects_namespace(&self, selector: &Selector, name: &str) -> bool {
        let labels = self.namespaces.get(name);
        selector.matches(|key| if key == NAMESPACE_NAME { Some(name) } else { labels?.get(key) })
    }

    /// Returns the policies that apply to the pod in this direction, in the order in which they decide.
    pub fn policies_of(&self, pod: &Pod, direction: Direction) -> Vec<&Policy> {
        let applies =
            |policy: &&Policy| policy.rules(direction).is_some() && self.selects(&policy.subject, pod);
        // A NetworkPolicy applies only in its own namespace, and a ClusterNetworkPolicy has none.
        let cluster_wide = self.in_namespace("");
        let mut policies: Vec<_> =
            self.in_namespace(&pod.namespace).chain(cluster_wide).filter(applies).collect();
        policies.sort_by_key(|policy| policy.tier);
        policies
    }

    /// Returns whether there are policies that may apply to a pod of this namespace whose labels are not known.
    pub(crate) fn has_policies_for(&self, namespace: &str) -> bool {
        let mut cluster_wide = self.in_namespace("");
        self.in_namespace(namespace).next().is_some()
            || cluster_wide.any(|policy| self.selects_namespace(&policy.subject.namespaces, namespace))
    }

    /// Returns whether an end may be a container whose labels have not arrived: see [`Self::container_ranges`].
    pub(crate) fn is_unlabelled(&self, end: Endpoint<'_>) -> bool {
        let has_address = |range: &IpNetwork| end.address.is_some_and(|address| range.contains(address));
        end.pod.is_none() && end.node.is_none() && self.container_ranges.iter().flatten().any(has_address)
    }

    /// Returns the policies with this namespace, by name.
    fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &Policy> {
        let first = ObjectName::new(namespace, "");
        let rest = self.policies.range(first..);
        rest.map(|(_, policy)| policy).take_while(move |policy| policy.namespace == namespace)
    }

    /// Returns the pod or node with this address. For other addresses, the endpoint has neither.
    pub fn endpoint(&self, address: IpAddr) -> Endpoint<'_> {
        let pods = self.pods.values().filter(|pod| pod.is_selectable() && pod.addresses.contains(&address));
        let pod = pods.max_by_key(|pod| pod.rank()).map(Arc::as_ref);
        let node = self.nodes.values().find(|node| node.addresses.contains(&address));
        Endpoint { pod, node, address: Some(address), names: &[] }
    }
}

/// One end of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Endpoint<'a> {
    /// The pod that has the address.
    pub pod: Option<&'a Pod>,
    /// The node that has the address.
    pub node: Option<&'a Node>,
    /// The address. `None` for a pod that has none yet.
    pub address: Option<IpAddr>,
    /// For a destination, the domain names for which the source has got the address.
    pub names: &'a [DomainName],
}

impl<'a> From<&'a Pod> for Endpoint<'a> {
    fn from(pod: &'a Pod) -> Self {
        Self {
            pod: pod.is_selectable().then_some(pod),
            address: pod.addresses.first().copied(),
            ..Self::default()
        }
    }
}

/// The direction of a connection, as seen from the pod to which a policy applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Direction {
    /// To the pod.
    Ingress,
    /// From the pod.
    Egress,
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }
}
