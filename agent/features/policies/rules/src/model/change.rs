//! The changes of objects that the API server reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;

use super::{ClusterState, Node, ObjectName, Pod, Policy, PolicyKind, Separation, Withheld};
use crate::labels::Labels;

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
    /// All of [`ClusterState::separation`].
    Separation(Option<Separation>),
    /// All of [`ClusterState::withheld`].
    Withheld(Withheld),
}

/// A change of the objects of one kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Update<K, V> {
    /// These are all objects. Others no longer exist.
    All(BTreeMap<K, V>),
    /// An object is new or has changed. `None` if it no longer exists.
    One(K, Option<V>),
}

impl Change {
    /// Returns the changes that replace all objects by those of `cluster`. They leave out
    /// [`ClusterState::sandbox_uids`], which come from this node's container runtime.
    pub fn replacing_all(cluster: ClusterState) -> [Self; 9] {
        let (cluster_wide, namespaced) = cluster
            .policies
            .into_iter()
            .partition(|(name, _)| PolicyKind::of(name) == PolicyKind::ClusterWide);
        [
            Self::Separation(cluster.separation),
            Self::Withheld(cluster.withheld),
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
            Self::All(new) => {
                let is_changed = *objects != new;
                *objects = new;
                is_changed
            }
            Self::One(name, None) => objects.remove(&name).is_some(),
            Self::One(name, Some(object)) => {
                let is_changed = objects.get(&name) != Some(&object);
                objects.insert(name, object);
                is_changed
            }
        }
    }
}
