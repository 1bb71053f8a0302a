//! Formats the list of nodes as a table: in colours for a terminal, and with all columns for a pipe.

use std::net::IpAddr;

use weave_os::time::timestamp;
use weave_proto::local::members::AbsenceMark;
use weave_proto::local::status::{LossStatus, Severity};
use weave_status::answers::health::NodeHealth;
use weave_status::render::Table;

use super::{Node, NodePath};
use crate::screen::{Cell, Tone};

/// The columns of the table on a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Columns {
    /// What this node knows without asking the others.
    Paths,
    /// Also each node's version and problems.
    Health,
}

/// Returns the table for a pipe. Only a locked mesh has the columns about admission.
pub(super) fn table(nodes: &[Node], now: u64) -> Table {
    let has_members = nodes.iter().any(|node| node.member.is_some());
    let mut headings =
        vec!["NAME", "ADDRESS", "UNDERLAY", "STATE", "PATH", "ENCRYPTED", "ROUND-TRIP", "LOSS", "VERSION"];
    if has_members {
        headings.extend(["ADMITTED", "INVITATION"]);
    }
    headings.push("PROBLEMS");

    let mut table = Table::default();
    table.row(headings.into_iter().map(str::to_owned));
    for node in nodes {
        let mut cells = vec![
            Some(node.name.clone()),
            addresses_text(node),
            node.underlay.map(|address| address.to_string()),
            Some(state_text(node, now)),
            path_text(node),
            node.path.as_ref().map(|path| if path.encrypted { "yes" } else { "no" }.to_owned()),
            latency_text(node),
            loss(node).map(|loss| loss.to_string()),
            node.health.version().map(str::to_owned),
        ];
        if has_members {
            cells.push(Some(admission_text(node)));
            cells.push(node.member.as_ref().and_then(|member| member.invitation.clone()));
        }
        cells.push(problems_text(&node.health));
        table.row(cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
    }
    table
}

fn addresses_text(node: &Node) -> Option<String> {
    let addresses: Vec<_> = node.addresses.iter().map(IpAddr::to_string).collect();
    if addresses.is_empty() { None } else { Some(addresses.join(",")) }
}

/// Returns the table for a terminal.
pub(crate) fn screen_rows(nodes: &[Node], columns: Columns, now: u64) -> Vec<Vec<Cell>> {
    let mut headings = vec!["NAME", "ADDRESS", "UNDERLAY", "STATE", "PATH", "LATENCY", "LOSS"];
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
            loss_cell(node),
        ];
        if columns == Columns::Health {
            row.push(optional_cell(node.health.version(), Tone::Plain));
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

fn loss(node: &Node) -> Option<LossStatus> {
    node.path.as_ref()?.loss
}

fn loss_cell(node: &Node) -> Cell {
    let is_sustained = loss(node).is_some_and(|loss| loss.sustained);
    optional_cell(loss(node), if is_sustained { Tone::Warning } else { Tone::Plain })
}

/// Returns the worst severity of a node's known problems. [`Severity`] sorts errors first.
fn worst_severity(health: &NodeHealth) -> Option<Severity> {
    health.problems()?.iter().map(|problem| problem.severity).min()
}

fn problems_tone(health: &NodeHealth) -> Tone {
    match health {
        NodeHealth::Answered { .. } => worst_severity(health).map_or(Tone::Good, Tone::from),
        NodeHealth::Hidden { .. } => Tone::Plain,
        NodeHealth::Unanswered { .. } | NodeHealth::NotAsked => Tone::Warning,
    }
}

/// Returns the worst severity of a node's problems, or why they are unknown.
fn problems_text(health: &NodeHealth) -> Option<String> {
    let text = match health {
        NodeHealth::Answered { .. } => worst_severity(health).map_or("none", Severity::name),
        NodeHealth::Hidden { .. } => "hidden",
        NodeHealth::Unanswered { .. } => "no answer",
        NodeHealth::NotAsked => return None,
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

pub(super) fn path_text(node: &Node) -> Option<String> {
    match &node.path {
        Some(NodePath { via: Some(relay), .. }) => Some(format!("relay {relay}")),
        Some(path) => Some(path.method.to_string()),
        None if node.online && !node.local => Some("none".to_owned()),
        None => None,
    }
}

/// Returns a time in the largest unit of which it has at least two.
pub(super) fn rounded_age(seconds: u64) -> String {
    let units = [(86_400, "days"), (3600, "h"), (60, "min")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / length)
}
