//! Finds the ways around the policies of a container: its second network, and the ports that Docker publishes there.

use std::fmt;
use std::net::IpAddr;

use weave_policy::{ClusterState, Connection, Direction, Pod, restricts_port};
use weave_proto::PeerName;
use weave_proto::local::control::PeerQuery;
use weave_proto::peer::Query;
use weave_status::answers::policies::{FoundContainer, PublishedPort};

use super::ends::is_kubernetes;
use crate::client::{AgentClient, ClientError};

/// Time limit for the answer of the container's node, in seconds.
const TIMEOUT_SECONDS: u32 = 2;

/// A published port that leads around the ingress policies of a container.
pub(crate) struct Bypass {
    pub(super) peer: PeerName,
    node: String,
    port: PublishedPort,
}

/// A node has not reported the published ports of a container.
#[derive(Debug, thiserror::Error)]
#[error("cannot ask {node} whether Docker publishes this port: {cause}")]
pub(crate) struct UnknownPorts {
    node: String,
    cause: ClientError,
}

impl Bypass {
    /// Asks the destination's node for a published port that leads to the connection's port. `None` if there
    /// is none, or if no policy restricts that port.
    pub(crate) fn find(
        agent: &AgentClient,
        cluster: &ClusterState,
        connection: &Connection<'_>,
    ) -> Result<Option<Self>, UnknownPorts> {
        let Some(pod) = connection.destination.pod else { return Ok(None) };
        if is_kubernetes(cluster) || !restricts_port(cluster, pod, connection.protocol, connection.port) {
            return Ok(None);
        }
        let Some((peer, address)) = location(pod) else { return Ok(None) };
        let node = cluster.nodes.get(pod.node.as_str()).map_or(pod.node.as_str(), |node| node.host_name());

        let found =
            ask_node(agent, peer, address).map_err(|cause| UnknownPorts { node: node.to_owned(), cause })?;
        let port = found
            .into_iter()
            .flat_map(|container| container.published_ports)
            .find(|port| port.protocol == connection.protocol && port.in_container == connection.port);
        Ok(port.map(|port| Self { peer, node: node.to_owned(), port }))
    }
}

impl fmt::Display for Bypass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PublishedPort { on_node, protocol, .. } = self.port;
        write!(
            f,
            "Docker publishes this port as {protocol} {on_node} of {}, which bypasses the container's policies",
            self.node
        )
    }
}

/// Returns a sentence if a container has policies in this direction, and a second network in which they do not apply, or
/// if its node does not say.
pub(crate) fn second_network_note(
    agent: &AgentClient,
    cluster: &ClusterState,
    pod: &Pod,
    direction: Direction,
) -> Option<String> {
    if is_kubernetes(cluster) || cluster.policies_of(pod, direction).is_empty() {
        return None;
    }
    let (peer, address) = location(pod)?;
    match ask_node(agent, peer, address) {
        Ok(found) => found
            .iter()
            .find_map(|found| describe_second_network(pod, direction, &found.allocation.other_interfaces)),
        Err(error) => Some(format!("cannot ask whether {} has a second network: {error}", pod.object_name())),
    }
}

/// Returns `None` if there are no other `interfaces`.
pub(super) fn describe_second_network(
    pod: &Pod,
    direction: Direction,
    interfaces: &[String],
) -> Option<String> {
    let (name, interfaces) = (pod.object_name(), interfaces.join(", "));
    (!interfaces.is_empty())
        .then(|| format!("{name} has a second network ({interfaces}), in which its connections bypass the {direction} policies"))
}

/// Returns the node and the address of a running container. Without Kubernetes, its node is a peer name.
fn location(pod: &Pod) -> Option<(PeerName, IpAddr)> {
    Some((pod.node.parse().ok()?, *pod.addresses.first()?))
}

fn ask_node(
    agent: &AgentClient,
    peer: PeerName,
    address: IpAddr,
) -> Result<Vec<FoundContainer>, ClientError> {
    let query = Query::Find { container: address.to_string() };
    let query = PeerQuery { peers: vec![peer], query, timeout: TIMEOUT_SECONDS, parallel: 1 };
    let mut result = None;
    agent.ask(query, |answer| result = Some(answer.result))?;

    let json = result.ok_or_else(|| agent.malformed("it sent no answer"))?.map_err(ClientError::Refused)?;
    serde_json::from_value(json).map_err(|error| agent.malformed(error))
}
