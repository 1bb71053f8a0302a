//! `weave policy why` and `weave status policy`: explain the policies that the agent enforces.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::{Value, json};
use weave_policy::{ClusterState, Direction, ObjectName, Pod, Resolution};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::{PolicyStatus, Status};

use super::args::WhyArgs;
use super::domains::resolutions_text;
use super::ends::{Objects, split_name};
use super::question::{Question, answer};
use crate::api::control::policies::{Connectivity, PolicyObjects, connectivity};
use crate::cli::client::AgentClient;
use crate::cli::container::find_in_mesh;
use crate::cli::error::{CommandError, CommandResult};
use crate::cli::terminal::Terminal;
use crate::status::render::{self, Table};

const NO_POLICIES: &str = "There are no network policies, so all connections are allowed.";

/// Explains the decision about one connection.
pub(in crate::cli) fn why(agent: &AgentClient, args: &WhyArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let with_namespace = |name: &String| {
        let (namespace, short_name) = split_name(name);
        if name.parse::<IpAddr>().is_ok() { name.clone() } else { format!("{namespace}/{short_name}") }
    };
    let PolicyObjects { cluster, resolved, .. } =
        agent.policies(PodSelection::Named([&args.from, &args.to].map(with_namespace).into()))?;
    if cluster.policies.is_empty() {
        // The agent knows no pods then, so it cannot look up the names.
        let reason = "allowed, no policy decides";
        let answer = json!({
            "src": args.from, "dst": args.to, "conn": format!("{} {}", args.port.protocol, args.port.number),
            "allowed": true, "egress": reason, "ingress": reason,
        });
        let text = if args.output.json { answer.to_string() } else { NO_POLICIES.to_owned() };
        return Ok(writeln!(terminal.out, "{text}")?);
    }
    let objects = Objects { cluster: &cluster, services: None, resolved: &resolved };
    let question = Question { from: &args.from, to: &args.to, port: args.port };
    answer(&objects, &question, args.output.json, terminal)
}

/// Shows which policies apply to the pods of this node, or who may connect to one pod and to whom it may connect.
pub(in crate::cli) fn status(
    agent: &AgentClient,
    pod: Option<&str>,
    json: bool,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let name = pod.map(split_name).map(|(namespace, name)| ObjectName::new(namespace, name));
    let selection =
        name.as_ref().map_or(PodSelection::Local, |name| PodSelection::Connectivity(name.to_string()));
    let PolicyObjects { mut cluster, connectivity: from_agent, resolved } = agent.policies(selection)?;
    let status = agent.status()?;
    let has_policies = !cluster.policies.is_empty();
    if !has_policies {
        add_attached_pods(agent, &status, name.as_ref(), &mut cluster)?;
    }
    let resolutions = name.as_ref().and_then(|name| resolved.get(name));
    let mut selected = None;
    if let Some(name) = name {
        let Some(pod) = cluster.pods.get(&name) else {
            return Err(CommandError::usage(if has_policies {
                format!("the cluster has no pod {name}")
            } else {
                format!("no reachable node has a pod {name} in the pod network")
            }));
        };
        selected = Some((&**pod, from_agent.unwrap_or_else(|| connectivity(&cluster, pod))));
    }
    if json {
        let mut shown = document(&cluster, &status, selected);
        if !has_policies {
            shown["allowed"] = true.into();
        }
        if let Some(resolutions) = resolutions {
            let entry =
                |it: &Resolution| json!({"name": it.name, "address": it.address, "expires": it.expires});
            shown["resolved"] = resolutions.iter().map(entry).collect();
        }
        return terminal.print_json(&shown);
    }
    let mut text = match selected {
        _ if !has_policies => format!("{NO_POLICIES}\n"),
        None => overview(&cluster, &status),
        Some((pod, connectivity)) => one_pod(&cluster, pod, connectivity),
    };
    if let Some(resolutions) = resolutions {
        text += &resolutions_text(resolutions);
    }
    Ok(terminal.out.write_all(text.as_bytes())?)
}

/// Adds the pods that have an address: those of this node, or the one with this name from any node. Without policies, the
/// agent does not watch the pods of the cluster.
fn add_attached_pods(
    agent: &AgentClient,
    status: &Status,
    name: Option<&ObjectName>,
    cluster: &mut ClusterState,
) -> CommandResult {
    let mut allocations: Vec<_> = status.ipam.iter().flat_map(|ipam| ipam.allocations.clone()).collect();
    if let Some(name) = name.filter(|name| !cluster.pods.contains_key(name)) {
        let found = find_in_mesh(agent, status, &name.to_string())?;
        allocations = found.into_iter().map(|(_, allocation)| allocation).collect();
    }
    allocations.retain(|allocation| cluster.endpoint(allocation.address).pod.is_none());
    for full_name in allocations.into_iter().filter_map(|allocation| allocation.pod) {
        let (namespace, name) = split_name(&full_name);
        let workload = format!("{name}[Pod]").into();
        let pod = Pod { namespace: namespace.into(), name: name.into(), workload, ..Pod::default() };
        cluster.pods.entry(pod.object_name()).or_insert_with(|| pod.into());
    }
    Ok(())
}

/// Returns the JSON document for one pod, or for all pods of this node.
fn document(cluster: &ClusterState, status: &Status, pod: Option<(&Pod, Connectivity)>) -> Value {
    let Some((pod, [sources, destinations])) = pod else {
        return json!({
            "pods": local_pods(cluster, status).map(|pod| described(cluster, pod)).collect::<Vec<_>>(),
            "denied": status.node.policies.clone().unwrap_or_default().denied,
        });
    };
    let mut shown = described(cluster, pod);
    shown["labels"] = json!(pod.labels);
    shown["from"] = sources.iter().map(|(source, ports)| json!({"src": source, "conn": ports})).collect();
    shown["to"] =
        destinations.iter().map(|(destination, ports)| json!({"dst": destination, "conn": ports})).collect();
    shown
}

/// Returns the pods to which this node's agent has given an address. Without Kubernetes, only the address identifies them.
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
fn policies(cluster: &ClusterState, pod: &Pod, direction: Direction) -> Vec<String> {
    cluster.policies_of(pod, direction).iter().map(ToString::to_string).collect()
}

fn described(cluster: &ClusterState, pod: &Pod) -> Value {
    json!({
        "pod": pod.object_name(),
        "ingress": policies(cluster, pod, Direction::Ingress),
        "egress": policies(cluster, pod, Direction::Egress),
    })
}

fn overview(cluster: &ClusterState, status: &Status) -> String {
    let PolicyStatus { policies: count, pods, denied, .. } = status.node.policies.clone().unwrap_or_default();
    let mut out = format!(
        "{count} network policies. They apply to {pods} of the {} pods of this node.\n",
        status.node.pods
    );
    let mut table = Table::default();
    table.row(["POD", "CONNECTIONS TO IT", "CONNECTIONS FROM IT"].map(str::to_owned));
    for pod in local_pods(cluster, status) {
        let shown = |direction| {
            let names = policies(cluster, pod, direction);
            if names.is_empty() { "all allowed".to_owned() } else { names.join(", ") }
        };
        let (ingress, egress) = (shown(Direction::Ingress), shown(Direction::Egress));
        table.row([pod.object_name().to_string(), ingress, egress]);
    }
    let _ = write!(out, "\n{table}");
    if !denied.is_empty() {
        let mut table = Table::default();
        table.row(["DENIED PACKETS", "DIRECTION", "PORT", "BY"].map(str::to_owned));
        for it in denied {
            // Some protocols have no ports.
            let port = if it.port == 0 { it.protocol } else { format!("{} {}", it.protocol, it.port) };
            table.row([it.packets.to_string(), it.direction, port, it.policy]);
        }
        let _ = write!(out, "\n{table}");
    }
    out
}

fn one_pod(cluster: &ClusterState, pod: &Pod, [sources, destinations]: Connectivity) -> String {
    let mut out = String::new();
    let ends = [
        (Direction::Ingress, "Connections to", sources),
        (Direction::Egress, "Connections from", destinations),
    ];
    for (direction, title, peers) in ends {
        let names = policies(cluster, pod, direction);
        let by = if names.is_empty() { "no policy applies".to_owned() } else { names.join(", ") };
        let _ = writeln!(out, "{title} {} ({by}):", pod.object_name());
        let mut table = Table::default();
        for (peer, ports) in &peers {
            table.row([format!("  {peer}"), ports.clone()]);
        }
        let _ = if peers.is_empty() { writeln!(out, "  none") } else { write!(out, "{table}") };
    }
    render::clean_lines(&out) + "\n"
}
