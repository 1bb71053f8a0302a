//! Translates the names that the operator writes to those by which the agent's policies know containers.
//!
//! The policies know a container as `NAMESPACE/NAME`, and by its address. The operator can also write its ID or
//! one of its DNS names. Only the [`Resolver`] finds these.

use std::fmt;
use std::net::IpAddr;

use weave_policy::{ClusterState, DomainName, ObjectName, Pod};
use weave_proto::local::control::PodSelection;
use weave_settings::values::plain_name;
use weave_status::answers::policies::PolicyObjects;
use weave_status::containers::split_name;
use weave_status::peers::NoSuchPeer;

use super::ends::{is_kubernetes, named_pods};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::resolver::Resolver;

pub(super) const NO_POLICIES: &str = "There are no network policies, so all connections are allowed.";

/// Requests the policies, and the pods that match these names or addresses.
pub(super) fn request_named(agent: &AgentClient, names: &[&str]) -> CommandResult<PolicyObjects> {
    Ok(agent.policies(PodSelection::Named(names.iter().map(|&name| name.to_owned()).collect()))?)
}

/// How a question to the policies refers to one end of a connection.
pub(super) enum EndRef {
    Address(IpAddr),
    /// The name of a pod, a workload or a domain, which need not exist.
    Name(String),
}

impl EndRef {
    /// Returns the pod with this address, or the first one that matches this name.
    fn find_pod<'a>(&self, cluster: &'a ClusterState) -> CommandResult<Option<&'a Pod>> {
        match self {
            Self::Address(address) => Ok(cluster.endpoint(*address).pod),
            Self::Name(name) => Ok(named_pods(cluster, name)?.first().copied()),
        }
    }
}

impl From<String> for EndRef {
    fn from(text: String) -> Self {
        text.parse().map_or(Self::Name(text), Self::Address)
    }
}

impl fmt::Display for EndRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Name(name) => f.write_str(name),
        }
    }
}

/// Translates one end of a connection. The policies lack a container's ID and its DNS names, so these become
/// its address. A name that matches nothing is kept.
pub(super) fn resolve_end(resolver: &Resolver<'_>, text: &str) -> CommandResult<EndRef> {
    let end = EndRef::from(resolver.resolve_spelling(text));
    let EndRef::Name(name) = &end else { return Ok(end) };

    let cluster = request_named(resolver.agent, &[name])?.cluster;
    // In Kubernetes, the policies know all qualified names.
    if cluster.allows_everything() || (is_kubernetes(&cluster) && is_qualified(name)) {
        return Ok(end);
    }
    if end.find_pod(&cluster)?.is_some() {
        return Ok(end);
    }

    let address = match resolver.replicas(text)?.first() {
        Some(container) => Some(container.allocation.address),
        None => node_address(resolver, text)?,
    };
    Ok(address.map_or(end, EndRef::Address))
}

/// As [`resolve_end`], but first tries what the name means to the sender `from`.
pub(super) fn resolve_destination(
    resolver: &Resolver<'_>,
    from: &EndRef,
    text: &str,
) -> CommandResult<EndRef> {
    match resolve_for_sender(resolver, from, text)? {
        Some(end) => Ok(end),
        None => resolve_end(resolver, text),
    }
}

/// Looks a short name up as the container `from` would, beginning in its own namespace. This applies only
/// without Kubernetes.
fn resolve_for_sender(resolver: &Resolver<'_>, from: &EndRef, text: &str) -> CommandResult<Option<EndRef>> {
    let name = resolver.resolve_spelling(text);
    let cluster = request_named(resolver.agent, &[&from.to_string()])?.cluster;
    if !is_short(&name) || is_kubernetes(&cluster) || cluster.allows_everything() {
        return Ok(None);
    }
    let Some(sender) = from.find_pod(&cluster)? else { return Ok(None) };

    let qualified = format!("{}/{name}", sender.namespace);
    let matching = request_named(resolver.agent, &[&qualified])?.cluster;
    if !named_pods(&matching, &qualified)?.is_empty() {
        return Ok(Some(EndRef::Name(qualified)));
    }

    let Some(&address) = sender.addresses.first() else { return Ok(None) };
    // This returns an error if only another project of Compose has a service of that name.
    let replicas = resolver.replicas_meant_by(address, text)?;
    Ok(replicas.first().map(|replica| EndRef::Address(replica.allocation.address)))
}

/// Returns the domain name by which policies see a destination. `None` if the text is no domain name, or that
/// of a Service, `NAME.NAMESPACE.svc`: policies see the pods to which a Service leads.
pub(super) fn domain_name(text: &str) -> Option<DomainName> {
    let name = plain_name(text);
    let is_service = name.split('.').nth(2) == Some("svc");
    if is_service { None } else { name.parse().ok() }
}

/// Returns whether a name has a namespace or a domain. The path of a network namespace has neither.
fn is_qualified(name: &str) -> bool {
    name.contains(['.', '/']) && !name.starts_with('/')
}

/// Returns whether a text is neither a qualified name, a path, nor an address.
fn is_short(text: &str) -> bool {
    !text.contains(['/', '.', ':'])
}

/// Returns the name of the pod that a text stands for. For a workload, that is one of its pods.
pub(super) fn pod_name(resolver: &Resolver<'_>, text: &str) -> CommandResult<ObjectName> {
    let name = resolver.resolve_spelling(text);
    let cluster = request_named(resolver.agent, &[&name])?.cluster;
    let exact = object_name(&name);
    if cluster.pods.contains_key(&exact) {
        return Ok(exact);
    }
    if let Some(pod) = EndRef::from(name).find_pod(&cluster)? {
        return Ok(pod.object_name());
    }

    let has_policies = !cluster.allows_everything();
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
    Err(resolver.unknown_name_error(message, text, []))
}

fn object_name(text: &str) -> ObjectName {
    let (namespace, name) = split_name(text);
    ObjectName::new(namespace, name)
}

/// Returns the overlay address of the node with this name. `None` if there is no such node, or if it has no
/// address. Returns an error if several nodes have the name.
fn node_address(resolver: &Resolver<'_>, text: &str) -> CommandResult<Option<IpAddr>> {
    let node = match resolver.node(text) {
        Ok(node) => node,
        Err(NoSuchPeer::Unknown { .. }) => return Ok(None),
        Err(error @ NoSuchPeer::Ambiguous { .. }) => return Err(CommandError::usage(error.to_string())),
    };
    Ok(resolver.status.router.peers.iter().find(|peer| peer.name == node).and_then(|peer| peer.overlay))
}
