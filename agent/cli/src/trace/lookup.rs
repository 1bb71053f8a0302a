//! Resolves the two *ends* of `weave trace`, its source and its destination, to an address and a node.
//!
//! The operator names each end as a pod, a container, a node or an address. The destination can also be a
//! Service, or a domain name that the source has resolved.

use std::net::{IpAddr, Ipv4Addr};

use weave_policy::DomainName;
use weave_proto::PeerName;
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::Status;
use weave_proto::peer::trace::PacketContent;
use weave_settings::values::plain_name;
use weave_status::containers;
use weave_status::peers::{NoSuchPeer, host_names, resolve_running};

use super::ends::{EndKind, MeshNode, TraceEnd, host_name, overlay_address, with_address};
use super::{Destination, TraceArgs};
use crate::client::{AgentClient, ClientError};
use crate::error::{CommandError, CommandResult};
use crate::policy::is_kubernetes;
use crate::resolver::{Candidate, Resolver};
use crate::terminal::Terminal;

/// The ends of a trace, and the packet to send between them.
pub(super) struct TracedPath {
    pub(super) from: TraceEnd,
    pub(super) to: TraceEnd,
    pub(super) content: PacketContent,
}

/// Finds both ends, with addresses of one family.
pub(super) fn find_both(
    agent: &AgentClient,
    status: &Status,
    args: &TraceArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult<TracedPath> {
    let resolver = Resolver::new(agent, status);
    let from = find_end(&resolver, &args.from, None, terminal)?;

    // Where pods have only IPv6, that is the default, unless the operator has written an IPv4 address.
    let has_ipv4_argument = [&args.from, &args.to.name].iter().any(|name| name.parse::<Ipv4Addr>().is_ok());
    let wants_ipv6 = args.ipv6 || from.address.is_ipv6() || (status.node.ipv6_only && !has_ipv4_argument);
    let (to, content) = find_destination(&resolver, &from, &args.to, wants_ipv6, terminal)?;

    if wants_ipv6 || to.address.is_ipv6() {
        return Ok(TracedPath { from: in_ipv6(status, from)?, to: in_ipv6(status, to)?, content });
    }
    Ok(TracedPath { from, to, content })
}

/// Tries the destination as a domain name that the source has resolved, as a Service, and as any other end.
fn find_destination(
    resolver: &Resolver<'_>,
    from: &TraceEnd,
    to: &Destination,
    wants_ipv6: bool,
    terminal: &mut Terminal<'_>,
) -> CommandResult<(TraceEnd, PacketContent)> {
    let &Resolver { agent, status, .. } = resolver;
    match resolved_address(agent, from, &to.name, wants_ipv6) {
        Ok(Some(address)) => return Ok((with_address(status, address), to.content())),
        Ok(None) => {}
        // The name may still be that of a container or node.
        Err(error) => terminal.print_notes([format!("cannot try {} as a domain name: {error}", to.name)]),
    }
    if let Some(service) = find_service(agent, status, to, wants_ipv6)? {
        return Ok(service);
    }
    Ok((find_end(resolver, &to.name, Some(from.address), terminal)?, to.content()))
}

/// Returns the end with its IPv6 address.
fn in_ipv6(status: &Status, end: TraceEnd) -> CommandResult<TraceEnd> {
    if end.address.is_ipv6() {
        return Ok(end);
    }
    match status.node.ipv6_twin(end.address) {
        Some(address) => Ok(TraceEnd { address, ..end }),
        None => Err(CommandError::usage(format!(
            "{} has no IPv6 address, or pods of this node have none",
            end.name
        ))),
    }
}

/// Returns an address that a pod of this node has got for a domain name, if possible in the wanted family.
fn resolved_address(
    agent: &AgentClient,
    pod: &TraceEnd,
    name: &str,
    wants_ipv6: bool,
) -> Result<Option<IpAddr>, ClientError> {
    let Ok(domain) = name.parse::<DomainName>() else { return Ok(None) };
    if service_name(&plain_name(name)).is_some() {
        return Ok(None);
    }
    // Without a namespace, the name would select the pods of all namespaces.
    let (namespace, short_name) = containers::split_name(&pod.name);
    let names = vec![format!("{namespace}/{short_name}"), pod.address.to_string()];
    let Some(objects) = agent.enforced_policies(PodSelection::Named(names))? else { return Ok(None) };
    let resolutions = objects.resolved.into_values().flatten().filter(|resolution| resolution.name == domain);
    let best =
        resolutions.max_by_key(|resolution| (resolution.address.is_ipv6() == wants_ipv6, resolution.expires));
    Ok(best.map(|resolution| resolution.address))
}

/// Returns the name and the namespace in NAME.NAMESPACE.svc. The cluster's domain may follow.
fn service_name(text: &str) -> Option<(&str, &str)> {
    let is_label = |text: &&str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let labels: Vec<_> = text.split('.').take_while(is_label).collect();
    if let [name, namespace, "svc", ..] = labels[..] { Some((name, namespace)) } else { None }
}

/// Finds a Service, and returns it with the packet to send there. `None` if the destination is not written as
/// a Service.
fn find_service(
    agent: &AgentClient,
    status: &Status,
    to: &Destination,
    wants_ipv6: bool,
) -> CommandResult<Option<(TraceEnd, PacketContent)>> {
    let plain = plain_name(&to.name);
    let Some((name, namespace)) = service_name(&plain) else {
        return Ok(None);
    };
    let service = agent.service(namespace, name)?;

    // Without a given port, take one of the Service's, and prefer TCP.
    // Services answer no pings, and many ignore an empty datagram.
    let mut candidates =
        service.ports.iter().copied().filter(|port| to.port.is_none() || *port == to.content());
    let first_tcp = candidates.clone().find(|port| matches!(port, PacketContent::Tcp(_)));
    let Some(content) = first_tcp.or_else(|| candidates.next()) else {
        let ports: Vec<_> = service.ports.iter().map(ToString::to_string).collect();
        // The agent lists only TCP and UDP ports, and Kubernetes has just one other protocol.
        let list =
            if ports.is_empty() { "SCTP, which cannot be traced".to_owned() } else { ports.join(", ") };
        return Err(CommandError::usage(format!(
            "the Service {namespace}/{name} has only these ports: {list}"
        )));
    };

    let address = if wants_ipv6 { service.ipv6.unwrap_or(service.address) } else { service.address };
    Ok(Some((with_address(status, address), content)))
}

/// Finds an address, a container or a node: the source, or the destination of `sender`.
fn find_end(
    resolver: &Resolver<'_>,
    text: &str,
    sender: Option<IpAddr>,
    terminal: &mut Terminal<'_>,
) -> CommandResult<TraceEnd> {
    let status = resolver.status;
    if let Ok(address) = resolver.resolve_spelling(text).parse() {
        return Ok(with_address(status, address));
    }

    // Only the exact name of a node wins over that of a container.
    let is_node = host_names(status).iter().any(|(peer, name)| name == text || peer.to_string() == text);
    if is_node {
        return node_end(resolver, text, resolve_running(status, text));
    }

    let replicas = match sender {
        Some(sender) => resolver.replicas_meant_by(sender, text)?,
        None => resolver.replicas(text)?,
    };
    let Some(first) = replicas.first() else { return node_end(resolver, text, resolver.node(text)) };
    if replicas.len() > 1 {
        terminal.print_notes([format!(
            "{text} has {} addresses: tracing {} at {}",
            replicas.len(),
            first.name(),
            first.allocation.address
        )]);
    }
    Ok(pod_end(status, first))
}

fn pod_end(status: &Status, pod: &Candidate) -> TraceEnd {
    TraceEnd {
        name: containers::label(&pod.allocation).unwrap_or_else(|| pod.name()),
        address: pod.allocation.address,
        kind: EndKind::Pod(MeshNode::of(status, pod.peer)),
    }
}

/// Returns the end for the node that a search for `text` has `found`, or explains why there is none.
fn node_end(
    resolver: &Resolver<'_>,
    text: &str,
    found: Result<PeerName, NoSuchPeer>,
) -> CommandResult<TraceEnd> {
    let status = resolver.status;
    let peer = found.map_err(|error| match error {
        NoSuchPeer::Ambiguous { .. } => CommandError::usage(error.to_string()),
        NoSuchPeer::Unknown { .. } => unknown_end(resolver, text),
    })?;
    let Some(address) = overlay_address(status, peer) else {
        return Err(CommandError::usage(format!(
            "{} has no address in the overlay yet, or cannot be reached",
            host_name(status, peer)
        )));
    };
    Ok(with_address(status, address))
}

fn unknown_end(resolver: &Resolver<'_>, text: &str) -> CommandError {
    let mut message =
        format!("there is no pod, container or node {text:?}: `weave ps` on its node lists the containers");
    match resolver.agent.enforced_policies(PodSelection::Named(Vec::new())) {
        Ok(Some(objects)) if is_kubernetes(&objects.cluster) => {
            message += ". For a Kubernetes pod with hostNetwork, write its node, and for a Service \
                        NAME.NAMESPACE.svc";
        }
        Ok(Some(_) | None) => {}
        Err(error) => {
            message += &format!(". The agent has not sent the pods that its policies know: {error}")
        }
    }
    if text.parse::<DomainName>().is_ok() {
        message += ". A domain name works on the node of a pod that has resolved it, if the pod's policies have such names";
    }
    resolver.unknown_name_error(message, text, host_names(resolver.status).into_values())
}
