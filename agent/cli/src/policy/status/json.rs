//! The documents of `weave status policy --json`. The order of their fields is that of the released output.

use std::net::IpAddr;

use serde::Serialize;
use weave_policy::{ClusterState, Direction, DomainName, Labels, ObjectName, Pod, ReportedResolution};
use weave_proto::local::status::{DeniedPackets, PolicyStatus, Status};
use weave_status::answers::policies::Connectivity;

use super::{PodPolicies, local_pods, pod_policies, policy_names};

/// The JSON document for all pods of this node.
#[derive(Serialize)]
pub(super) struct NodeDocument {
    /// Present, and true, if there are no policies.
    #[serde(skip_serializing_if = "Option::is_none")]
    allowed: Option<bool>,
    denied: Vec<DeniedEntry>,
    pods: Vec<PodPolicies>,
}

#[derive(Serialize)]
struct DeniedEntry {
    direction: String,
    packets: u64,
    policy: String,
    port: u16,
    protocol: String,
}

impl From<DeniedPackets> for DeniedEntry {
    fn from(DeniedPackets { direction, packets, policy, port, protocol }: DeniedPackets) -> Self {
        Self { direction, packets, policy, port, protocol }
    }
}

/// The JSON document for one pod.
#[derive(Serialize)]
pub(super) struct PodDocument<'a> {
    /// Present, and true, if there are no policies.
    #[serde(skip_serializing_if = "Option::is_none")]
    allowed: Option<bool>,
    egress: Vec<String>,
    from: Vec<AllowedSource>,
    ingress: Vec<String>,
    labels: &'a Labels,
    pod: ObjectName,
    #[serde(skip_serializing_if = "Option::is_none")]
    resolved: Option<Vec<ResolvedName<'a>>>,
    to: Vec<AllowedDestination>,
}

#[derive(Serialize)]
struct AllowedSource {
    conn: String,
    src: String,
}

#[derive(Serialize)]
struct AllowedDestination {
    conn: String,
    dst: String,
}

#[derive(Serialize)]
struct ResolvedName<'a> {
    address: IpAddr,
    expires: u64,
    name: &'a DomainName,
}

impl<'a> From<&'a ReportedResolution> for ResolvedName<'a> {
    fn from(resolution: &'a ReportedResolution) -> Self {
        Self { address: resolution.address, expires: resolution.expires, name: &resolution.name }
    }
}

fn allowed_field(cluster: &ClusterState) -> Option<bool> {
    if cluster.allows_everything() { Some(true) } else { None }
}

pub(super) fn node_document(cluster: &ClusterState, status: &Status) -> NodeDocument {
    let PolicyStatus { denied, .. } = status.node.policies.clone().unwrap_or_default();
    NodeDocument {
        allowed: allowed_field(cluster),
        denied: denied.into_iter().map(DeniedEntry::from).collect(),
        pods: local_pods(cluster, status).map(|pod| pod_policies(cluster, pod)).collect(),
    }
}

pub(super) fn pod_document<'a>(
    cluster: &ClusterState,
    pod: &'a Pod,
    connectivity: Connectivity,
    resolutions: Option<&'a [ReportedResolution]>,
) -> PodDocument<'a> {
    let Connectivity { sources, destinations } = connectivity;
    PodDocument {
        allowed: allowed_field(cluster),
        egress: policy_names(cluster, pod, Direction::Egress),
        from: sources.into_iter().map(|end| AllowedSource { conn: end.ports, src: end.name }).collect(),
        ingress: policy_names(cluster, pod, Direction::Ingress),
        labels: &pod.labels,
        pod: pod.object_name(),
        resolved: resolutions.map(|all| all.iter().map(ResolvedName::from).collect()),
        to: destinations
            .into_iter()
            .map(|end| AllowedDestination { conn: end.ports, dst: end.name })
            .collect(),
    }
}
