//! The objects on which decisions depend: pods, namespaces and nodes.
//!
//! `policy` has the policies and their rules, and `change` has the updates that the API server reports.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use arcstr::ArcStr;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::domain::DomainName;
use crate::labels::Labels;
use crate::ports::Protocol;
use crate::selector::Selector;

mod change;
mod policy;
mod pool;
mod separation;
mod snapshot;
mod uid;
mod workload;

pub use change::{Change, Update};
pub use policy::{Action, Direction, IpBlock, Peer, PodSelector, Policy, PortMatch, Rule, Tier};
pub use pool::PodPool;
pub use separation::Separation;
pub use snapshot::Snapshot;
pub use uid::PodUid;
pub use workload::WorkloadRef;

/// Pods by name. A copy of the map shares the pods.
pub type Pods = BTreeMap<ObjectName, Arc<Pod>>;

/// The label with the name of a namespace. Every namespace has it.
pub(crate) const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// The namespace and name of an object. The namespace is empty for objects that have none.
///
/// Written as `namespace/name`, also as JSON. Several maps have the name of each pod, and an [`ArcStr`] is
/// half as large as an `Arc<str>`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", from = "String")]
pub struct ObjectName {
    /// The namespace.
    pub namespace: ArcStr,
    /// The name.
    pub name: ArcStr,
}

/// The two kinds of policies. The API server lists each separately.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PolicyKind {
    /// A NetworkPolicy.
    Namespaced,
    /// A ClusterNetworkPolicy.
    ClusterWide,
}

impl PolicyKind {
    pub(crate) fn of(policy: &ObjectName) -> Self {
        if policy.namespace.is_empty() { Self::ClusterWide } else { Self::Namespaced }
    }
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
    /// The UIDs of this node's pods by address, as the container runtime passed them. They tell pods of the
    /// same name apart.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sandbox_uids: BTreeMap<Ipv4Addr, String>,
    /// The DNS servers whose answers count for policies with domain names, by the addresses that pods ask.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub resolvers: BTreeSet<IpAddr>,
    /// The ranges of the other nodes that report the labels of all their containers. `None` in Kubernetes.
    ///
    /// An address in them that no known pod or node has is *unlabelled*: it may be a new container with any
    /// labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_ranges: Option<BTreeSet<IpNetwork>>,
    /// `None` in Kubernetes, and while all containers are in the network `weave`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub separation: Option<Separation>,
    /// Empty in Kubernetes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub withheld: Withheld,
}

/// The reused addresses of this node, each with the ranges of the nodes that may still take it for its former container.
/// No connection passes between the two, whatever the policies say.
pub type Withheld = BTreeMap<IpAddr, BTreeSet<IpBlock>>;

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
    /// When its sandbox was created, or else the object, in seconds since 1970.
    #[serde(default)]
    pub created: u32,
    /// `created` is the time of the sandbox, and so that at which the pod got its addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_sandbox_time: bool,
    /// The object is being deleted. On a lost node, it keeps its address in the API for a long time.
    #[serde(default)]
    pub terminating: bool,
}

// With the 16 bytes of its `Arc`'s counters and the allocator's overhead, a pod fills a block of 128 bytes.
// The next size has 16 bytes more, which is 2.4 MB for the 150,000 pods that Kubernetes supports.
const _: () = assert!(size_of::<Pod>() <= 104);

/// Orders the pods that report the same address: the newer sandbox wins. Without that time, a pod that is being
/// deleted loses first, because an older object can have a newer sandbox.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AddressRank {
    is_plausible: bool,
    created: u32,
}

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

impl NamedPort {
    /// Returns whether a rule means this port by `name`. Without a `protocol`, the rule means any.
    pub(crate) fn is_named(&self, name: &str, protocol: Option<Protocol>) -> bool {
        self.name == name && protocol.is_none_or(|protocol| protocol == self.protocol)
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

    /// Returns the pod's workload with its namespace, as output for people has it.
    pub fn workload_name(&self) -> String {
        format!("{}/{}", self.namespace, self.workload.display_name())
    }

    /// Returns whether selectors can match the pod: it runs or will run, in a network of its own.
    pub(crate) fn is_selectable(&self) -> bool {
        !self.host_network && !self.finished
    }

    /// Returns the pod's rank among those that report the same address. The highest one has the address.
    pub(crate) const fn rank(&self) -> AddressRank {
        AddressRank { is_plausible: self.has_sandbox_time || !self.terminating, created: self.created }
    }
}

/// Writes the pod's workload as `namespace/name[Kind]`. [`Pod::object_name`] identifies the pod itself.
impl fmt::Display for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.workload)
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

impl ClusterState {
    /// Returns whether there are neither policies nor networks to separate.
    pub fn allows_everything(&self) -> bool {
        self.policies.is_empty() && self.separation.is_none() && self.withheld.is_empty()
    }

    /// Returns whether the selector matches the pod.
    pub fn selects(&self, selector: &PodSelector, pod: &Pod) -> bool {
        pod.is_selectable() && self.matches_labels(selector, pod)
    }

    /// Returns whether the selector matches the labels of the pod and of its namespace. Unlike [`Self::selects`],
    /// it also accepts a pod that has finished or uses its node's network.
    pub fn matches_labels(&self, selector: &PodSelector, pod: &Pod) -> bool {
        selector.pods.matches(|key| pod.labels.get(key))
            && self.selects_namespace(&selector.namespaces, &pod.namespace)
    }

    /// Returns whether the selector matches the labels of the namespace.
    pub(crate) fn selects_namespace(&self, selector: &Selector, name: &str) -> bool {
        let labels = self.namespaces.get(name);
        // The label with the name is known even if the Namespace object has not arrived.
        selector.matches(|key| if key == NAMESPACE_NAME { Some(name) } else { labels?.get(key) })
    }

    /// Returns the policies that apply to the pod in this direction, in the order in which they decide.
    pub fn policies_of(&self, pod: &Pod, direction: Direction) -> Vec<&Policy> {
        let applies =
            |policy: &&Policy| policy.rules(direction).is_some() && self.selects(&policy.subject, pod);
        // A NetworkPolicy applies only in its own namespace.
        let candidates = self.in_namespace(&pod.namespace).chain(self.cluster_wide_policies());
        let mut policies: Vec<_> = candidates.filter(applies).collect();
        policies.sort_by_key(|policy| policy.tier);
        policies
    }

    /// Returns whether there are policies that may apply to a pod of this namespace whose labels are not
    /// known.
    pub(crate) fn has_policies_for(&self, namespace: &str) -> bool {
        let mut cluster_wide = self.cluster_wide_policies();
        self.in_namespace(namespace).next().is_some()
            || cluster_wide.any(|policy| self.selects_namespace(&policy.subject.namespaces, namespace))
    }

    /// Returns whether a policy may forbid connections in this direction for a pod whose labels are not known.
    pub(crate) fn may_restrict_unknown_pod(&self, pod: &ObjectName, direction: Direction) -> bool {
        // Not even the namespace is known, as for a new container of Docker.
        if pod.namespace.is_empty() {
            return self.policies.values().any(|policy| policy.may_restrict_unknown_pod(direction));
        }
        // With a known namespace, any policy that can apply there counts for both directions.
        self.has_policies_for(&pod.namespace)
    }

    /// Returns whether an end may be a container whose labels have not arrived: see
    /// [`Self::container_ranges`].
    pub(crate) fn is_unlabelled(&self, end: Endpoint<'_>) -> bool {
        let has_address = |range: &IpNetwork| end.address.is_some_and(|address| range.contains(address));
        end.pod.is_none() && end.node.is_none() && self.container_ranges.iter().flatten().any(has_address)
    }

    /// Returns the ClusterNetworkPolicies by name. They have no namespace.
    fn cluster_wide_policies(&self) -> impl Iterator<Item = &Policy> {
        self.in_namespace("")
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
            pod: if pod.is_selectable() { Some(pod) } else { None },
            address: pod.addresses.first().copied(),
            ..Self::default()
        }
    }
}
