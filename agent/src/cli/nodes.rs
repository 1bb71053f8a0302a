//! `weave nodes`: lists the nodes of the mesh, and this node's path to each.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Serialize;
use weave_base::time::unix_time;
use weave_proto::local::control::{FailureCode, PeerAnswer, PeerQuery};
use weave_proto::local::status::{MethodName, Status};
use weave_proto::peer::Query;
use weave_proto::{Ipv6Range, PeerName};

use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::terminal::{JsonArgs, Terminal};
use crate::status::peers::host_names;
use crate::status::render::Table;

/// How long a node may take to send its version, in seconds.
const QUERY_TIMEOUT: u32 = 3;
/// The number of nodes that are asked at the same time.
const PARALLEL_QUERIES: u32 = 32;
/// A longer version is cut, so that one node cannot make the table unreadable.
const MAX_VERSION_LENGTH: usize = 32;

pub(super) const LONG_ABOUT: &str = "\
List the nodes of the mesh, this one first. A node is online if this node's agent reaches its agent. PATH, ENCRYPTED and \
ROUND-TRIP describe how packets travel from this node to that one; `weave check` tests all other pairs, too. \
An offline node is listed until `weave rmpeer` removes it.";

/// One row of the table.
#[derive(Debug, Serialize)]
struct Node {
    name: String,
    peer: PeerName,
    local: bool,
    addresses: Vec<IpAddr>,
    underlay: Option<IpAddr>,
    online: bool,
    last_seen: Option<u64>,
    /// `None` for this node, and if the node is offline or has no path.
    path: Option<NodePath>,
    version: Option<String>,
}

#[derive(Debug, Serialize)]
struct NodePath {
    method: MethodName,
    /// The name of the relay.
    via: Option<String>,
    encrypted: bool,
    round_trip_us: Option<u64>,
}

pub(super) fn run(agent: &AgentClient, output: &JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let status = agent.status()?;
    let nodes = list_nodes(&status, &ask_versions(agent, &status)?);
    if output.json {
        return terminal.print_json(&nodes);
    }
    write!(terminal.out, "{}", table(&nodes, unix_time()))?;
    if !status.problems.is_empty() {
        writeln!(terminal.err, "weave: there are problems, which `weave status` explains")?;
    }
    Ok(())
}

/// Returns the versions of this agent and of those that answer.
fn ask_versions(agent: &AgentClient, status: &Status) -> Result<BTreeMap<PeerName, String>, CommandError> {
    let mut versions = BTreeMap::from([(status.name, status.version.clone())]);
    let others = status.router.peers.iter().filter(|peer| peer.reachable && peer.name != status.name);
    let mut remaining: Vec<_> = others.map(|peer| peer.name).collect();
    // An agent of 0.2.0 has its version only in the status, which is much longer.
    for (query, pointer) in [(Query::Version {}, ""), (Query::Status {}, "/version")] {
        let peers = std::mem::take(&mut remaining);
        let query = PeerQuery { peers, query, timeout: QUERY_TIMEOUT, parallel: PARALLEL_QUERIES };
        agent.ask(query, |PeerAnswer { peer, result }| match result {
            Ok(answer) => {
                if let Some(version) = answer.pointer(pointer).and_then(|value| value.as_str()) {
                    versions.insert(peer, version.chars().take(MAX_VERSION_LENGTH).collect());
                }
            }
            Err(failure) if failure.code == FailureCode::Unsupported => remaining.push(peer),
            Err(_) => {}
        })?;
    }
    Ok(versions)
}

fn list_nodes(status: &Status, versions: &BTreeMap<PeerName, String>) -> Vec<Node> {
    let names = host_names(status);
    let underlay = underlay_addresses(status);
    let peers: BTreeMap<_, _> = status.router.peers.iter().map(|peer| (peer.name, peer)).collect();
    let absent_peers: BTreeMap<_, _> =
        status.router.absent_peers.iter().map(|peer| (peer.name, peer)).collect();
    let ipv6_range = status.node.ipv6_range.and_then(|range| Ipv6Range::try_from(range).ok());
    let mut nodes = Vec::new();
    for (&peer, name) in &names {
        let online = peers.get(&peer).filter(|peer| peer.reachable);
        let absent = absent_peers.get(&peer);
        let ipv4 = peers.get(&peer).and_then(|peer| peer.overlay).or_else(|| absent?.overlay);
        let ipv6 = ipv4.and_then(|address| ipv6_range?.address(address)).map(IpAddr::from);
        let method = online.and_then(|peer| peer.method.as_ref()).filter(|method| method.has_path());
        nodes.push(Node {
            name: name.clone(),
            peer,
            local: peer == status.name,
            addresses: ipv4.into_iter().chain(ipv6).collect(),
            underlay: underlay.get(&peer).copied().or_else(|| absent?.underlay),
            online: online.is_some(),
            last_seen: absent.and_then(|peer| peer.last_seen),
            path: method.map(|method| NodePath {
                method: method.name,
                via: method.via.and_then(|relay| names.get(&relay).cloned()),
                encrypted: method.encrypted,
                round_trip_us: method.round_trip_us,
            }),
            version: versions.get(&peer).cloned(),
        });
    }
    nodes.sort_by_cached_key(|node| (!node.local, node.name.clone()));
    nodes
}

/// Returns the address at which a neighbour sees each peer. This node's own links come first in the status, and win.
fn underlay_addresses(status: &Status) -> BTreeMap<PeerName, IpAddr> {
    let mut addresses = BTreeMap::new();
    let links = status.router.peers.iter().filter(|peer| peer.reachable).flat_map(|peer| peer.links.iter());
    // A link by TCP has the port 0, and no real address.
    for link in links.filter(|link| link.address.port() != 0) {
        addresses.entry(link.peer).or_insert_with(|| link.address.ip());
    }
    addresses
}

fn table(nodes: &[Node], now: u64) -> Table {
    let mut table = Table::default();
    table.row(
        ["NAME", "ADDRESS", "UNDERLAY", "STATE", "PATH", "ENCRYPTED", "ROUND-TRIP", "VERSION"]
            .map(str::to_owned),
    );
    for node in nodes {
        let addresses: Vec<_> = node.addresses.iter().map(IpAddr::to_string).collect();
        let path = node.path.as_ref();
        let cells = [
            Some(node.name.clone()),
            (!addresses.is_empty()).then(|| addresses.join(",")),
            node.underlay.map(|address| address.to_string()),
            Some(state_text(node, now)),
            path_text(node),
            path.map(|path| if path.encrypted { "yes" } else { "no" }.to_owned()),
            path.and_then(|path| path.round_trip_us)
                .map(|micros| format!("{:.1} ms", micros as f64 / 1000.0)),
            node.version.clone(),
        ];
        table.row(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
    }
    table
}

fn state_text(node: &Node, now: u64) -> String {
    if node.local {
        "this node".to_owned()
    } else if node.online {
        "online".to_owned()
    } else if let Some(time) = node.last_seen {
        format!("offline, seen {} ago", rounded_age(now.saturating_sub(time)))
    } else {
        "offline".to_owned()
    }
}

fn path_text(node: &Node) -> Option<String> {
    match &node.path {
        Some(NodePath { via: Some(relay), .. }) => Some(format!("relay {relay}")),
        Some(path) => Some(path.method.to_string()),
        None => (node.online && !node.local).then(|| "none".to_owned()),
    }
}

/// Returns a time in the largest unit of which it has at least two.
fn rounded_age(seconds: u64) -> String {
    let units = [(86_400, "days"), (3600, "h"), (60, "min")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / length)
}
