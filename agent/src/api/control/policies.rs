//! Reduces the cluster's objects to those that a question about network policies needs.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_policy::{ClusterState, ObjectName, Pod, connectivity_of};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::Status;

/// The other ends of a pod's allowed connections, each with the ports: first the sources, then the destinations.
pub(crate) type Connectivity = [Vec<(String, String)>; 2];

/// The answer to a request for policies.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PolicyObjects {
    #[serde(flatten)]
    pub(crate) cluster: ClusterState,
    /// `None` unless it was requested and the pod exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) connectivity: Option<Connectivity>,
}

impl PolicyObjects {
    /// Keeps the selected pods, the nodes at their addresses and at named ones, and all other objects.
    pub(super) fn select(mut cluster: ClusterState, selection: &PodSelection, status: &Status) -> Self {
        let (names, connectivity) = match selection {
            PodSelection::Local => {
                let allocations = status.ipam.iter().flat_map(|ipam| &ipam.allocations);
                (allocations.filter_map(|allocation| allocation.pod.clone()).collect(), None)
            }
            PodSelection::Named(names) => (names.clone(), None),
            PodSelection::Connectivity(name) => {
                let pod = cluster.pods.get(&ObjectName::from(name.clone()));
                (vec![name.clone()], pod.map(|pod| connectivity(&cluster, pod)))
            }
        };
        let mut addresses: BTreeSet<IpAddr> = names.iter().filter_map(|name| name.parse().ok()).collect();
        let names: BTreeSet<_> = names.iter().filter_map(|name| name.split_once('/')).collect();
        cluster.pods.retain(|_, pod| {
            let kindless = pod.workload.split('[').next().unwrap_or_default();
            [&*pod.name, &*pod.workload, kindless]
                .iter()
                .any(|&name| names.contains(&(&*pod.namespace, name)))
                || pod.addresses.iter().any(|address| addresses.contains(address))
        });
        addresses.extend(cluster.pods.values().flat_map(|pod| &pod.addresses));
        cluster.nodes.retain(|_, node| node.addresses.iter().any(|address| addresses.contains(address)));
        Self { cluster, connectivity }
    }
}

/// Returns who may connect to a pod, and to whom it may connect. `cluster` must have all pods.
pub(crate) fn connectivity(cluster: &ClusterState, pod: &Pod) -> Connectivity {
    let [sources, destinations] = connectivity_of(cluster, pod);
    [
        sources.into_iter().map(|it| (it.source, it.ports.to_string())).collect(),
        destinations.into_iter().map(|it| (it.destination, it.ports.to_string())).collect(),
    ]
}
