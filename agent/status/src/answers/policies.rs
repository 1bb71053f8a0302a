//! Builds the answer to a request for network policies on the control socket.
//!
//! The command line evaluates the policies itself. A cluster can have many pods, so the answer has only those
//! that the request selects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize, Serializer};
use weave_flow_log::Workload;
use weave_policy::{
    ClusterState, ObjectName, Pod, PodConnectivity, Protocol, ReportedResolution, connectivity_of,
};
use weave_policy_advice::ProbePorts;
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::{AllocationStatus, Status};

use crate::containers::pod_filter;

/// The connections that policies allow for one pod.
///
/// It is sent as an array, so the order of the fields is part of the format.
#[derive(Debug, Deserialize)]
pub struct Connectivity {
    /// The ends that may connect to the pod.
    pub sources: Vec<AllowedEnd>,
    /// The ends to which the pod may connect.
    pub destinations: Vec<AllowedEnd>,
}

// The derived `Deserialize` reads a struct from an array, too.
impl Serialize for Connectivity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.sources, &self.destinations).serialize(serializer)
    }
}

/// The other end of allowed connections. It is sent as an array, like [`Connectivity`].
#[derive(Debug, Deserialize)]
pub struct AllowedEnd {
    /// A workload, a range of addresses or a domain name.
    pub name: String,
    /// The destination ports, such as `TCP 80,UDP 53`.
    pub ports: String,
}

impl Serialize for AllowedEnd {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.name, &self.ports).serialize(serializer)
    }
}

/// A port of a container that Docker offers at a port of its node. No policy sees the connections to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    pub on_node: u16,
    pub in_container: u16,
    pub protocol: Protocol,
}

/// An item of the answer to `Query::Find`.
#[derive(Debug, Serialize, Deserialize)]
pub struct FoundContainer {
    #[serde(flatten)]
    pub allocation: AllocationStatus,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published_ports: Vec<PublishedPort>,
}

/// The addresses that pods have got for domain names. It has only the pods of one node whose policies have
/// such names.
pub type Resolved = BTreeMap<ObjectName, Vec<ReportedResolution>>;

#[derive(Debug, Serialize, Deserialize)]
pub struct PolicyObjects {
    #[serde(flatten)]
    pub cluster: ClusterState,
    /// `None` unless it was requested and the pod exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connectivity: Option<Connectivity>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub resolved: Resolved,
    /// The ports of the pods' probes. Only an answer with workloads has them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub probes: ProbePorts,
}

impl PolicyObjects {
    /// Removes the pods that are not selected. A selection of workloads keeps all nodes. Any other keeps only
    /// the nodes with a selected address, or that of a selected pod. All other objects stay.
    ///
    /// [`Self::probes`] is left empty for the caller to fill.
    pub fn select(
        mut cluster: ClusterState,
        mut resolved: Resolved,
        selection: &PodSelection,
        status: &Status,
    ) -> Self {
        // This needs all pods, so it comes before their removal.
        let connectivity = match selection {
            PodSelection::Connectivity(name) => {
                cluster.pods.get(&ObjectName::from(name.clone())).map(|pod| connectivity(&cluster, pod))
            }
            PodSelection::Workloads(_) | PodSelection::Local | PodSelection::Named(_) => None,
        };

        match selection {
            PodSelection::Workloads(namespaces) => return Self::select_workloads(cluster, namespaces),
            PodSelection::Local => {
                retain_by_full_name(&mut cluster, &local_names(status));
                // The overview of all local pods shows no resolutions.
                resolved.clear();
            }
            PodSelection::Named(names) => {
                let filters: Vec<_> = names.iter().map(|name| pod_filter(name)).collect();
                retain_selected(&mut cluster, names, |pod| filters.iter().any(|selects| selects(pod)));
            }
            PodSelection::Connectivity(name) => {
                retain_by_full_name(&mut cluster, std::slice::from_ref(name));
            }
        }

        resolved.retain(|pod, _| cluster.pods.contains_key(pod));
        Self { cluster, connectivity, resolved, probes: ProbePorts::new() }
    }

    /// Keeps one unfinished pod per workload and set of labels. An empty list selects all namespaces.
    fn select_workloads(mut cluster: ClusterState, namespaces: &[String]) -> Self {
        cluster.pods.retain(|_, pod| {
            let is_selected = namespaces.is_empty() || namespaces.iter().any(|name| *name == *pod.namespace);
            is_selected && !pod.finished
        });
        let mut seen = BTreeSet::new();
        cluster.pods.retain(|_, pod| seen.insert(Workload::from(&**pod)));
        Self { cluster, connectivity: None, resolved: Resolved::new(), probes: ProbePorts::new() }
    }
}

/// Like [`retain_selected`], for names that are each an address or exactly `NAMESPACE/POD`.
fn retain_by_full_name(cluster: &mut ClusterState, names: &[String]) {
    let full_names: BTreeSet<_> = names.iter().filter_map(|name| name.split_once('/')).collect();
    retain_selected(cluster, names, |pod| full_names.contains(&(&*pod.namespace, &*pod.name)));
}

/// Keeps the pods that `is_named` accepts, or whose address is among `names`. Keeps the nodes that have such an
/// address, or that of a kept pod.
fn retain_selected(cluster: &mut ClusterState, names: &[String], is_named: impl Fn(&Pod) -> bool) {
    let mut addresses: BTreeSet<IpAddr> = names.iter().filter_map(|name| name.parse().ok()).collect();
    cluster
        .pods
        .retain(|_, pod| is_named(pod) || pod.addresses.iter().any(|address| addresses.contains(address)));

    addresses.extend(cluster.pods.values().flat_map(|pod| &pod.addresses));
    cluster.nodes.retain(|_, node| node.addresses.iter().any(|address| addresses.contains(address)));
}

/// Returns the pod's name and the address of each allocation. Without Kubernetes, only the address identifies
/// a pod.
fn local_names(status: &Status) -> Vec<String> {
    let mut names = Vec::new();
    for allocation in status.ipam.iter().flat_map(|ipam| &ipam.allocations) {
        if let Some(pod) = &allocation.pod {
            names.push(pod.clone());
        }
        names.push(allocation.address.to_string());
    }
    names
}

/// Returns who may connect to a pod, and to whom it may connect. `cluster` must have all pods.
pub fn connectivity(cluster: &ClusterState, pod: &Pod) -> Connectivity {
    let PodConnectivity { incoming, outgoing } = connectivity_of(cluster, pod);
    let sources =
        incoming.into_iter().map(|pair| AllowedEnd { name: pair.source, ports: pair.ports.to_string() });
    let destinations =
        outgoing.into_iter().map(|pair| AllowedEnd { name: pair.destination, ports: pair.ports.to_string() });
    Connectivity { sources: sources.collect(), destinations: destinations.collect() }
}
