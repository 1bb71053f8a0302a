//! Looks up the pod or node that has an address, as the compiled rules see it.

use std::net::{IpAddr, Ipv4Addr};

use super::Compiler;
use crate::model::{Endpoint, ObjectName};

impl Compiler {
    /// Returns the name of the pod that has this address. Its other properties may not be known yet.
    pub fn pod_name(&self, address: impl Into<IpAddr>) -> Option<&ObjectName> {
        self.addresses.owner(self.ruleset.listed_as(address.into())?, &self.cluster.pods)
    }

    /// Returns whether the API server reports this address for this pod.
    pub fn is_reported(&self, address: Ipv4Addr, pod: &ObjectName) -> bool {
        self.cluster.pods.get(pod).is_some_and(|pod| self.addresses.is_reported(pod, address))
    }

    /// Returns whether this node's sandbox with this address belongs to a predecessor or a successor of the
    /// known pod.
    pub fn has_other_uid(&self, address: Ipv4Addr) -> bool {
        let pod = self.pod_name(address).and_then(|name| self.cluster.pods.get(name));
        pod.is_some_and(|pod| self.addresses.has_other_uid(address, pod, &self.cluster))
    }

    /// Returns the pods of this node that are cut off because the API server does not report them.
    pub fn unknown_pods(&self) -> impl Iterator<Item = &ObjectName> {
        self.addresses.attached().filter_map(|address| self.unknown_pod_at(address))
    }

    fn unknown_pod_at(&self, address: Ipv4Addr) -> Option<&ObjectName> {
        let name = self.addresses.attached_pod(address)?;
        let is_unknown = !self.cluster.pods.contains_key(name) || self.has_other_uid(address);
        if is_unknown && self.cluster.has_policies_for(&name.namespace) { Some(name) } else { None }
    }

    /// Returns the pod or node that has this address.
    pub fn endpoint(&self, address: impl Into<IpAddr>) -> Endpoint<'_> {
        let address = address.into();
        let listed = self.ruleset.listed_as(address);
        let is_same = |other: &IpAddr| *other == address || Some(*other) == listed.map(IpAddr::V4);
        let node = self.cluster.nodes.values().find(|node| node.addresses.iter().any(is_same));
        Endpoint {
            pod: listed.and_then(|listed| self.pod_at(listed)),
            node,
            address: Some(address),
            names: &[],
        }
    }
}
