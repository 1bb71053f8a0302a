//! `weave nodes`: lists the nodes of the mesh, and this node's path to each.

mod columns;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;

use clap::Args;
use serde::Serialize;
use weave_os::time::unix_time;
use weave_proto::local::members::AbsenceMark;
use weave_proto::local::status::{LossStatus, MethodName, Status};
use weave_proto::text::{abridged, abridged_with};
use weave_proto::{Ipv6Range, PeerName};
use weave_status::absence::marks;
use weave_status::answers::health::NodeHealth;
use weave_status::peers::{host_names, is_revoked, locked_membership, member_names, reachable_peers};
use weave_status::render::clean_lines;

use self::columns::table;
pub(super) use self::columns::{Columns, screen_rows};
use super::client::AgentClient;
use super::error::CommandResult;
use super::health::{self, MeshHealth, SharedProblem};
use super::terminal::{JsonArgs, Terminal};

/// The most nodes that the text names for one problem. The JSON has all.
const MAX_NAMED: usize = 5;
/// The most problems that the text lists.
const MAX_PROBLEMS: usize = 32;

pub(super) const LONG_ABOUT: &str = "\
List the nodes of the mesh, this one first. A node is online if this node's agent reaches its agent. The path, its \
encryption and its latency are those from this node to that one; `weave check` tests all other pairs, too. \
The packet loss is that of round trips in the last two minutes, and is shown only for paths with traffic. \
Each online node is asked for its problems, which follow the table on standard error.

An offline node is listed until `weave rmpeer` removes it, or `weave revoke` in a locked mesh. With --verbose or in a pipe, \
such a mesh also shows the time of each admission in UTC, and its invitation.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub(super) struct NodesArgs {
    /// On a terminal, show all columns in the format that a pipe gets
    #[arg(long, short)]
    verbose: bool,

    #[command(flatten)]
    output: JsonArgs,
}

/// One row of the table.
#[derive(Debug, Serialize)]
pub(super) struct Node {
    name: String,
    peer: PeerName,
    local: bool,
    addresses: Vec<IpAddr>,
    underlay: Option<IpAddr>,
    online: bool,
    /// When an offline node was last reachable, in seconds since 1970.
    last_seen: Option<u64>,
    /// `None` for this node, and if the node is offline or has no path.
    path: Option<NodePath>,
    #[serde(flatten)]
    health: NodeHealth,
    /// `None` unless the node is a member of a locked mesh.
    member: Option<Admission>,
    revoked: bool,
}

impl Node {
    pub(super) const fn has_path(&self) -> bool {
        self.path.is_some()
    }

    pub(super) fn has_problems(&self) -> bool {
        self.health.problems().is_some_and(|problems| !problems.is_empty())
    }
}

#[derive(Debug, Serialize)]
struct Admission {
    admitted_at: u64,
    /// `None` if the node was in the mesh when that was locked.
    invitation: Option<String>,
    admin: bool,
    mark: Option<AbsenceMark>,
}

#[derive(Debug, Serialize)]
struct NodePath {
    method: MethodName,
    /// The name of the relay.
    via: Option<String>,
    encrypted: bool,
    round_trip_us: Option<u64>,
    /// `None` if the path has had too little traffic.
    loss: Option<LossStatus>,
}

pub(super) fn run(agent: &AgentClient, args: NodesArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let status = agent.status()?;
    let mut online = reachable_peers(&status);
    online.remove(&status.name);
    let mut health = health::ask(agent, Vec::from_iter(online), terminal)?;
    let own = NodeHealth::Answered { version: status.version.clone(), problems: status.problems.clone() };
    health.insert(status.name, own);

    let nodes = list_nodes(&status, &health);
    if args.output.json {
        return terminal.print_json(&nodes);
    }

    let text = match terminal.screen() {
        Some(screen) if !args.verbose => screen.table(&screen_rows(&nodes, Columns::Health, unix_time())),
        _ => table(&nodes, unix_time()).to_string(),
    };
    terminal.out.write_all(text.as_bytes())?;
    print_problems(&nodes, &health, terminal)
}

/// Prints each problem once on standard error, with the nodes that have it.
fn print_problems(nodes: &[Node], health: &MeshHealth, terminal: &mut Terminal<'_>) -> CommandResult {
    let screen = terminal.error_screen();
    let mut entries = Vec::new();
    for (SharedProblem { severity, text, remedy, .. }, peers) in health::by_problem(health) {
        let names = nodes.iter().filter(|node| peers.contains(&node.peer)).map(|node| &node.name);
        let text = format!("on {}: {text}", abridged(names, MAX_NAMED));
        let entry = if let Some(screen) = screen {
            screen.problem(severity, &text, remedy.as_deref()).trim_end().to_owned()
        } else {
            let next = remedy.map(|remedy| format!("; next: {remedy}")).unwrap_or_default();
            clean_lines(&format!("{} {text}{next}", severity.name()))
        };
        entries.push(entry);
    }

    if !entries.is_empty() {
        writeln!(terminal.err, "\n{}", abridged_with("\n", entries, MAX_PROBLEMS))?;
    }
    Ok(())
}

/// Returns this node, and then the others by their names.
pub(super) fn list_nodes(status: &Status, health: &MeshHealth) -> Vec<Node> {
    let mut names = host_names(status);
    let mut admissions = admissions(status);
    let is_locked = locked_membership(status).is_some();
    if is_locked {
        names.extend(member_names(status));
    }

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
                loss: method.loss,
            }),
            health: health.get(&peer).cloned().unwrap_or_default(),
            member: admissions.remove(&peer),
            revoked: is_locked && is_revoked(status, peer),
        });
    }
    nodes.sort_by_cached_key(|node| (!node.local, node.name.clone()));
    nodes
}

fn admissions(status: &Status) -> BTreeMap<PeerName, Admission> {
    let Some(membership) = locked_membership(status) else { return BTreeMap::new() };
    let marks = marks(membership);
    let mut admissions = BTreeMap::new();
    for member in &membership.members {
        let admission = Admission {
            admitted_at: member.admitted_at,
            invitation: member.invitation.clone(),
            admin: membership.admin == Some(member.name),
            mark: marks.get(&member.name).copied(),
        };
        admissions.insert(member.name, admission);
    }
    admissions
}

/// Returns the address at which a neighbour sees each peer. This node's own links come first in the status,
/// and win.
fn underlay_addresses(status: &Status) -> BTreeMap<PeerName, IpAddr> {
    let mut addresses = BTreeMap::new();
    let links = status.router.peers.iter().filter(|peer| peer.reachable).flat_map(|peer| peer.links.iter());
    // A link by TCP has the port 0, and no real address.
    for link in links.filter(|link| link.address.port() != 0) {
        addresses.entry(link.peer).or_insert_with(|| link.address.ip());
    }
    addresses
}
