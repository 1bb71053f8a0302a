//! Converts Kubernetes' Pods and Nodes to the types of [`crate::model`].

use std::net::IpAddr;

use crate::model::{NamedPort, Node, Pod, WorkloadRef};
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
        let spec = pod.spec.as_ref();
        let status = pod.status.as_ref();

        let name = metadata.name.clone().unwrap_or_default();
        let workload = workload(metadata, &name);
        let phase = status.and_then(|status| status.phase.as_deref());
        let uid = annotation(metadata, MIRROR_ANNOTATION).or(metadata.uid.as_deref());
        Self {
            namespace: metadata.namespace.as_deref().unwrap_or("default").into(),
            name: name.into(),
            workload,
            labels: metadata.labels.iter().flatten().collect(),
            addresses: status.map(pod_addresses).unwrap_or_default().into(),
            ports: spec.map(named_ports).unwrap_or_default().into(),
            node: spec.and_then(|spec| spec.node_name.as_deref()).unwrap_or_default().into(),
            host_network: spec.is_some_and(|spec| spec.host_network == Some(true)),
            finished: matches!(phase, Some("Succeeded" | "Failed")),
            uid: uid.unwrap_or_default().into(),
            created: creation_time(metadata).unwrap_or(0),
            terminating: metadata.deletion_timestamp.is_some(),
        }
    }
}

/// Returns the controller of a pod, or else the pod itself.
fn workload(metadata: &ObjectMeta, pod_name: &str) -> WorkloadRef {
    let mut owners = metadata.owner_references.iter().flatten();
    match owners.find(|owner| owner.controller == Some(true)) {
        Some(owner) if owner.kind.is_empty() => WorkloadRef::new(&owner.name, "Pod"),
        Some(owner) => WorkloadRef::new(&owner.name, &owner.kind),
        None => WorkloadRef::new(pod_name, "Pod"),
    }
}

/// Returns the valid addresses of `podIPs`, and that of `podIP` if the list lacks it.
fn pod_addresses(status: &v1::PodStatus) -> Vec<IpAddr> {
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

/// Returns when an object was created, in seconds since 1970.
fn creation_time(metadata: &ObjectMeta) -> Option<u32> {
    let time = metadata.creation_timestamp.as_ref()?;
    time.0.as_second().try_into().ok()
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns the named ports of all containers that run as long as the pod.
fn named_ports(spec: &v1::PodSpec) -> Vec<NamedPort> {
    let sidecars = spec.init_containers.iter().flatten();
    let sidecars = sidecars.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    let named = ports.filter_map(|port| {
        let protocol = Protocol::from_name(port.protocol.as_deref().unwrap_or("TCP"))?;
        Some(NamedPort { name: port.name.clone()?, protocol, number: port.container_port.try_into().ok()? })
    });
    named.collect()
}

impl From<&v1::Node> for Node {
    fn from(node: &v1::Node) -> Self {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let addresses = addresses.map(|address| address.address.as_str());
        let overlay = annotation(&node.metadata, OVERLAY_ANNOTATION);
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            nickname: None,
            labels: node.metadata.labels.iter().flatten().collect(),
            addresses: addresses.chain(overlay).filter_map(|address| address.parse().ok()).collect(),
        }
    }
}
