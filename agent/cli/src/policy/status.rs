//! `weave status policy`: shows which policies apply to the pods of this node, or what they allow for one
//! pod.

mod json;
mod text;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Serialize;
use weave_policy::{ClusterState, Direction, ObjectName, Pod};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::Status;
use weave_status::answers::policies::{PolicyObjects, connectivity};
use weave_status::containers::split_name;

use self::json::{node_document, pod_document};
use self::text::{node_text, pod_text};
use super::domains::resolutions_text;
use super::lookup::{NO_POLICIES, pod_name};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::resolver::Resolver;
use crate::terminal::{JsonArgs, Terminal};

/// Shows which policies apply to the pods of this node, or who may connect to one pod and to whom it may
/// connect.
pub(crate) fn status(
    agent: &AgentClient,
    pod: Option<&str>,
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let status = agent.status()?;
    let Some(text) = pod else { return show_node(agent, &status, output, terminal) };
    let name = pod_name(&Resolver::new(agent, &status), text)?;
    show_pod(agent, &name, output, terminal)
}

fn show_node(
    agent: &AgentClient,
    status: &Status,
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let mut cluster = agent.policies(PodSelection::Local)?.cluster;
    if cluster.allows_everything() {
        add_attached_pods(&mut cluster, status);
    }
    if output.json {
        return terminal.print_json(&node_document(&cluster, status));
    }

    let text = if cluster.allows_everything() {
        format!("{NO_POLICIES}\n")
    } else {
        node_text(&cluster, status, terminal.screen())
    };
    Ok(terminal.out.write_all(text.as_bytes())?)
}

fn show_pod(
    agent: &AgentClient,
    name: &ObjectName,
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let PolicyObjects { mut cluster, connectivity: from_agent, resolved, .. } =
        agent.policies(PodSelection::Connectivity(name.to_string()))?;
    if cluster.allows_everything() {
        add_bare_pod(&mut cluster, &name.to_string());
    }
    let pod = cluster.pods.get(name).ok_or_else(|| CommandError::usage(format!("{name} has just ended")))?;
    let connectivity = from_agent.unwrap_or_else(|| connectivity(&cluster, pod));
    let resolutions = resolved.get(name).map(Vec::as_slice);

    if output.json {
        return terminal.print_json(&pod_document(&cluster, pod, connectivity, resolutions));
    }

    let mut text = if cluster.allows_everything() {
        format!("{NO_POLICIES}\n")
    } else {
        pod_text(&cluster, pod, connectivity)
    };
    if let Some(resolutions) = resolutions {
        text += &resolutions_text(resolutions);
    }
    Ok(terminal.out.write_all(text.as_bytes())?)
}

/// Adds the pods of this node that the cluster lacks.
fn add_attached_pods(cluster: &mut ClusterState, status: &Status) {
    let allocations = status.ipam.iter().flat_map(|ipam| &ipam.allocations);
    let missing = allocations.filter(|allocation| cluster.endpoint(allocation.address).pod.is_none());
    let full_names: Vec<_> = missing.filter_map(|allocation| allocation.pod.as_ref()).collect();
    for full_name in full_names {
        add_bare_pod(cluster, full_name);
    }
}

/// Adds a pod of which only the name is known, unless the cluster has it. Without policies, the agent does
/// not watch the pods of the cluster.
fn add_bare_pod(cluster: &mut ClusterState, full_name: &str) {
    let (namespace, name) = split_name(full_name);
    let workload = weave_policy::WorkloadRef::new(name, "Pod");
    let pod = Pod { namespace: namespace.into(), name: name.into(), workload, ..Pod::default() };
    cluster.pods.entry(pod.object_name()).or_insert_with(|| pod.into());
}

/// The names of the policies that apply to a pod.
#[derive(Serialize)]
struct PodPolicies {
    egress: Vec<String>,
    ingress: Vec<String>,
    pod: ObjectName,
}

/// Returns the pods to which this node's agent has given an address. Without Kubernetes, only the address
/// identifies them.
fn local_pods<'a>(cluster: &'a ClusterState, status: &Status) -> impl Iterator<Item = &'a Pod> {
    let allocations = status.ipam.iter().flat_map(|ipam| &ipam.allocations);
    let names: BTreeSet<_> = allocations.clone().filter_map(|allocation| allocation.pod.clone()).collect();
    let addresses: BTreeSet<_> = allocations.map(|allocation| allocation.address).collect();
    cluster.pods.values().map(Arc::as_ref).filter(move |pod| {
        let has_address = !pod.finished && pod.addresses.iter().any(|address| addresses.contains(address));
        has_address || names.contains(&pod.object_name().to_string())
    })
}

/// Returns the names of the policies that apply to one direction of a pod's connections.
fn policy_names(cluster: &ClusterState, pod: &Pod, direction: Direction) -> Vec<String> {
    cluster.policies_of(pod, direction).iter().map(ToString::to_string).collect()
}

fn pod_policies(cluster: &ClusterState, pod: &Pod) -> PodPolicies {
    PodPolicies {
        egress: policy_names(cluster, pod, Direction::Egress),
        ingress: policy_names(cluster, pod, Direction::Ingress),
        pod: pod.object_name(),
    }
}
