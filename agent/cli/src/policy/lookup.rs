//! Translates the names that the operator writes to those by which the agent's policies know containers.
//!
//! The policies know a container as `NAMESPACE/NAME`, and by its address. The operator can also write its ID or
//! one of its DNS names. Only the [`Resolver`] finds these.

use std::net::IpAddr;

use weave_policy::{ClusterState, ObjectName, Pod};
use weave_proto::local::control::PodSelection;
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
    // An agent of 0.2.0 finds a name only with its namespace.
    let spellings = names.iter().flat_map(|&name| [name.to_owned(), format!("default/{name}")]);
    Ok(agent.policies(PodSelection::Named(spellings.collect()))?)
}

/// Returns a text by which the policies know a container. They lack its ID and its DNS names, so these become
/// its address.
pub(super) fn name_in_policies(resolver: &Resolver<'_>, text: &str) -> CommandResult<String> {
    let name = resolver.normalise(text);
    if name.parse::<IpAddr>().is_ok() {
        return Ok(name);
    }

    let cluster = request_named(resolver.agent, &[&name])?.cluster;
    // In Kubernetes, the policies know all names with a dot or a namespace. They do not know the path of a
    // network namespace, which also has slashes.
    let is_path = name.starts_with('/');
    let is_known_form = is_kubernetes(&cluster) && name.contains(['.', '/']) && !is_path;
    if is_known_form || cluster.policies.is_empty() || !named_pods(&cluster, &name)?.is_empty() {
        return Ok(name);
    }

    let address = match resolver.replicas(text)?.first() {
        Some(container) => Some(container.allocation.address),
        None => node_address(resolver, text)?,
    };
    Ok(address.map_or(name, |address| address.to_string()))
}

/// As [`name_in_policies`], for a destination. Without Kubernetes, a short name means what it means to the
/// sender.
pub(super) fn destination_in_policies(
    resolver: &Resolver<'_>,
    from: &str,
    text: &str,
) -> CommandResult<String> {
    let name = resolver.normalise(text);
    let cluster = request_named(resolver.agent, &[from])?.cluster;
    // A short name has no namespace and no domain, and is no address.
    let is_short = !name.contains(['/', '.', ':']);
    if !is_short || is_kubernetes(&cluster) || cluster.policies.is_empty() {
        return name_in_policies(resolver, text);
    }

    let Some(sender) = find_pod(&cluster, from)? else { return name_in_policies(resolver, text) };
    let own = format!("{}/{name}", sender.namespace);
    if !named_pods(&request_named(resolver.agent, &[&own])?.cluster, &own)?.is_empty() {
        return Ok(own);
    }

    // This returns an error if only another project of Compose has a service of that name.
    if let Some(&address) = sender.addresses.first()
        && let Some(found) = resolver.replicas_for(address, text)?.first()
    {
        return Ok(found.allocation.address.to_string());
    }
    name_in_policies(resolver, text)
}

/// Returns the name of the pod that a text stands for. For a workload, that is one of its pods.
pub(super) fn pod_name(resolver: &Resolver<'_>, text: &str) -> CommandResult<ObjectName> {
    let name = resolver.normalise(text);
    let cluster = request_named(resolver.agent, &[&name])?.cluster;
    if cluster.pods.contains_key(&object_name(&name)) {
        return Ok(object_name(&name));
    }
    if let Some(pod) = find_pod(&cluster, &name)? {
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
    Err(resolver.unknown_name_error(message, text, []))
}

/// Returns the pod with this address, or the first one that matches this name.
fn find_pod<'a>(cluster: &'a ClusterState, text: &str) -> CommandResult<Option<&'a Pod>> {
    match text.parse() {
        Ok(address) => Ok(cluster.endpoint(address).pod),
        Err(_) => Ok(named_pods(cluster, text)?.first().copied()),
    }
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
