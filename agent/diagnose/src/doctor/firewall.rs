//! The check of `weave doctor` for firewalls that keep other nodes away from the agent's ports.
//!
//! Test packets show whether this node's firewall accepts the ports. They do not have the addresses of other
//! nodes. So dropped ones are a problem only if the running agent misses packets, too.

use weave_kernel::Netlink;
use weave_node::firewall::foreign::{self, ForeignChain};
use weave_node::firewall::{Verdict, advice, probe_ports};
use weave_node::net::mtu;
use weave_proto::local::status::{ProblemCategory, Status};
use weave_status::problems::DAMAGED_PATH_REMEDY;

use super::{Finding, Node};

const CHECK: &str = "firewall";
const LOST: &str = "packets between this node and others are lost";

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let chains = Netlink::open_netfilter().and_then(|netfilter| foreign::input_chains(&netfilter));
    match chains {
        Ok(chains) => vec![examine(node, &chains)],
        Err(error) => vec![Finding::from_error(CHECK, error.to_string())],
    }
}

fn examine(node: &Node, chains: &[ForeignChain]) -> Finding {
    let status = node.agent.status();
    if status.is_some_and(|status| !misses_packets(status) && receives_expected_connections(status)) {
        return Finding::ok(CHECK, "the agent misses no packets of other nodes");
    }

    let uplink = uplink(node);
    let suspects: Vec<_> = chains.iter().filter(|chain| chain.can_drop()).collect();
    let dropping = dropping_chains(node, uplink.as_deref(), &suspects);
    if dropping.is_empty() {
        open_ports_finding(node, &suspects)
    } else {
        closed_ports_finding(node, uplink.as_deref(), &dropping)
    }
}

/// Returns the device that leads to other nodes. If that cannot be found, the check sends no test packets,
/// and judges the chains by their policies.
fn uplink(node: &Node) -> Option<String> {
    let mut peers = Vec::new();
    if let Some(status) = node.agent.status() {
        peers.extend(status.router.connections.iter().map(|link| link.address.ip()));
    }
    match mtu::underlay(node.names, &peers) {
        Ok(underlay) => underlay.device,
        Err(error) => {
            tracing::debug!(%error, "cannot find the device that leads to other nodes");
            None
        }
    }
}

/// Describes a node whose ports seem open. `suspects` are the chains that can drop any packets.
fn open_ports_finding(node: &Node, suspects: &[&ForeignChain]) -> Finding {
    let ports = node.port_list();
    if !node.agent.status().is_some_and(misses_packets) {
        return Finding::ok(CHECK, format!("none on this node closes UDP {ports}"));
    }

    let mut text = LOST.to_owned();
    if !suspects.is_empty() {
        text += &format!(". If this node drops them, a rule does so in: {}", chain_names(suspects));
    }
    let remedy = format!(
        "UDP {ports} are open on this node, unless a rule treats certain addresses differently. If the other nodes are \
         switched on, run `weave doctor` there, and let these ports pass in the network between them"
    );
    Finding::warning(CHECK, text, remedy)
}

/// Describes a node whose ports the `dropping` chains probably close.
fn closed_ports_finding(node: &Node, uplink: Option<&str>, dropping: &[&ForeignChain]) -> Finding {
    let status = node.agent.status();
    let names = chain_names(dropping);
    let remedy = remedy(node, uplink, dropping);
    if !status.is_some_and(misses_packets) {
        let ports = node.port_list();
        let text = format!("this node's firewall may keep other nodes away from UDP {ports}: {names}");
        return Finding::warning(CHECK, text, format!("unless a rule accepts their addresses, {remedy}"));
    }

    let text = format!("{LOST}, and this node's firewall may drop them: {names}");
    // If the ports are open to one node, the other nodes may only be switched off.
    if status.is_some_and(has_unblocked_path) {
        return Finding::warning(CHECK, text, format!("if all nodes run, {remedy}"));
    }
    Finding::problem(CHECK, text, remedy)
}

/// Returns whether the agent has a problem that a firewall can cause. A peer that refuses a connection has
/// answered, so its port is open.
pub(super) fn misses_packets(status: &Status) -> bool {
    let links = &status.router.connections;
    let has_silent_dial = links.iter().any(|link| link.unanswered);
    let has_refusal = links.iter().any(|link| link.other_secret || link.revoked);
    status.problems.iter().any(|problem| {
        let category = problem.category;
        let is_blocked = problem.remedy.as_deref() != Some(DAMAGED_PATH_REMEDY);
        category == ProblemCategory::NoPath
            || (category == ProblemCategory::SlowPath && is_blocked)
            || (category == ProblemCategory::FailedConnections && has_silent_dial)
            || (category == ProblemCategory::UnreachablePeers && (has_silent_dial || !has_refusal))
    })
}

/// Returns whether another node has dialled this agent. Without that, the agent cannot know whether it misses
/// packets. Behind NAT or a proxy, it expects no such connection, so an outbound one is enough.
fn receives_expected_connections(status: &Status) -> bool {
    let links = &status.router.connections;
    let only_dials = status.router.nat.is_some() || links.iter().any(|link| link.tcp);
    links.iter().any(|link| (only_dials || !link.outbound) && link.peer.is_some())
}

/// Returns those of the `suspects` that probably close the agent's ports.
fn dropping_chains<'a>(
    node: &Node,
    uplink: Option<&str>,
    suspects: &[&'a ForeignChain],
) -> Vec<&'a ForeignChain> {
    if suspects.is_empty() {
        return Vec::new();
    }
    let by_default: Vec<_> = suspects.iter().copied().filter(|chain| chain.drops_by_default()).collect();
    // Without a verdict, the chains that drop by default are the best guess.
    let Some(device) = uplink else { return by_default };
    match probe_ports(device, node.ports().into_iter().flatten()) {
        Ok(Verdict::Passed) => Vec::new(),
        // No chain's policy explains the drop, so a rule in any of the suspects has caused it.
        Ok(Verdict::Dropped(_)) if by_default.is_empty() => suspects.to_vec(),
        Ok(Verdict::Dropped(_) | Verdict::Lost) => by_default,
        Err(error) => {
            tracing::debug!(%error, device, "cannot probe the agent's ports");
            by_default
        }
    }
}

fn chain_names(chains: &[&ForeignChain]) -> String {
    chains.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Says how to open the agent's ports in these chains.
fn remedy(node: &Node, uplink: Option<&str>, chains: &[&ForeignChain]) -> String {
    let mut needed: Vec<_> =
        node.ports().into_iter().map(|ports| (advice::PortProtocol::Udp, ports)).collect();
    if let Some(port) = node.agent.status().and_then(|status| status.router.tcp_port) {
        needed.push((advice::PortProtocol::Tcp, port..=port));
    }

    let mut commands = Vec::new();
    for (protocol, ports) in needed {
        for chain in chains {
            commands.push(format!("`{}`", advice::open_ports_command(chain, uplink, protocol, &ports)));
        }
    }

    let is_saved = chains.iter().all(|chain| chain.manager().is_some());
    let saving = if is_saved { "" } else { ", and save the rule for the next boot" };
    format!("accept the agent's ports{saving}: {}", commands.join(", "))
}

/// Returns whether any peer is reached directly, with no blocked transport. Only peers with a control
/// connection count, because the last probes of the others may be old.
fn has_unblocked_path(status: &Status) -> bool {
    let is_linked = |name| status.router.connections.iter().any(|link| link.peer == Some(name));
    let peers = status.router.peers.iter().filter(|peer| peer.reachable && is_linked(peer.name));
    let mut paths = peers.filter_map(|peer| peer.method.as_ref());
    paths.any(|path| path.round_trip_us.is_some() && path.via.is_none() && path.blocked.is_empty())
}
