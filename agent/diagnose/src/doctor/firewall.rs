//! The check of `weave doctor` for firewalls that keep other nodes away from the agent's ports.
//!
//! Test packets show whether this node's firewall accepts the ports. They do not have the addresses of other nodes. So dropped
//! ones are a problem only if the running agent misses packets, too.

use weave_kernel::Netlink;
use weave_node::firewall::foreign::{self, ForeignChain};
use weave_node::firewall::{Verdict, advice, probe_ports};
use weave_node::net::mtu;
use weave_proto::local::status::{ProblemCategory, Status};

use super::{Finding, Node};

const CHECK: &str = "firewall";
const LOST: &str = "packets between this node and others are lost";

/// The problems of a running agent that a firewall can cause.
const BLOCKED: [ProblemCategory; 4] = [
    ProblemCategory::NoPath,
    ProblemCategory::UnreachablePeers,
    ProblemCategory::FailedConnections,
    ProblemCategory::SlowPath,
];

pub(super) fn check(node: &Node) -> Vec<Finding> {
    vec![match Netlink::open_netfilter().and_then(|it| foreign::input_chains(&it)) {
        Ok(chains) => examine(node, &chains),
        Err(error) => Finding::from_error(CHECK, error.to_string()),
    }]
}

fn examine(node: &Node, chains: &[ForeignChain]) -> Finding {
    let links = || node.status.iter().flat_map(|status| &status.router.connections);
    let misses_packets =
        node.status.iter().flat_map(|it| &it.problems).any(|it| BLOCKED.contains(&it.category));
    // An agent that no other node has dialled cannot know whether it misses any. Behind NAT or a proxy, it expects none.
    let only_dials = node.status.iter().any(|it| it.router.nat.is_some()) || links().any(|link| link.tcp);
    if !misses_packets && links().any(|link| (only_dials || !link.outbound) && link.peer.is_some()) {
        return Finding::ok(CHECK, "the agent misses no packets of other nodes");
    }
    let peers: Vec<_> = links().map(|link| link.address.ip()).collect();
    let uplink = mtu::underlay(node.names, &peers).ok().and_then(|underlay| underlay.device);
    let suspects: Vec<_> = chains.iter().filter(|chain| chain.can_drop()).collect();
    let dropping = dropping_chains(node, uplink.as_deref(), &suspects);
    let ports = node.port_list();
    if dropping.is_empty() {
        if !misses_packets {
            return Finding::ok(CHECK, format!("none on this node closes UDP {ports}"));
        }
        let mut text = LOST.to_owned();
        if !suspects.is_empty() {
            text += &format!(". If this node drops them, a rule does so in: {}", chain_names(&suspects));
        }
        let remedy = format!(
            "UDP {ports} are open on this node, unless a rule treats certain addresses differently. If the other nodes are \
             switched on, run `weave doctor` there, and let these ports pass in the network between them"
        );
        return Finding::warning(CHECK, text, remedy);
    }
    let names = chain_names(&dropping);
    let remedy = remedy(node, uplink.as_deref(), &dropping);
    if !misses_packets {
        let text = format!("this node's firewall may keep other nodes away from UDP {ports}: {names}");
        return Finding::warning(CHECK, text, format!("unless a rule accepts their addresses, {remedy}"));
    }
    let text = format!("{LOST}, and this node's firewall may drop them: {names}");
    // If the ports are open to one node, the other nodes may only be switched off.
    if node.status.as_ref().is_some_and(has_unblocked_path) {
        return Finding::warning(CHECK, text, format!("if all nodes run, {remedy}"));
    }
    Finding::problem(CHECK, text, remedy)
}

/// Returns those of the `suspects` that probably close the agent's ports.
fn dropping_chains<'a>(
    node: &Node,
    uplink: Option<&str>,
    suspects: &[&'a ForeignChain],
) -> Vec<&'a ForeignChain> {
    let by_default: Vec<_> = suspects.iter().copied().filter(|chain| chain.drops_by_default()).collect();
    let verdict = match uplink {
        Some(device) if !suspects.is_empty() => probe_ports(device, node.ports().into_iter().flatten()).ok(),
        _ => None,
    };
    match verdict {
        Some(Verdict::Passed) => Vec::new(),
        Some(Verdict::Dropped) if by_default.is_empty() => suspects.to_vec(),
        Some(Verdict::Dropped | Verdict::Lost) | None => by_default,
    }
}

fn chain_names(chains: &[&ForeignChain]) -> String {
    chains.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Says how to open the agent's ports in these chains.
fn remedy(node: &Node, uplink: Option<&str>, chains: &[&ForeignChain]) -> String {
    let tcp = node.status.as_ref().and_then(|status| status.router.tcp_port).map(|port| ("tcp", port..=port));
    let mut commands = Vec::new();
    for (protocol, ports) in node.ports().into_iter().map(|ports| ("udp", ports)).chain(tcp) {
        commands.extend(
            chains.iter().map(|it| format!("`{}`", advice::open_ports(it, uplink, protocol, &ports))),
        );
    }
    let is_saved = chains.iter().all(|chain| chain.manager().is_some());
    let saving = if is_saved { "" } else { ", and save the rule for the next boot" };
    format!("accept the agent's ports{saving}: {}", commands.join(", "))
}

/// Returns whether the fastest method works with any neighbour. The last probe of another peer may be old.
fn has_unblocked_path(status: &Status) -> bool {
    let is_linked = |name| status.router.connections.iter().any(|it| it.peer == Some(name));
    let peers = status.router.peers.iter().filter(|peer| peer.reachable && is_linked(peer.name));
    let mut paths = peers.filter_map(|peer| peer.method.as_ref());
    paths.any(|path| path.round_trip_us.is_some() && path.via.is_none() && path.blocked.is_empty())
}
