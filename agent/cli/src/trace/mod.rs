//! `weave trace`: follows a packet from a pod or node to its destination, and says where it is lost.
//!
//! [`lookup`] finds the nodes of source and destination. Their agents then send test packets ([`Query::Send`]).
//! One travels the whole path. Pings test its parts: from each node to its pod, and from node to node. If the
//! first packet is not answered, [`firewalls`] finds the rule that drops it. [`policies`] evaluates the
//! network policies. [`evidence`] turns the results into the steps that are printed.

mod ends;
mod evidence;
mod exit;
mod firewalls;
mod lookup;
mod policies;
mod service;
mod steps;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};

use serde::de::DeserializeOwned;
use weave_os::random::random_bytes;
use weave_policy::Protocol;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode, PeerQuery};
use weave_proto::local::status::{MethodStatus, Status};
use weave_proto::peer::Query;
use weave_proto::peer::trace::{PacketContent, TracePacket, TraceReport};
use weave_settings::values::PortArg;

use self::ends::{EndKind, TraceEnd};
use self::evidence::Evidence;
use self::lookup::TracedPath;
use super::client::{AgentClient, ClientError};
use super::destination::Destination;
use super::error::{CommandError, CommandResult, Exit};
use super::terminal::{JsonArgs, Terminal};

pub(super) const LONG_ABOUT: &str = "\
Follow a packet, and say where it is lost and why.

The agents send real packets: one from end to end, as if it came from the pod, and one over each part of the path. The packet from end to \
end passes all firewalls and network policies. With a port, it requests a TCP connection, which ends at once, or is an empty UDP datagram. \
Without a port, it is a ping. If it is not answered, the command names the firewall rule that drops it or its reply.

A trace starts at a pod, container or node of any node. The exit status is 0 if the \
packet was answered, and otherwise 1.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave trace shop/web shop/db:5432
  weave trace shop/web db.shop.svc              the Service db in shop, at its first TCP port
  weave trace a1b2c3 192.0.2.7:443              from a container to an address outside
  weave trace -6 shop/web shop/db:5432          by IPv6
  weave trace node1 node2";

#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(super) struct TraceArgs {
    /// Where the packet starts: a pod (NAMESPACE/NAME), a container, an address of one, or a node
    #[arg(value_name = "FROM")]
    pub from: String,

    /// Its destination: the same, a Service (NAME.NAMESPACE.svc), a domain name in its policies, or any
    /// address. The port is PORT or PORT/UDP. An IPv6 address with a port needs brackets
    #[arg(value_name = "TO[:PORT]")]
    pub to: Destination,

    /// The destination port, if TO has none
    #[arg(value_name = "PORT")]
    pub port: Option<PortArg>,

    /// Send IPv6 packets. This is the default for an IPv6 address, and where pods or a Service have no IPv4
    #[arg(long, short = '6')]
    pub ipv6: bool,

    #[command(flatten)]
    pub output: JsonArgs,
}

impl Destination {
    /// Returns the packet to send. [`run`] refuses SCTP, so a port is either UDP or TCP.
    const fn content(&self) -> PacketContent {
        match self.port {
            None => PacketContent::Ping,
            Some(PortArg { protocol: Protocol::Udp, number, .. }) => PacketContent::Udp(number),
            Some(PortArg { number, .. }) => PacketContent::Tcp(number),
        }
    }
}

/// Time limit for the answer of another agent, in seconds. It sends a packet three times, for two seconds in
/// all.
const QUERY_TIMEOUT_SECONDS: u32 = 10;

pub(super) fn run(agent: &AgentClient, args: &TraceArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let args = &TraceArgs { to: args.to.with_port(args.port)?, ..args.clone() };
    if args.to.port.is_some_and(|port| port.protocol == Protocol::Sctp) {
        return Err(CommandError::usage("only TCP and UDP can be traced"));
    }

    let status = agent.status()?;
    let TracedPath { from, to, content } = lookup::find_both(agent, &status, args, terminal)?;
    terminal.progress("sending test packets");
    let evidence = collect(agent, &status, from, to, content);
    terminal.clear_progress();
    let evidence = evidence?;

    let mut steps = evidence::steps(&evidence);
    if let Some(route) = exit::find_route(agent, &status, &evidence)? {
        exit::add_step(&mut steps, &route, &evidence, status.membership.is_some());
    }
    if args.output.json {
        terminal.print_json(&steps::TraceDocument { answered: evidence.is_accepted(), steps: &steps })?;
    } else {
        let text = steps::text(&steps, evidence.is_accepted(), terminal.screen());
        terminal.out.write_all(text.as_bytes())?;
    }
    if evidence.is_accepted() { Ok(()) } else { Err(CommandError::Printed(Exit::Failed)) }
}

/// Has the agents of both nodes send packets, and evaluates the policies.
fn collect(
    agent: &AgentClient,
    status: &Status,
    from: TraceEnd,
    to: TraceEnd,
    content: PacketContent,
) -> CommandResult<Evidence> {
    // First, one packet travels the whole path.
    let sender = sending_peer(&from)?;
    let packet = whole_path_packet(&from, to.address, content);
    let end_to_end: TraceReport = ask(agent, sender, Query::Send(packet)).map_err(|failure| {
        let message = format!("{}: {}", from.place(), failure.message);
        ClientError::Refused(Failure { message, ..failure })
    })?;
    let firewalls = firewalls::watch(agent, status, sender, packet, &end_to_end);

    // If the destination was translated, it is a Service or a host port. The pod behind it is then the end of the path.
    let addressed = SocketAddr::new(to.address, port_of(content));
    let backend = firewalls.destination().filter(|seen| *seen != addressed).or(end_to_end.translated);
    let service = if backend.is_some() { Some(addressed) } else { None };
    let (to, content) = match backend {
        Some(pod) => (ends::with_address(status, pod.ip()), with_port(content, pod.port())),
        None => (to, content),
    };

    // Then pings test the parts of the path.
    let receiver = to.peer().filter(|&receiver| receiver != sender);
    let last_node = receiver.and_then(|receiver| node_address(status, receiver, &to));
    let node_to_node_ping = last_node.map(|address| ping(agent, sender, address));
    // This must directly follow the ping between the nodes. In a large mesh, the sender's status lists only
    // some peers, but it includes the destination of the last test packet.
    let method = receiver.and_then(|receiver| method(agent, status, sender, receiver).transpose());
    let source_pod_ping = ping_pod(agent, &from);
    let destination_pod_ping = ping_pod(agent, &to);

    let policies = policies::evaluate(agent, status, [&from, &to], content, addressed.ip()).transpose();
    Ok(Evidence {
        from,
        to,
        content,
        service,
        end_to_end,
        source_pod_ping,
        method,
        node_to_node_ping,
        destination_pod_ping,
        policies,
        firewalls,
    })
}

fn sending_peer(from: &TraceEnd) -> CommandResult<PeerName> {
    from.peer().ok_or_else(|| {
        CommandError::usage(format!(
            "{} is neither a pod nor a node, so no packet can start there; `weave policy why` says which connections from \
             outside are allowed",
            from.name
        ))
    })
}

/// Returns the packet from end to end. Its flow number gives all repetitions the same source port.
fn whole_path_packet(from: &TraceEnd, to: IpAddr, content: PacketContent) -> TracePacket {
    let pod = if matches!(from.kind, EndKind::Pod(_)) { Some(from.address) } else { None };
    TracePacket { from: pod, to, content, flow: Some(u64::from_ne_bytes(random_bytes())) }
}

/// Returns a node's address in the overlay, in the family of the destination `to`.
fn node_address(status: &Status, peer: PeerName, to: &TraceEnd) -> Option<IpAddr> {
    let ipv4 = ends::overlay_address(status, peer)?;
    if to.address.is_ipv6() { status.node.ipv6_twin(ipv4) } else { Some(ipv4) }
}

/// Lets the node of `peer` ping an address.
fn ping(agent: &AgentClient, peer: PeerName, to: IpAddr) -> Result<TraceReport, Failure> {
    let packet = TracePacket { from: None, to, content: PacketContent::Ping, flow: None };
    ask(agent, peer, Query::Send(packet))
}

/// Lets a pod's own node ping it. `None` if the end is no pod.
fn ping_pod(agent: &AgentClient, end: &TraceEnd) -> Option<Result<TraceReport, Failure>> {
    let EndKind::Pod(node) = &end.kind else { return None };
    Some(ping(agent, node.peer, end.address))
}

/// Returns the destination port. A ping has none, and gets 0.
const fn port_of(content: PacketContent) -> u16 {
    match content {
        PacketContent::Ping => 0,
        PacketContent::Tcp(port) | PacketContent::Udp(port) => port,
    }
}

const fn with_port(content: PacketContent, port: u16) -> PacketContent {
    match content {
        PacketContent::Ping => PacketContent::Ping,
        PacketContent::Tcp(_) => PacketContent::Tcp(port),
        PacketContent::Udp(_) => PacketContent::Udp(port),
    }
}

/// Returns the method that carries packets from one peer to another. `None` if the sender's status lacks it.
fn method(
    agent: &AgentClient,
    status: &Status,
    from: PeerName,
    to: PeerName,
) -> Result<Option<MethodStatus>, Failure> {
    let method_in = |status: &Status| status.router.peers.iter().find(|peer| peer.name == to)?.method.clone();
    if from == status.name {
        Ok(method_in(status))
    } else {
        Ok(method_in(&ask(agent, from, Query::Status { brief: false })?))
    }
}

/// Sends a query to one peer. Errors of the local agent also become a [`Failure`], so that a step can show them.
fn ask<T: DeserializeOwned>(agent: &AgentClient, peer: PeerName, query: Query) -> Result<T, Failure> {
    let mut received = None;
    let query = PeerQuery { peers: vec![peer], query, timeout: QUERY_TIMEOUT_SECONDS, parallel: 1 };
    agent
        .ask(query, |answer| received = Some(answer))
        .map_err(|error| Failure::new(FailureCode::Internal, error.to_string()))?;
    let answer = received.ok_or_else(|| Failure::new(FailureCode::TimedOut, "its agent did not answer"))?;
    serde_json::from_value(answer.result?)
        .map_err(|error| Failure::new(FailureCode::Internal, error.to_string()))
}
