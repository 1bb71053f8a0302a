//! Converts Kubernetes' Pods and Nodes to the types of [`crate::model`].
//!
//! The conversion cannot fail. A missing field gets the default of Kubernetes. The API server validates
//! addresses and ports, so an invalid one can only come from a manifest, and is left out.

use std::net::IpAddr;

use crate::model::{NamedPort, Node, Pod, PodUid, WorkloadRef};
use crate::ports::Protocol;
use crate::v1::{self, ObjectMeta};

/// Annotation of a static pod's object, with the UID of the pod that the kubelet runs. The object's own UID
/// differs.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Annotation with a Node's address in the pod network, which is missing in its status.
pub const OVERLAY_ANNOTATION: &str = "weave-net/address";

impl From<&v1::Pod> for Pod {
    fn from(pod: &v1::Pod) -> Self {
        let metadata = &pod.metadata;
        let name = metadata.name.as_deref().unwrap_or_default();
        let uid = annotation(metadata, MIRROR_ANNOTATION).or(metadata.uid.as_deref());
        let mut converted = Self {
            namespace: metadata.namespace.as_deref().unwrap_or("default").into(),
            name: name.into(),
            workload: workload(metadata, name),
            labels: metadata.labels.iter().flatten().collect(),
            uid: uid.map(PodUid::from).unwrap_or_default(),
            // A pod without a time counts as the oldest.
            created: metadata.creation_timestamp.as_ref().and_then(seconds).unwrap_or(0),
            terminating: metadata.deletion_timestamp.is_some(),
            ..Self::default()
        };

        if let Some(spec) = &pod.spec {
            converted.ports = named_ports(spec).into();
            converted.node = spec.node_name.as_deref().unwrap_or_default().into();
            converted.host_network = spec.host_network == Some(true);
        }
        if let Some(status) = &pod.status {
            converted.addresses = pod_addresses(status).into();
            converted.finished = status.is_finished();
            if let Some(time) = sandbox_time(status) {
                // The node's clock may be behind that of the API server.
                converted.created = converted.created.max(time);
                converted.has_sandbox_time = true;
            }
        }
        converted
    }
}

/// Returns the controller of a pod, or else the pod itself.
fn workload(metadata: &ObjectMeta, pod_name: &str) -> WorkloadRef {
    let mut owners = metadata.owner_references.iter().flatten();
    match owners.find(|owner| owner.controller == Some(true)) {
        // A manifest may omit the kind, which `k8s_openapi` reads as an empty text.
        Some(owner) if owner.kind.is_empty() => WorkloadRef::new(&owner.name, "Pod"),
        Some(owner) => WorkloadRef::new(&owner.name, &owner.kind),
        None => WorkloadRef::new(pod_name, "Pod"),
    }
}

/// Returns the valid addresses of `podIPs`, and that of `podIP` if the list lacks it. A pod without a sandbox has
/// none: its status keeps the last ones, but these are free for other pods.
fn pod_addresses(status: &v1::PodStatus) -> Vec<IpAddr> {
    if status.sandbox_condition().is_some_and(|condition| condition.status.as_deref() == Some("False")) {
        return Vec::new();
    }
    let listed = status.pod_ips.iter().flatten();
    let mut addresses: Vec<IpAddr> = listed.filter_map(|address| address.ip.parse().ok()).collect();
    if let Some(text) = &status.pod_ip
        && let Ok(primary) = text.parse()
        && !addresses.contains(&primary)
    {
        addresses.push(primary);
    }
    addresses
}

/// Returns when the pod's present sandbox was created. `None` if it has none, or if the kubelet does not say.
fn sandbox_time(status: &v1::PodStatus) -> Option<u32> {
    let condition =
        status.sandbox_condition().filter(|condition| condition.status.as_deref() == Some("True"))?;
    seconds(condition.last_transition_time.as_ref()?)
}

/// Returns the seconds since 1970. `None` if they do not fit.
fn seconds(time: &v1::Time) -> Option<u32> {
    time.0.as_second().try_into().ok()
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns the named ports of all containers that run as long as the pod.
fn named_ports(spec: &v1::PodSpec) -> Vec<NamedPort> {
    let sidecars = spec.init_containers.iter().flatten().filter(|container| is_sidecar(container));
    let mut ports = Vec::new();
    for container in spec.containers.iter().chain(sidecars) {
        ports.extend(container.ports.iter().flatten().filter_map(named_port));
    }
    ports
}

/// Returns whether an init container keeps running next to the other containers.
fn is_sidecar(container: &v1::Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

/// Converts a port. `None` if it has no name, or is invalid.
fn named_port(port: &v1::ContainerPort) -> Option<NamedPort> {
    let name = port.name.clone()?;
    let protocol = match &port.protocol {
        Some(protocol) => Protocol::from_name(protocol)?,
        None => Protocol::Tcp,
    };
    let number = u16::try_from(port.container_port).ok()?;
    Some(NamedPort { name, protocol, number })
}

impl From<&v1::Node> for Node {
    fn from(node: &v1::Node) -> Self {
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            nickname: None,
            labels: node.metadata.labels.iter().flatten().collect(),
            addresses: node_addresses(node),
        }
    }
}

/// Returns the IP addresses in a Node's status, and then its address in the pod network.
fn node_addresses(node: &v1::Node) -> Vec<IpAddr> {
    let mut texts = Vec::new();
    if let Some(status) = &node.status {
        texts.extend(status.addresses.iter().flatten().map(|entry| entry.address.as_str()));
    }
    texts.extend(annotation(&node.metadata, OVERLAY_ANNOTATION));

    // The status also lists host names, which are no addresses.
    texts.into_iter().filter_map(|text| text.parse().ok()).collect()
}
