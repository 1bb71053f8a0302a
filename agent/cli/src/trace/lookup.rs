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
use weave_status::containers;
use weave_status::peers::{NoSuchPeer, host_names, resolve_running};

use super::ends::{EndKind, MeshNode, TraceEnd, host_name, overlay_address, with_address};
use super::service::{Service, ServiceName};
use super::{Destination, TraceArgs};
use crate::client::{AgentClient, ClientError};
use crate::error::{CommandError, CommandResult};
use crate::family::Family;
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
    let from = find_end(&resolver, &args.from, Role::Source, terminal)?;
    let family = family_of_source(args, &from, status);
    let (to, content) = find_destination(&resolver, &from, &args.to, family, terminal)?;

    // If either end needs IPv6, both must have it.
    match (family, Family::from(to.address)) {
        (Family::Ipv4, Family::Ipv4) => Ok(TracedPath { from, to, content }),
        (Family::Ipv6, _) | (_, Family::Ipv6) => {
            Ok(TracedPath { from: in_ipv6(status, from)?, to: in_ipv6(status, to)?, content })
        }
    }
}

/// Returns the family in which the source sends, unless the destination has only an IPv6 address.
fn family_of_source(args: &TraceArgs, from: &TraceEnd, status: &Status) -> Family {
    if args.ipv6 || from.address.is_ipv6() {
        return Family::Ipv6;
    }
    // Where pods have only IPv6, that is the default, unless the operator has written an IPv4 address.
    let has_ipv4_argument = [&args.from, &args.to.name].iter().any(|name| name.parse::<Ipv4Addr>().is_ok());
    if status.node.ipv6_only && !has_ipv4_argument { Family::Ipv6 } else { Family::Ipv4 }
}

/// Returns the destination, and the packet to send there. Of the addresses of a Service or a domain, it takes
/// one of the `preferred` family if there is one.
fn find_destination(
    resolver: &Resolver<'_>,
    from: &TraceEnd,
    to: &Destination,
    preferred: Family,
    terminal: &mut Terminal<'_>,
) -> CommandResult<(TraceEnd, PacketContent)> {
    let &Resolver { agent, status, .. } = resolver;
    match NameForm::parse(&to.name) {
        NameForm::Service(name) => {
            let service = Service::request(name, agent)?;
            return Ok((with_address(status, service.address(preferred)), service.packet(to.content())?));
        }
        // Without an address, the name may still be that of a container or node.
        NameForm::Domain(domain) => match resolved_address(agent, from, &domain, preferred) {
            Ok(Some(address)) => return Ok((with_address(status, address), to.content())),
            Ok(None) => {}
            Err(error) => terminal.print_notes([format!("cannot try {} as a domain name: {error}", to.name)]),
        },
        NameForm::Other => {}
    }
    let role = Role::Destination { sender: from.address };
    Ok((find_end(resolver, &to.name, role, terminal)?, to.content()))
}

/// What the destination's name looks like.
enum NameForm {
    Domain(DomainName),
    Other,
    Service(ServiceName),
}

impl NameForm {
    fn parse(text: &str) -> Self {
        // The name of a Service is also a valid domain name, so it is tried first.
        if let Some(service) = ServiceName::parse(text) {
            return Self::Service(service);
        }
        text.parse().map_or(Self::Other, Self::Domain)
    }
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

/// Returns an address that a pod of this node has got for a domain, if possible in the `preferred` family.
fn resolved_address(
    agent: &AgentClient,
    pod: &TraceEnd,
    domain: &DomainName,
    preferred: Family,
) -> Result<Option<IpAddr>, ClientError> {
    // Without a namespace, the name would select the pods of all namespaces.
    let (namespace, short_name) = containers::split_name(&pod.name);
    let names = vec![format!("{namespace}/{short_name}"), pod.address.to_string()];
    let Some(objects) = agent.enforced_policies(PodSelection::Named(names))? else { return Ok(None) };
    let resolutions =
        objects.resolved.into_values().flatten().filter(|resolution| resolution.name == *domain);
    let best = resolutions
        .max_by_key(|resolution| (Family::from(resolution.address) == preferred, resolution.expires));
    Ok(best.map(|resolution| resolution.address))
}

/// Which end of the trace a name stands for.
#[derive(Clone, Copy)]
enum Role {
    /// A name without a namespace is first looked up in that of the `sender`.
    Destination {
        sender: IpAddr,
    },
    Source,
}

/// Finds an address, a container or a node.
fn find_end(
    resolver: &Resolver<'_>,
    text: &str,
    role: Role,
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

    let replicas = match role {
        Role::Destination { sender } => resolver.replicas_meant_by(sender, text)?,
        Role::Source => resolver.replicas(text)?,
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
        name: pod.name(),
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

/// Returns the error for a name that no end has, with hints on what else the operator may have meant.
fn unknown_end(resolver: &Resolver<'_>, text: &str) -> CommandError {
    let mut message =
        format!("there is no pod, container or node {text:?}: `weave ps` on its node lists the containers");
    match has_policies_from_kubernetes(resolver.agent) {
        Ok(true) => {
            message += ". For a Kubernetes pod with hostNetwork, write its node, and for a Service \
                        NAME.NAMESPACE.svc";
        }
        Ok(false) => {}
        Err(error) => {
            message += &format!(". The agent has not sent the pods that its policies know: {error}")
        }
    }
    if text.parse::<DomainName>().is_ok() {
        message += ". A domain name works on the node of a pod that has resolved it, if the pod's policies have such names";
    }
    resolver.unknown_name_error(message, text, host_names(resolver.status).into_values())
}

/// Returns whether the agent enforces policies, and gets them from Kubernetes.
fn has_policies_from_kubernetes(agent: &AgentClient) -> Result<bool, ClientError> {
    // Every response shows where the policies come from. Naming no pod keeps it small.
    let objects = agent.enforced_policies(PodSelection::Named(Vec::new()))?;
    Ok(objects.is_some_and(|objects| is_kubernetes(&objects.cluster)))
}
