//! Explains connections of outside hosts. The node by which they enter gives them its own address before
//! another node sees them.

use std::net::IpAddr;

use weave_policy::{Connection, Endpoint, evaluate};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::Status;
use weave_proto::text::abridged;
use weave_settings::table::NO_GATEWAY;
use weave_settings::values::parse_switch;

use super::ends::{Objects, is_kubernetes};
use super::exposure::node_status;
use super::question::Question;
use crate::error::{CommandError, CommandResult};
use crate::resolver::Resolver;
use crate::settings::SettingsError;

/// The most nodes that a note names.
const MAX_NAMED: usize = 5;

/// Parses an address outside the pod CIDRs. `None` for a name, and for an address inside them.
fn outside_address(status: &Status, text: &str) -> Option<IpAddr> {
    let address = text.parse().ok()?;
    let mut ranges = status.ipam.iter().map(|ipam| ipam.range).chain(status.node.ipv6_range);
    if ranges.any(|range| range.contains(address)) { None } else { Some(address) }
}

/// Returns the address in the mesh of the node `via`, in the family of the outside host `from`.
pub(super) fn entry_address(resolver: &Resolver<'_>, via: &str, from: &str) -> CommandResult<IpAddr> {
    let status = resolver.status;
    let Some(client) = outside_address(status, from) else {
        return Err(CommandError::usage("with --via, FROM must be an address outside the pod CIDR"));
    };
    let node = resolver.node(via)?;
    let mut address = status.router.peers.iter().find(|peer| peer.name == node).and_then(|peer| peer.overlay);
    if client.is_ipv6() {
        address = address.and_then(|address| status.node.ipv6_twin(address));
    }
    address.ok_or_else(|| CommandError::not_ready(format!("{via} has no address of this family in the mesh")))
}

/// Whether a node routes an outside host's packets to pods.
pub(super) enum Routing {
    Gateway,
    Closed,
    /// The node is offline, or shows its settings only to the admin node and the flow readers.
    Unknown {
        reason: SettingsError,
    },
}

/// Asks the node's own agent, which knows the setting that is in force.
pub(super) fn routing(resolver: &Resolver<'_>, via: &str, from: &str) -> CommandResult<Routing> {
    let node = resolver.node(via)?;
    let answer = crate::settings::ask(resolver.agent, vec![node])?.remove(&node);
    let answer = answer.ok_or_else(|| resolver.agent.malformed("it sent no answer"))?;
    let settings = match answer {
        Ok(settings) => settings,
        Err(reason) => return Ok(Routing::Unknown { reason }),
    };
    // An agent without the setting is always a gateway.
    let Some(no_gateway) = settings.get(NO_GATEWAY.name) else { return Ok(Routing::Gateway) };
    if parse_switch(&no_gateway.decision.chosen.value) != Ok(true) {
        return Ok(Routing::Gateway);
    }
    let networks = node_status(resolver, node)?.map(|node| node.gateway_clients).unwrap_or_default();
    let is_client = from.parse().is_ok_and(|from| networks.iter().any(|network| network.contains(from)));
    Ok(if is_client { Routing::Gateway } else { Routing::Closed })
}

/// Returns whether the destination's policies see the address `entry` in place of the client's.
pub(super) fn hides_client(
    objects: &Objects<'_>,
    question: &Question<'_>,
    entry: IpAddr,
) -> CommandResult<bool> {
    let node = objects.cluster.endpoint(entry).node.map(|node| node.name.as_str());
    let destinations = objects.destinations(question.to, None, question.port)?;
    Ok(destinations.iter().filter_map(|end| end.endpoint.pod).any(|pod| Some(pod.node.as_str()) != node))
}

/// Returns a note if an outside host gets the opposite answer when it enters by another node than that of the
/// destination.
pub(super) fn note_about_other_nodes(
    resolver: &Resolver<'_>,
    objects: &Objects<'_>,
    question: &Question<'_>,
) -> CommandResult<Option<String>> {
    let Some(client) = outside_address(resolver.status, question.from) else { return Ok(None) };
    let destinations = objects.destinations(question.to, None, question.port)?;
    let Some(pod) = destinations.first().and_then(|end| end.endpoint.pod) else { return Ok(None) };
    // A cluster's Service decides whether its clients keep their addresses.
    if is_kubernetes(objects.cluster) {
        return Ok(None);
    }

    let direct = Connection {
        source: objects.cluster.endpoint(client),
        destination: pod.into(),
        protocol: question.port.protocol,
        port: question.port.number,
    };
    let is_allowed = evaluate(objects.cluster, &direct).is_allowed();

    let nodes =
        resolver.agent.policies(PodSelection::Workloads(vec![pod.namespace.to_string()]))?.cluster.nodes;
    let mut differing = Vec::new();
    for node in nodes.values().filter(|node| node.name != *pod.node) {
        let Some(&address) = node.addresses.iter().find(|address| address.is_ipv6() == client.is_ipv6())
        else {
            continue;
        };
        let source = Endpoint { node: Some(node), address: Some(address), ..Endpoint::default() };
        if evaluate(objects.cluster, &Connection { source, ..direct }).is_allowed() != is_allowed {
            differing.push(node.host_name());
        }
    }

    if differing.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "this answer holds only if the host enters by the container's own node. Through a gateway or a forwarded port on {}, it has \
         that node's address, and the connection is {}. Ask with --via NODE, and for a port also with --forwarded",
        abridged(differing, MAX_NAMED),
        if is_allowed { "denied" } else { "ALLOWED" }
    )))
}
