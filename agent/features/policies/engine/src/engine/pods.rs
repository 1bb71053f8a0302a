//! Passes the pods of this node to the policy compiler, and exchanges *announcements* with the other nodes.
//!
//! The API server may take seconds to report a new pod's address. An announcement names the pod at that address
//! earlier, so that the policies of other nodes can allow its first connections.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_policy::{ObjectName, ipv4};
use weave_proto::local::cni::PodPort;
use weave_proto::peer::PodAddress;

use super::PolicyEngine;
use crate::saved::Changed;

impl PolicyEngine {
    /// Makes a new pod of this node known to the compiler and to the other nodes.
    pub(super) fn attach(&mut self, pod: &PodPort, uid: Option<String>) {
        let former_address = self.pods.get(&pod.host_interface).map(|former| former.address);
        self.pods.attach(pod);
        for address in former_address.into_iter().chain([pod.address]) {
            self.update_attached_at(address);
        }
        if let Some(address) = ipv4(pod.address) {
            self.compiler.set_sandbox_uid(address, uid);
            self.schedule_save(Changed::Pods);
        }
        self.announce(std::slice::from_ref(pod));
    }

    /// Passes the node's current pods to all parts of the engine that need them.
    pub(super) fn update_attached(&mut self) {
        let pods = self.pods.current();
        // An incomplete list would discard the addresses that the missing pods resolved before the restart.
        if self.startup.has_pods() {
            self.domains.set_pods(&pods);
        }

        let mut names = BTreeMap::new();
        let mut ports = BTreeMap::new();
        for pod in pods {
            let Some(address) = ipv4(pod.address) else { continue };
            if let Some(name) = self.object_name(&pod) {
                names.insert(address, name);
            }
            ports.insert(address, pod.host_interface);
        }

        self.compiler.set_attached(names);
        if let Some(range) = self.multicast_range {
            self.compiler.cover_multicast(range, ports);
        }
    }

    /// Like [`Self::update_attached`], but only for the pod that has this address, or that had it.
    pub(super) fn update_attached_at(&mut self, address: IpAddr) {
        let pod = self.pods.at(address);
        let Some(address) = ipv4(address) else { return };
        let port = pod.map(|pod| pod.host_interface.as_str());
        if self.startup.has_pods() {
            self.domains.set_pod(address, port);
        }
        let name = pod.and_then(|pod| self.object_name(pod));
        self.compiler.set_attached_at(address, name, port);
    }

    /// Returns the name by which policies know a pod or a container.
    fn object_name(&self, pod: &PodPort) -> Option<ObjectName> {
        match &self.container_names {
            Some(names) => Some(names.get(pod)),
            None => name_of(pod),
        }
    }

    /// Handles another node's announcement.
    pub(super) fn on_announced(&mut self, pod: &PodAddress) {
        self.compiler.announce(pod.address, ObjectName::new(&pod.namespace, &pod.name));
        self.schedule_save(Changed::Pods);
    }

    /// Announces these pods' addresses to the other nodes. Skips those that the API server already reports.
    pub(super) fn announce(&self, pods: &[PodPort]) {
        // Only policies use announcements. The engine announces all pods when the first policy arrives.
        if !self.has_any_policy() {
            return;
        }
        let addresses: Vec<_> = pods.iter().filter_map(|pod| self.announcement(pod)).collect();
        if addresses.is_empty() {
            return;
        }
        if let Err(error) = self.inputs.new_pods.try_send(addresses) {
            // The peers still learn the addresses from the API server.
            tracing::debug!(%error, "cannot announce new pods");
        }
    }

    /// Returns `None` if the pod needs no announcement, or must not have one.
    fn announcement(&self, pod: &PodPort) -> Option<PodAddress> {
        let name = name_of(pod)?;
        let address = ipv4(pod.address)?;
        // Skip a pod if the API server's pod of this name has another UID. An announcement has no UID, so the other
        // nodes would confuse the two.
        if self.compiler.is_reported(address, &name) || self.compiler.has_other_uid(address) {
            return None;
        }
        Some(PodAddress { namespace: name.namespace.to_string(), name: name.name.to_string(), address })
    }
}

/// Returns namespace and name of a pod. `None` for a container that is no pod of Kubernetes.
fn name_of(pod: &PodPort) -> Option<ObjectName> {
    let (namespace, name) = pod.pod.as_ref()?.split_once('/')?;
    Some(ObjectName::new(namespace, name))
}
