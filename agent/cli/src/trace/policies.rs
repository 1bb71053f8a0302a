//! Evaluates the network policies for the packet of `weave trace`.

use std::net::IpAddr;

use weave_policy::{ClusterState, Connection, Decision, Direction, Endpoint, Protocol};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::Status;
use weave_proto::peer::trace::PacketContent;
use weave_status::answers::policies::PolicyObjects;
use weave_status::peers::is_node_address;

use super::ends::TraceEnd;
use super::port_of;
use crate::client::{AgentClient, ClientError};
use crate::policy::{Bypass, Judgement, find_secondary_addresses, second_network_note};
use crate::resolver::Resolver;

/// What the policies decide on the packet, with the reason for each direction.
#[derive(Debug)]
pub(super) struct PolicyVerdict {
    pub(super) decision: PolicyDecision,
    pub(super) egress: String,
    pub(super) ingress: String,
    /// The DNS lookup or the change of networks that would allow the connection.
    pub(super) hint: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PolicyDecision {
    Allowed,
    /// The decision depends on a DNS lookup or a host port of which this node does not know.
    Uncertain,
    Denied,
}

/// Returns the decisions of the network policies. `None` if there are no policies and no separate networks.
/// `addressed` is where the packet was sent, before any translation.
///
/// # Errors
/// Returns an error if the agent may have policies, but has not sent them.
pub(super) fn evaluate(
    agent: &AgentClient,
    status: &Status,
    [from, to]: [&TraceEnd; 2],
    content: PacketContent,
    addressed: IpAddr,
) -> Result<Option<PolicyVerdict>, ClientError> {
    let addresses =
        [from.address, status.node.to_ipv4(from.address), to.address, status.node.to_ipv4(to.address)];
    let pods = PodSelection::Named(addresses.iter().map(IpAddr::to_string).collect());
    let Some(PolicyObjects { mut cluster, resolved, .. }) = agent.enforced_policies(pods)? else {
        return Ok(None);
    };
    if cluster.allows_everything() {
        return Ok(None);
    }

    let ends = [from, to].map(|end| status.node.to_ipv4(end.address).to_string());
    let secondary =
        find_secondary_addresses(&Resolver::new(agent, status), &mut cluster, &[&ends[0], &ends[1]])?;
    let cluster = &cluster;

    let connection = Connection {
        source: endpoint(cluster, status, from.address),
        destination: endpoint(cluster, status, to.address),
        protocol: match content {
            PacketContent::Ping => Protocol::Other,
            PacketContent::Tcp(_) => Protocol::Tcp,
            PacketContent::Udp(_) => Protocol::Udp,
        },
        port: port_of(content),
    };
    let Judgement { mut verdict, mut hint, is_uncertain } = secondary.judge(cluster, &resolved, &connection);
    // A published port is open to the containers of other networks.
    let is_published = addressed != to.address && endpoint(cluster, status, addressed).pod.is_none();
    if is_published && matches!(verdict.ingress, Decision::Separated(_)) {
        verdict.ingress = Decision::Unrestricted;
        hint = hint.filter(|_| !verdict.is_allowed());
    }

    let second_network = |end: &Endpoint<'_>, direction| {
        let note = end.pod.and_then(|pod| second_network_note(agent, cluster, pod, direction));
        note.map(|note| format!("; but {note}")).unwrap_or_default()
    };
    let mut egress = verdict.egress.to_string();
    if !verdict.egress.is_allowed() {
        egress += &second_network(&connection.source, Direction::Egress);
    }
    let mut ingress = verdict.ingress.to_string();
    if !verdict.ingress.is_allowed() {
        match Bypass::find(agent, cluster, &connection) {
            Ok(None) => ingress += &second_network(&connection.destination, Direction::Ingress),
            Ok(Some(bypass)) => ingress += &format!("; but {bypass}"),
            Err(error) => ingress += &format!("; {error}"),
        }
    }
    let decision = if verdict.is_allowed() && may_be_host_port(status, to, content) {
        ingress = "unknown if a host port of this node leads to a container".to_owned();
        PolicyDecision::Uncertain
    } else if verdict.is_allowed() {
        PolicyDecision::Allowed
    } else if is_uncertain {
        PolicyDecision::Uncertain
    } else {
        PolicyDecision::Denied
    };
    Ok(Some(PolicyVerdict { decision, egress, ingress, hint }))
}

/// Returns whether the packet goes to a port of a node outside the overlay, where no agent has watched it.
fn may_be_host_port(status: &Status, to: &TraceEnd, content: PacketContent) -> bool {
    content != PacketContent::Ping && to.peer().is_none() && is_node_address(status, to.address)
}

/// Returns what the policies know about an address. The API server may report only one of a pod's addresses,
/// so an IPv6 address is also looked up by the IPv4 address from which it is derived.
fn endpoint<'a>(cluster: &'a ClusterState, status: &Status, address: IpAddr) -> Endpoint<'a> {
    let found = cluster.endpoint(address);
    let twin = cluster.endpoint(status.node.to_ipv4(address));
    Endpoint { pod: found.pod.or(twin.pod), node: found.node.or(twin.node), ..found }
}
