//! `weave policy why` and `weave status policy`: explain the policies that the agent enforces.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use weave_policy::{
    ClusterState, Connection, Decision, Direction, DomainName, Endpoint, Labels, ObjectName, Pod,
};
use weave_proto::local::control::PodSelection;
use weave_proto::local::directory::DnsRequest;
use weave_proto::local::status::{DeniedPackets, PolicyStatus, Status};
use weave_settings::values::{PortArg, plain_name};
use weave_status::answers::policies::{Connectivity, PolicyObjects, connectivity};
use weave_status::containers::split_name;
use weave_status::render::{self, Table};

use super::args::WhyArgs;
use super::domains::resolutions_text;
use super::ends::{Objects, is_kubernetes, named_pods};
use super::gateways::{self, Routing};
use super::published::Bypass;
use super::question::{AnswerDocument, Question, answer};
use crate::client::AgentClient;
use crate::destination::Destination;
use crate::error::{CommandError, CommandResult, Exit};
use crate::resolver::Resolver;
use crate::screen::{Screen, lay_out};
use crate::terminal::Terminal;

const NO_POLICIES: &str = "There are no network policies, so all connections are allowed.";

/// Requests the policies, and the pods that match these names or addresses.
fn request_named(agent: &AgentClient, names: &[&str]) -> CommandResult<PolicyObjects> {
    // An agent of 0.2.0 finds a name only with its namespace.
    let spellings = names.iter().flat_map(|&name| [name.to_owned(), format!("default/{name}")]);
    Ok(agent.policies(PodSelection::Named(spellings.collect()))?)
}

/// Returns a text by which the policies know a container. They lack its ID and its DNS names, so these become its address.
fn name_in_policies(resolver: &Resolver<'_>, text: &str) -> CommandResult<String> {
    let name = resolver.normalise(text);
    if name.parse::<IpAddr>().is_ok() {
        return Ok(name);
    }
    let cluster = request_named(resolver.agent, &[&name])?.cluster;
    // In Kubernetes, the policies know all names with a dot or a namespace.
    let is_known_form = is_kubernetes(&cluster) && name.contains(['.', '/']) && !name.starts_with('/');
    if is_known_form || cluster.policies.is_empty() || !named_pods(&cluster, &name)?.is_empty() {
        return Ok(name);
    }
    let of_container = resolver.replicas(text)?.first().map(|found| found.allocation.address);
    let address = of_container.or_else(|| {
        let node = resolver.node(text).ok()?;
        resolver.status.router.peers.iter().find(|peer| peer.name == node)?.overlay
    });
    Ok(address.map_or(name, |address| address.to_string()))
}

/// As [`name_in_policies`], for a destination. Without Kubernetes, a short name means what it means to the sender.
fn destination_in_policies(resolver: &Resolver<'_>, from: &str, text: &str) -> CommandResult<String> {
    let name = resolver.normalise(text);
    let cluster = request_named(resolver.agent, &[from])?.cluster;
    if is_kubernetes(&cluster) || cluster.policies.is_empty() || name.contains(['/', '.', ':']) {
        return name_in_policies(resolver, text);
    }
    let sender = match from.parse() {
        Ok(address) => cluster.endpoint(address).pod,
        Err(_) => named_pods(&cluster, from)?.first().copied(),
    };
    let Some(sender) = sender else { return name_in_policies(resolver, text) };
    let own = format!("{}/{name}", sender.namespace);
    if !named_pods(&request_named(resolver.agent, &[&own])?.cluster, &own)?.is_empty() {
        return Ok(own);
    }
    // This fails if only another project has the service.
    let found = sender.addresses.first().map(|&address| resolver.replicas_for(address, text)).transpose()?;
    match found.unwrap_or_default().first() {
        Some(found) => Ok(found.allocation.address.to_string()),
        None => name_in_policies(resolver, text),
    }
}

/// Returns the name of the pod that a text stands for. For a workload, that is one of its pods.
fn pod_name(resolver: &Resolver<'_>, text: &str) -> CommandResult<ObjectName> {
    let name = resolver.normalise(text);
    let cluster = request_named(resolver.agent, &[&name])?.cluster;
    let object_name = |name: &str| {
        let (namespace, name) = split_name(name);
        ObjectName::new(namespace, name)
    };
    if cluster.pods.contains_key(&object_name(&name)) {
        return Ok(object_name(&name));
    }
    let pod = match name.parse() {
        Ok(address) => cluster.endpoint(address).pod,
        Err(_) => named_pods(&cluster, &name)?.first().copied(),
    };
    if let Some(pod) = pod {
        return Ok(pod.object_name());
    }
    let has_policies = !cluster.policies.is_empty();
    if let Some(found) = resolver.replicas(text)?.first() {
        // Without policies, the agent does not watch the pods of Kubernetes.
        if !has_policies {
            return Ok(object_name(&found.name()));
        }
        let address = found.allocation.address;
        let cluster = request_named(resolver.agent, &[&address.to_string()])?.cluster;
        if let Some(pod) = cluster.endpoint(address).pod {
            return Ok(pod.object_name());
        }
    }
    let message = match (is_kubernetes(&cluster), has_policies) {
        (true, true) => format!("Kubernetes has no pod {text}"),
        (true, false) => format!("no reachable node has a pod {text} in the pod network"),
        (false, _) => format!("this node knows the labels of no container {text}"),
    };
    Err(CommandError::usage(message + &resolver.offer(text, [])))
}

/// Returns the destination's name and port.
fn target_and_port(args: &WhyArgs) -> CommandResult<(String, PortArg)> {
    if let Some(port) = args.port {
        return Ok((args.to.clone(), port));
    }
    let destination: Destination = args.to.parse().map_err(CommandError::usage)?;
    let port = destination.port.ok_or_else(|| CommandError::usage("add the port: TO:PORT or TO PORT"))?;
    Ok((destination.name, port))
}

/// How the node of `--via` decides on a connection before any policy sees it, with the reason.
enum Entry {
    Closed(String),
    BypassesPolicies(String),
}

/// Prints the answer for a connection that no policy sees.
fn answer_by_entry(
    args: &WhyArgs,
    to: &str,
    port: PortArg,
    entry: Entry,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let (allowed, ingress) = match entry {
        Entry::Closed(reason) => (false, reason),
        Entry::BypassesPolicies(reason) => (true, reason),
    };
    let document = AnswerDocument { allowed, ingress, ..unrestricted(args, to, port) };
    let text = if args.output.json {
        serde_json::to_string(&document)?
    } else {
        format!("{} => {to} : {} is {}", args.from, document.conn, document.ingress)
    };
    // A closed pipe must not turn a denial into the exit status 0.
    let printed = terminal.print_line(&text);
    if allowed { printed } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// Returns the document for a connection on which no policy decides.
fn unrestricted<'a>(args: &'a WhyArgs, to: &'a str, port: PortArg) -> AnswerDocument<'a> {
    AnswerDocument {
        allowed: true,
        conn: format!("{} {}", port.protocol, port.number),
        dst: to,
        egress: Decision::Unrestricted.to_string(),
        hint: None,
        ingress: Decision::Unrestricted.to_string(),
        ipv6: None,
        src: &args.from,
    }
}

/// Returns the published ports that lead around the policies of the destination's containers.
fn find_bypasses(
    agent: &AgentClient,
    objects: &Objects<'_>,
    to: &str,
    port: PortArg,
) -> CommandResult<Vec<Bypass>> {
    let mut bypasses = Vec::new();
    for end in objects.destinations(to, None, port)? {
        let connection = Connection {
            source: Endpoint::default(),
            destination: end.endpoint,
            protocol: port.protocol,
            port: end.port,
        };
        bypasses.extend(Bypass::find(agent, objects.cluster, &connection));
    }
    Ok(bypasses)
}

/// Explains the decision about one connection.
pub(crate) fn why(agent: &AgentClient, args: &WhyArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let (target, port) = target_and_port(args)?;
    let resolver = Resolver { agent, status: &agent.status()? };
    let from = name_in_policies(&resolver, &args.from)?;
    let to = destination_in_policies(&resolver, &from, &target)?;
    let entry = args.via.as_ref().map(|via| gateways::entry_address(&resolver, via, &from)).transpose()?;
    if let Some(via) = &args.via
        && !args.forwarded
    {
        match gateways::routing(&resolver, via)? {
            Routing::Gateway => {}
            Routing::Closed => {
                let reason = format!("denied, {via} is no gateway; if it forwards a port, add --forwarded");
                return answer_by_entry(args, &target, port, Entry::Closed(reason), terminal);
            }
            Routing::Unknown { reason } => terminal.print_notes([format!(
                "this answer holds only if {via} is a gateway. This node cannot ask it: {reason}"
            )]),
        }
    }

    let entry_text = entry.map(|address| address.to_string());
    let mut names = vec![from.as_str(), to.as_str()];
    names.extend(entry_text.as_deref());
    let PolicyObjects { cluster, resolved, .. } = request_named(agent, &names)?;
    if cluster.policies.is_empty() {
        // The agent knows no pods then, so it cannot look up the names.
        let document = unrestricted(args, &target, port);
        let text = if args.output.json { serde_json::to_string(&document)? } else { NO_POLICIES.to_owned() };
        return Ok(writeln!(terminal.out, "{text}")?);
    }
    let objects =
        Objects { cluster: &cluster, services: None, resolved: &resolved, resolver: Some(&resolver) };
    let host = plain_name(&target);
    let mesh_name: Option<DomainName> = resolver.without_domain(&host).and_then(|_| host.parse().ok());
    // The name of a stopped or mistyped container must not pass for an outside host in silence.
    if !is_kubernetes(&cluster) && objects.destinations(&to, None, port)?.is_empty() {
        if mesh_name.is_some() && agent.dns(DnsRequest::List)?.names.iter().all(|it| it.name != to) {
            return Err(objects.no_destination(&to, port));
        }
        if to.split('.').count() == 2 {
            terminal.print_notes([format!(
                "no running container is called {to}, so the answer is for an outside host of that name"
            )]);
        }
    }

    let bypasses = find_bypasses(agent, &objects, &to, port)?;
    if args.forwarded
        && let Some(via) = &args.via
    {
        let node = resolver.node(via)?;
        if let Some(bypass) = bypasses.iter().find(|bypass| bypass.peer == node) {
            let entry = Entry::BypassesPolicies(format!("allowed, {bypass}"));
            return answer_by_entry(args, &target, port, entry, terminal);
        }
    }
    terminal.print_notes(bypasses.iter().map(ToString::to_string));

    let mut question = Question { from: &from, to: &to, port, mesh_name: mesh_name.as_ref() };
    match entry.zip(entry_text.as_deref()) {
        Some((address, text)) if gateways::hides_client(&objects, &question, address)? => {
            terminal.print_notes([format!(
                "the destination's policies see {from} as {text}, the address of the node by which it enters"
            )]);
            question.from = text;
        }
        Some(_) => {}
        None => terminal.print_notes(gateways::note_about_other_nodes(&resolver, &objects, &question)?),
    }
    answer(&objects, &question, args.output.json, terminal)
}

/// Shows which policies apply to the pods of this node, or who may connect to one pod and to whom it may connect.
pub(crate) fn status(
    agent: &AgentClient,
    pod: Option<&str>,
    json: bool,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let status = agent.status()?;
    let name = pod.map(|text| pod_name(&Resolver { agent, status: &status }, text)).transpose()?;
    let selection =
        name.as_ref().map_or(PodSelection::Local, |name| PodSelection::Connectivity(name.to_string()));
    let PolicyObjects { mut cluster, connectivity: from_agent, resolved, .. } = agent.policies(selection)?;
    let has_policies = !cluster.policies.is_empty();
    if !has_policies {
        add_attached_pods(&status, name.as_ref(), &mut cluster);
    }
    let resolutions = name.as_ref().and_then(|name| resolved.get(name));
    let mut selected = None;
    if let Some(name) = name {
        let pod =
            cluster.pods.get(&name).ok_or_else(|| CommandError::usage(format!("{name} has just ended")))?;
        selected = Some((&**pod, from_agent.unwrap_or_else(|| connectivity(&cluster, pod))));
    }
    if json {
        let allowed = if has_policies { None } else { Some(true) };
        let Some((pod, connectivity)) = selected else {
            return terminal.print_json(&NodeDocument {
                allowed,
                denied: status
                    .node
                    .policies
                    .iter()
                    .flat_map(|it| &it.denied)
                    .cloned()
                    .map(DeniedEntry::from)
                    .collect(),
                pods: local_pods(&cluster, &status).map(|pod| described(&cluster, pod)).collect(),
            });
        };
        let mut document = pod_document(&cluster, pod, connectivity);
        document.allowed = allowed;
        if let Some(resolutions) = resolutions {
            let entries = resolutions.iter().map(|it| ResolvedName {
                address: it.address,
                expires: it.expires,
                name: &it.name,
            });
            document.resolved = Some(entries.collect());
        }
        return terminal.print_json(&document);
    }
    let mut text = match selected {
        _ if !has_policies => format!("{NO_POLICIES}\n"),
        None => overview(&cluster, &status, terminal.screen()),
        Some((pod, connectivity)) => one_pod(&cluster, pod, connectivity),
    };
    if let Some(resolutions) = resolutions {
        text += &resolutions_text(resolutions);
    }
    Ok(terminal.out.write_all(text.as_bytes())?)
}

/// Adds the named pod, or else those of this node. Without policies, the agent does not watch the pods of the cluster.
fn add_attached_pods(status: &Status, name: Option<&ObjectName>, cluster: &mut ClusterState) {
    let allocations = status.ipam.iter().flat_map(|ipam| &ipam.allocations);
    let missing = allocations.filter(|it| cluster.endpoint(it.address).pod.is_none());
    let full_names = match name {
        Some(name) => vec![name.to_string()],
        None => missing.filter_map(|it| it.pod.clone()).collect(),
    };
    for full_name in full_names {
        let (namespace, name) = split_name(&full_name);
        let workload = weave_policy::WorkloadRef::new(name, "Pod");
        let pod = Pod { namespace: namespace.into(), name: name.into(), workload, ..Pod::default() };
        cluster.pods.entry(pod.object_name()).or_insert_with(|| pod.into());
    }
}

/// The JSON document for all pods of this node. In all documents, the order of the fields is that of the released output.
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

fn pod_document<'a>(
    cluster: &ClusterState,
    pod: &'a Pod,
    [sources, destinations]: Connectivity,
) -> PodDocument<'a> {
    PodDocument {
        allowed: None,
        egress: policies(cluster, pod, Direction::Egress),
        from: sources.into_iter().map(|(src, conn)| AllowedSource { conn, src }).collect(),
        ingress: policies(cluster, pod, Direction::Ingress),
        labels: &pod.labels,
        pod: pod.object_name(),
        resolved: None,
        to: destinations.into_iter().map(|(dst, conn)| AllowedDestination { conn, dst }).collect(),
    }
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

fn described(cluster: &ClusterState, pod: &Pod) -> PodPolicies {
    PodPolicies {
        egress: policies(cluster, pod, Direction::Egress),
        ingress: policies(cluster, pod, Direction::Ingress),
        pod: pod.object_name(),
    }
}

fn overview(cluster: &ClusterState, status: &Status, screen: Option<Screen>) -> String {
    let PolicyStatus { denied, .. } = status.node.policies.clone().unwrap_or_default();
    // The figures in the status can be older than the table.
    let count = cluster.policies.len();
    let has_policy = |pod: &&Pod| {
        [Direction::Ingress, Direction::Egress].iter().any(|it| !policies(cluster, pod, *it).is_empty())
    };
    let pods = local_pods(cluster, status).filter(has_policy).count();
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
    let _ = write!(out, "\n{}", lay_out(&table, screen));
    if !denied.is_empty() {
        let mut table = Table::default();
        table.row(["DENIED PACKETS", "DIRECTION", "PORT", "BY"].map(str::to_owned));
        for it in denied {
            // Some protocols have no ports.
            let port = if it.port == 0 { it.protocol } else { format!("{} {}", it.protocol, it.port) };
            table.row([it.packets.to_string(), it.direction, port, it.policy]);
        }
        let _ = write!(out, "\n{}", lay_out(&table, screen));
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
