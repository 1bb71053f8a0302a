//! `weave nodes`: lists the nodes of the mesh, and this node's path to each.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;

use clap::Args;
use serde::Serialize;
use weave_os::time::{timestamp, unix_time};
use weave_proto::local::members::AbsenceMark;
use weave_proto::local::status::{MethodName, Severity, Status};
use weave_proto::text::{abridged, abridged_with};
use weave_proto::{Ipv6Range, PeerName};
use weave_status::absence::marks;
use weave_status::answers::health::NodeHealth;
use weave_status::peers::{host_names, is_revoked, locked_membership, member_names, reachable_peers};
use weave_status::render::{Table, clean_lines};

use super::client::AgentClient;
use super::error::CommandResult;
use super::health::{self, MeshHealth, SharedProblem};
use super::screen::{Cell, Tone};
use super::terminal::{JsonArgs, Terminal};

/// The most nodes that the text names for one problem, and the most problems. The JSON has all.
const MAX_NAMED: usize = 5;
const MAX_LINES: usize = 32;

pub(super) const LONG_ABOUT: &str = "\
List the nodes of the mesh, this one first. A node is online if this node's agent reaches its agent. The path, its \
encryption and its latency are those from this node to that one; `weave check` tests all other pairs, too. \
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

/// The columns of the table on a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Columns {
    /// What this node knows without asking the others.
    Paths,
    /// Also each node's version and problems.
    Health,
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
}

pub(super) fn run(agent: &AgentClient, args: NodesArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let status = agent.status()?;
    let mut online = reachable_peers(&status);
    online.remove(&status.name);
    let mut health = health::ask(agent, Vec::from_iter(online), terminal)?;
    let own = NodeHealth {
        version: Some(status.version.clone()),
        problems: Some(status.problems.clone()),
        no_answer: None,
    };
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
        writeln!(terminal.err, "\n{}", abridged_with("\n", entries, MAX_LINES))?;
    }
    Ok(())
}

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
    let admissions = membership.members.iter().map(|member| {
        let admin = membership.admin == Some(member.name);
        (
            member.name,
            Admission {
                admitted_at: member.admitted_at,
                invitation: member.invitation.clone(),
                admin,
                mark: marks.get(&member.name).copied(),
            },
        )
    });
    admissions.collect()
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
    let mut headings =
        vec!["NAME", "ADDRESS", "UNDERLAY", "STATE", "PATH", "ENCRYPTED", "ROUND-TRIP", "VERSION"];
    if nodes.iter().any(|node| node.member.is_some()) {
        headings.extend(["ADMITTED", "INVITATION"]);
    }
    table.row(headings.iter().chain(&["PROBLEMS"]).map(ToString::to_string));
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
            latency_text(node),
            node.health.version.clone(),
            Some(admission_text(node)),
            node.member.as_ref().and_then(|member| member.invitation.clone()),
        ];
        let cells = cells.into_iter().take(headings.len()).chain([problems_text(&node.health)]);
        table.row(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
    }
    table
}

/// Returns the table for a terminal.
pub(super) fn screen_rows(nodes: &[Node], columns: Columns, now: u64) -> Vec<Vec<Cell>> {
    let mut headings = vec!["NAME", "ADDRESS", "UNDERLAY", "STATE", "PATH", "LATENCY"];
    if columns == Columns::Health {
        headings.extend(["VERSION", "PROBLEMS"]);
    }
    let mut rows = vec![Vec::from_iter(headings.iter().map(|heading| Cell::new(heading, Tone::Heading)))];

    for node in nodes {
        let mut row = vec![
            Cell::plain(&node.name),
            optional_cell(node.addresses.first(), Tone::Plain),
            optional_cell(node.underlay, Tone::Plain),
            state_cell(node, now),
            path_cell(node),
            optional_cell(latency_text(node), Tone::Plain),
        ];
        if columns == Columns::Health {
            row.push(optional_cell(node.health.version.as_ref(), Tone::Plain));
            row.push(optional_cell(problems_text(&node.health), problems_tone(&node.health)));
        }
        rows.push(row);
    }
    rows
}

fn optional_cell(value: Option<impl ToString>, tone: Tone) -> Cell {
    match value {
        Some(value) => Cell::new(&value.to_string(), tone),
        None => Cell::plain("-"),
    }
}

fn state_cell(node: &Node, now: u64) -> Cell {
    if node.revoked {
        return Cell::new("revoked", Tone::Bad);
    }
    let may_be_absent = node.member.as_ref().is_some_and(|member| member.mark.is_some());
    let tone = if node.local || node.online {
        Tone::Good
    } else if may_be_absent {
        Tone::Plain
    } else {
        Tone::Bad
    };
    Cell::new(&state_text(node, now), tone)
}

fn path_cell(node: &Node) -> Cell {
    let Some(path) = &node.path else { return optional_cell(path_text(node), Tone::Bad) };
    let encryption = if path.encrypted { "encrypted" } else { "unencrypted" };
    match &path.via {
        Some(relay) => Cell::new(&format!("relay {relay}, {encryption}"), Tone::Warning),
        None => Cell::plain(&format!("{}, {encryption}", path.method)),
    }
}

fn latency_text(node: &Node) -> Option<String> {
    let micros = node.path.as_ref()?.round_trip_us?;
    Some(format!("{:.1} ms", micros as f64 / 1000.0))
}

fn problems_tone(health: &NodeHealth) -> Tone {
    match &health.problems {
        Some(problems) => problems.iter().map(|it| it.severity).min().map_or(Tone::Good, Tone::from),
        None if health.is_hidden() => Tone::Plain,
        None => Tone::Warning,
    }
}

/// Returns the worst severity of a node's problems, or why they are unknown.
fn problems_text(health: &NodeHealth) -> Option<String> {
    let text = match &health.problems {
        Some(problems) => problems.iter().map(|it| it.severity).min().map_or("none", Severity::name),
        None if health.is_hidden() => "hidden",
        None => health.no_answer.as_ref().and(Some("no answer"))?,
    };
    Some(text.to_owned())
}

fn state_text(node: &Node, now: u64) -> String {
    let offline = match node.member.as_ref().and_then(|member| member.mark) {
        Some(AbsenceMark::OftenOff) => "offline (often off)",
        Some(AbsenceMark::Temporary(_)) => "offline (temporary)",
        None => "offline",
    };
    if node.local {
        "this node".to_owned()
    } else if node.online {
        "online".to_owned()
    } else if let Some(time) = node.last_seen {
        format!("{offline}, seen {} ago", rounded_age(now.saturating_sub(time)))
    } else {
        offline.to_owned()
    }
}

fn admission_text(node: &Node) -> String {
    match &node.member {
        Some(member) => timestamp(member.admitted_at),
        None if node.revoked => "revoked".to_owned(),
        None => "no".to_owned(),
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
