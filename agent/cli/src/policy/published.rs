//! Finds the ports that Docker publishes for a container. Their connections bypass its policies.

use std::fmt;
use std::net::IpAddr;

use weave_policy::{ClusterState, Connection, restricts_port};
use weave_proto::PeerName;
use weave_proto::local::control::PeerQuery;
use weave_proto::peer::Query;
use weave_status::answers::policies::{FoundContainer, PublishedPort};

use super::ends::is_kubernetes;
use crate::client::AgentClient;

/// Time limit for the answer of the container's node, in seconds.
const TIMEOUT: u32 = 2;

/// A published port that leads around the ingress policies of a container.
pub(crate) struct Bypass {
    pub(super) peer: PeerName,
    node: String,
    port: PublishedPort,
}

impl Bypass {
    /// Returns the published port that leads to the connection's port. `None` also if the node does not
    /// answer.
    pub(crate) fn find(
        agent: &AgentClient,
        cluster: &ClusterState,
        connection: &Connection<'_>,
    ) -> Option<Self> {
        let pod = connection.destination.pod?;
        if is_kubernetes(cluster) || !restricts_port(cluster, pod, connection.protocol, connection.port) {
            return None;
        }

        let peer = pod.node.parse().ok()?;
        let ports = published_ports(agent, peer, *pod.addresses.first()?);
        let port = ports
            .into_iter()
            .find(|port| port.protocol == connection.protocol && port.in_container == connection.port)?;
        let node = cluster.nodes.get(pod.node.as_str()).map_or(pod.node.as_str(), |node| node.host_name());
        Some(Self { peer, node: node.to_owned(), port })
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

fn published_ports(agent: &AgentClient, peer: PeerName, address: IpAddr) -> Vec<PublishedPort> {
    let query = Query::Find { container: address.to_string() };
    let mut found: Vec<FoundContainer> = Vec::new();
    // The ports only add a note to an answer, so a failed query must not fail the command.
    let _ = agent.ask(PeerQuery { peers: vec![peer], query, timeout: TIMEOUT, parallel: 1 }, |answer| {
        if let Ok(document) = answer.result {
            found = serde_json::from_value(document).unwrap_or_default();
        }
    });
    found.into_iter().flat_map(|container| container.published_ports).collect()
}
