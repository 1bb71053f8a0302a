//! A copy of the cluster's state that is cheap to hold while it is written to the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnetwork::IpNetwork;
use serde::{Serialize, Serializer};

use super::{ClusterState, Node, ObjectName, Pod, Policy, Separation, Withheld};
use crate::labels::Labels;

/// A [`ClusterState`] whose pods are a list, which takes a quarter of the memory of a map. It is serialised
/// like that state and read back as one, so both must have the same fields.
#[derive(Debug, Serialize)]
pub struct Snapshot {
    /// Sorted by name.
    #[serde(serialize_with = "by_name")]
    pub(crate) pods: Vec<Arc<Pod>>,
    namespaces: BTreeMap<String, Labels>,
    nodes: BTreeMap<String, Node>,
    policies: BTreeMap<ObjectName, Policy>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    sandbox_uids: BTreeMap<Ipv4Addr, String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    resolvers: BTreeSet<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    container_ranges: Option<BTreeSet<IpNetwork>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    separation: Option<Separation>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    withheld: Withheld,
}

impl Snapshot {
    /// Returns the pod with this name, if there is one.
    pub(crate) fn pod_mut(&mut self, name: &ObjectName) -> Option<&mut Arc<Pod>> {
        let position = self.pods.partition_point(|pod| pod.object_name() < *name);
        self.pods.get_mut(position).filter(|pod| pod.object_name() == *name)
    }
}

fn by_name<S: Serializer>(pods: &[Arc<Pod>], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pods.iter().map(|pod| (pod.object_name(), pod)))
}

impl From<&ClusterState> for Snapshot {
    fn from(cluster: &ClusterState) -> Self {
        let ClusterState {
            pods,
            namespaces,
            nodes,
            policies,
            sandbox_uids,
            resolvers,
            container_ranges,
            separation,
            withheld,
        } = cluster;
        Self {
            pods: pods.values().cloned().collect(),
            namespaces: namespaces.clone(),
            nodes: nodes.clone(),
            policies: policies.clone(),
            sandbox_uids: sandbox_uids.clone(),
            resolvers: resolvers.clone(),
            container_ranges: container_ranges.clone(),
            separation: separation.clone(),
            withheld: withheld.clone(),
        }
    }
}

impl From<Snapshot> for ClusterState {
    fn from(snapshot: Snapshot) -> Self {
        let Snapshot {
            pods,
            namespaces,
            nodes,
            policies,
            sandbox_uids,
            resolvers,
            container_ranges,
            separation,
            withheld,
        } = snapshot;
        let pods = pods.into_iter().map(|pod| (pod.object_name(), pod)).collect();
        Self {
            pods,
            namespaces,
            nodes,
            policies,
            sandbox_uids,
            resolvers,
            container_ranges,
            separation,
            withheld,
        }
    }
}
