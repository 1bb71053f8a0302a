//! `weave status policy`: shows which policies apply to the pods of this node, or what they allow for one
//! pod.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use weave_policy::{ClusterState, Direction, DomainName, Labels, ObjectName, Pod, Resolution};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::{DeniedPackets, PolicyStatus, Status};
use weave_status::answers::policies::{Connectivity, PolicyObjects, connectivity};
use weave_status::containers::split_name;
use weave_status::render::{self, Table};

use super::domains::resolutions_text;
use super::lookup::{NO_POLICIES, pod_name};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::resolver::Resolver;
use crate::screen::{Screen, lay_out};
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
    let name = pod_name(&Resolver { agent, status: &status }, text)?;
    show_pod(agent, &name, output, terminal)
}

fn show_node(
    agent: &AgentClient,
    status: &Status,
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let mut cluster = agent.policies(PodSelection::Local)?.cluster;
    if cluster.policies.is_empty() {
        add_attached_pods(&mut cluster, status);
    }
    if output.json {
        return terminal.print_json(&node_document(&cluster, status));
    }

    let text = if cluster.policies.is_empty() {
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
    if cluster.policies.is_empty() {
        add_bare_pod(&mut cluster, &name.to_string());
    }
    let pod = cluster.pods.get(name).ok_or_else(|| CommandError::usage(format!("{name} has just ended")))?;
    let connectivity = from_agent.unwrap_or_else(|| connectivity(&cluster, pod));
    let resolutions = resolved.get(name);

    if output.json {
        let mut document = pod_document(&cluster, pod, connectivity);
        document.resolved = resolutions.map(|all| all.iter().map(ResolvedName::from).collect());
        return terminal.print_json(&document);
    }

    let mut text = if cluster.policies.is_empty() {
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

/// The JSON document for all pods of this node. In all documents, the order of the fields is that of the
/// released output.
#[derive(Serialize)]
struct NodeDocument {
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

#[derive(Serialize)]
struct PodPolicies {
    egress: Vec<String>,
    ingress: Vec<String>,
    pod: ObjectName,
}

/// The JSON document for one pod.
#[derive(Serialize)]
struct PodDocument<'a> {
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

impl<'a> From<&'a Resolution> for ResolvedName<'a> {
    fn from(resolution: &'a Resolution) -> Self {
        Self { address: resolution.address, expires: resolution.expires, name: &resolution.name }
    }
}

fn allowed_field(cluster: &ClusterState) -> Option<bool> {
    if cluster.policies.is_empty() { Some(true) } else { None }
}

fn node_document(cluster: &ClusterState, status: &Status) -> NodeDocument {
    let PolicyStatus { denied, .. } = status.node.policies.clone().unwrap_or_default();
    NodeDocument {
        allowed: allowed_field(cluster),
        denied: denied.into_iter().map(DeniedEntry::from).collect(),
        pods: local_pods(cluster, status).map(|pod| pod_policies(cluster, pod)).collect(),
    }
}

fn pod_document<'a>(
    cluster: &ClusterState,
    pod: &'a Pod,
    Connectivity { sources, destinations }: Connectivity,
) -> PodDocument<'a> {
    PodDocument {
        allowed: allowed_field(cluster),
        egress: policy_names(cluster, pod, Direction::Egress),
        from: sources.into_iter().map(|end| AllowedSource { conn: end.ports, src: end.name }).collect(),
        ingress: policy_names(cluster, pod, Direction::Ingress),
        labels: &pod.labels,
        pod: pod.object_name(),
        resolved: None,
        to: destinations
            .into_iter()
            .map(|end| AllowedDestination { conn: end.ports, dst: end.name })
            .collect(),
    }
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

fn node_text(cluster: &ClusterState, status: &Status, screen: Option<Screen>) -> String {
    let pods: Vec<_> = local_pods(cluster, status).map(|pod| pod_policies(cluster, pod)).collect();
    // The figures in the status can be older than the table.
    let count = cluster.policies.len();
    let selected = pods.iter().filter(|pod| !pod.ingress.is_empty() || !pod.egress.is_empty()).count();
    let mut out = format!(
        "{count} network policies. They apply to {selected} of the {} pods of this node.\n",
        status.node.pods
    );

    let mut table = Table::default();
    table.row(["POD", "CONNECTIONS TO IT", "CONNECTIONS FROM IT"].map(str::to_owned));
    for PodPolicies { pod, ingress, egress } in pods {
        table.row([pod.to_string(), policies_cell(&ingress), policies_cell(&egress)]);
    }
    out += &format!("\n{}", lay_out(&table, screen));

    let PolicyStatus { denied, .. } = status.node.policies.clone().unwrap_or_default();
    if !denied.is_empty() {
        out += &format!("\n{}", lay_out(&denied_table(denied), screen));
    }
    out
}

fn policies_cell(names: &[String]) -> String {
    if names.is_empty() { "all allowed".to_owned() } else { names.join(", ") }
}

fn denied_table(denied: Vec<DeniedPackets>) -> Table {
    let mut table = Table::default();
    table.row(["DENIED PACKETS", "DIRECTION", "PORT", "BY"].map(str::to_owned));
    for DeniedPackets { direction, packets, policy, port, protocol } in denied {
        // Some protocols have no ports.
        let port = if port == 0 { protocol } else { format!("{protocol} {port}") };
        table.row([packets.to_string(), direction, port, policy]);
    }
    table
}

fn pod_text(
    cluster: &ClusterState,
    pod: &Pod,
    Connectivity { sources, destinations }: Connectivity,
) -> String {
    let mut out = String::new();
    let ends = [
        (Direction::Ingress, "Connections to", sources),
        (Direction::Egress, "Connections from", destinations),
    ];
    for (direction, title, peers) in ends {
        let names = policy_names(cluster, pod, direction);
        let by = if names.is_empty() { "no policy applies".to_owned() } else { names.join(", ") };
        out += &format!("{title} {} ({by}):\n", pod.object_name());
        let mut table = Table::default();
        for peer in &peers {
            table.row([format!("  {}", peer.name), peer.ports.clone()]);
        }
        if peers.is_empty() {
            out += "  none\n";
        } else {
            out += &table.to_string();
        }
    }
    render::clean_lines(&out) + "\n"
}
