//! Pods, Namespaces, Nodes and Services of Kubernetes' API `core/v1`, with only the fields that weave reads.
//!
//! The deserialisers of the whole types in `k8s_openapi` take long to compile. As in those types, a field
//! that is null or missing has its default value. These types cannot be serialised, because an object that is
//! written back would lose fields.
//!
//! No code reads the private fields. They exist for the check of manifests, which reports an ignored field as
//! misplaced if it has a well-known name such as `name` or `phase`. Declaring a field marks its place as
//! correct, and lets the check look inside it.

#![expect(missing_docs, reason = "the API reference of Kubernetes describes these types and fields")]

use std::collections::BTreeMap;

pub use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
pub use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::{ClusterResourceScope, Metadata, NamespaceResourceScope, Resource};
use serde::{Deserialize, Deserializer};

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Pod {
    #[serde(default, deserialize_with = "or_default")]
    pub metadata: ObjectMeta,
    pub spec: Option<PodSpec>,
    pub status: Option<PodStatus>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodSpec {
    #[serde(default, deserialize_with = "or_default")]
    pub containers: Vec<Container>,
    pub init_containers: Option<Vec<Container>>,
    pub host_network: Option<bool>,
    pub node_name: Option<String>,
    restart_policy: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Container {
    name: Option<String>,
    pub ports: Option<Vec<ContainerPort>>,
    pub restart_policy: Option<String>,
    pub startup_probe: Option<Probe>,
    pub readiness_probe: Option<Probe>,
    pub liveness_probe: Option<Probe>,
    pub lifecycle: Option<Lifecycle>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerPort {
    pub name: Option<String>,
    pub protocol: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub container_port: i32,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lifecycle {
    pub post_start: Option<Probe>,
    pub pre_stop: Option<Probe>,
}

/// A probe, or a hook of the [`Lifecycle`]. A hook has neither `grpc` nor a period.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    pub http_get: Option<ProbeAction>,
    pub tcp_socket: Option<ProbeAction>,
    pub grpc: Option<ProbeAction>,
    pub period_seconds: Option<i32>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct ProbeAction {
    #[serde(default, deserialize_with = "or_default")]
    pub port: IntOrString,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct PodStatus {
    pub phase: Option<String>,
    #[serde(rename = "podIP")]
    pub pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pub pod_ips: Option<Vec<PodIp>>,
    #[serde(rename = "containerStatuses")]
    pub container_statuses: Option<Vec<ContainerStatus>>,
    pub conditions: Option<Vec<PodCondition>>,
}

impl PodStatus {
    /// Returns whether all containers have ended, and none will restart.
    pub fn is_finished(&self) -> bool {
        matches!(self.phase.as_deref(), Some("Succeeded" | "Failed"))
    }

    /// Returns whether, and since when, the pod has a working sandbox. `None` before Kubernetes 1.29.
    pub fn sandbox_condition(&self) -> Option<&PodCondition> {
        let mut conditions = self.conditions.iter().flatten();
        conditions.find(|condition| condition.kind.as_deref() == Some("PodReadyToStartContainers"))
    }
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodCondition {
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub status: Option<String>,
    pub last_transition_time: Option<Time>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct ContainerStatus {
    name: Option<String>,
    /// `None` before the container's first start.
    #[serde(rename = "containerID")]
    pub container_id: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub ready: bool,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct PodIp {
    #[serde(default, deserialize_with = "or_default")]
    pub ip: String,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Namespace {
    #[serde(default, deserialize_with = "or_default")]
    pub metadata: ObjectMeta,
    spec: Option<Unread>,
    status: Option<NamespaceStatus>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
struct NamespaceStatus {
    phase: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Node {
    #[serde(default, deserialize_with = "or_default")]
    pub metadata: ObjectMeta,
    pub spec: Option<NodeSpec>,
    pub status: Option<NodeStatus>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct NodeSpec {
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Option<Vec<String>>,
    taints: Option<Vec<Taint>>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
struct Taint {
    key: Option<String>,
    effect: Option<String>,
    value: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct NodeStatus {
    pub addresses: Option<Vec<NodeAddress>>,
    pub conditions: Option<Vec<NodeCondition>>,
    phase: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct NodeAddress {
    #[serde(rename = "type", default, deserialize_with = "or_default")]
    pub type_: String,
    #[serde(default, deserialize_with = "or_default")]
    pub address: String,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct NodeCondition {
    #[serde(rename = "type", default, deserialize_with = "or_default")]
    pub type_: String,
    #[serde(default, deserialize_with = "or_default")]
    pub status: String,
    pub reason: Option<String>,
    pub message: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Service {
    #[serde(default, deserialize_with = "or_default")]
    pub metadata: ObjectMeta,
    pub spec: Option<ServiceSpec>,
    status: Option<Unread>,
}

impl Service {
    /// Returns the Service with only its name, namespace and specification.
    pub fn trimmed(self) -> Self {
        let ObjectMeta { name, namespace, .. } = self.metadata;
        let metadata = ObjectMeta { name, namespace, ..ObjectMeta::default() };
        Self { metadata, spec: self.spec, status: None }
    }
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct ServiceSpec {
    #[serde(rename = "clusterIP")]
    pub cluster_ip: Option<String>,
    #[serde(rename = "clusterIPs")]
    pub cluster_ips: Option<Vec<String>>,
    pub ports: Option<Vec<ServicePort>>,
    pub selector: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServicePort {
    name: Option<String>,
    pub protocol: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    pub port: i32,
    pub target_port: Option<IntOrString>,
}

/// An object of which no field is read.
#[derive(Debug, Clone, PartialEq, Deserialize)]
struct Unread {}

/// Reads `null` as the default value. `#[serde(default)]` covers only a missing field.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(field: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(field)?.unwrap_or_default())
}

/// Lets a client request the objects of a kind.
macro_rules! resource {
    ($kind:ident, $plural:literal, $scope:ty) => {
        impl Resource for $kind {
            const API_VERSION: &'static str = "v1";
            const GROUP: &'static str = "";
            const KIND: &'static str = stringify!($kind);
            const VERSION: &'static str = "v1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = $scope;
        }

        impl Metadata for $kind {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

resource!(Pod, "pods", NamespaceResourceScope);
resource!(Namespace, "namespaces", ClusterResourceScope);
resource!(Node, "nodes", ClusterResourceScope);
resource!(Service, "services", NamespaceResourceScope);
