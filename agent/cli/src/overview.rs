//! Shows `weave status` on a terminal: the verdict, the nodes with their paths, and the problems.

#[cfg(test)]
mod tests;

use weave_proto::local::status::{RefusedSource, Severity, Status};
use weave_status::answers::health::NodeHealth;
use weave_status::render::{health_text, since_text};

use crate::health::{MeshHealth, OtherNodes};
use crate::nodes::{self, Columns};
use crate::screen::{Screen, Tone};

/// The most nodes that are listed, so that the verdict stays in the window.
const MAX_NODES: usize = 12;
/// The most refused sources that are listed, for the same reason.
const MAX_REFUSED: usize = 3;

/// Returns the overview. `now` is in seconds since 1970.
pub(crate) fn render(mut status: Status, others: OtherNodes, screen: Screen, now: u64) -> String {
    let mut health = MeshHealth::new();
    if let Some(warning) = others.warning(&status) {
        health = others.health;
        let own = NodeHealth::Answered { version: status.version.clone(), problems: status.problems.clone() };
        health.insert(status.name, own);
        status.problems.push(warning);
    }

    let status = &status;
    let mut out = verdict(status, screen);
    if let Some(gap) = &others.gap {
        out += &screen.paragraph("Other nodes:", Tone::Plain, gap);
    }
    out += "\n";
    out += &node_table(status, &health, screen, now);

    for problem in &status.problems {
        let mut text = format!("{} ({})", problem.summary, since_text(status, problem.since));
        if let Some(detail) = &problem.detail {
            text.extend([": ", detail]);
        }
        out += "\n";
        out += &screen.problem(problem.severity, &text, problem.remedy.as_deref());
    }
    out += &refused_sources(&status.node.refused, screen);

    out += "\n";
    out + &screen.paragraph("Details:", Tone::Plain, "`weave status --verbose`")
}

fn refused_sources(refused: &[RefusedSource], screen: Screen) -> String {
    let mut out = String::new();
    for RefusedSource { summary, remedy, .. } in refused.iter().take(MAX_REFUSED) {
        out += "\n";
        out += &screen.paragraph("Refused:", Tone::Warning, summary);
        out += &screen.paragraph("  To allow it:", Tone::Heading, remedy);
    }
    if refused.len() > MAX_REFUSED {
        out += "\n";
        out += &screen.paragraph(
            "Refused:",
            Tone::Warning,
            &counted(refused.len() - MAX_REFUSED, "more source"),
        );
    }
    out
}

fn verdict(status: &Status, screen: Screen) -> String {
    if !status.is_ready() {
        return screen.paragraph("Ready: no,", Tone::Bad, &status.waiting_for.join("; "));
    }
    if status.problems.is_empty() {
        return screen.paragraph(
            "Ready: yes.",
            Tone::Good,
            &format!("No problems: {}.", health_text(status)),
        );
    }

    let errors = status.problems.iter().filter(|problem| problem.severity == Severity::Error).count();
    let warnings = status.problems.len() - errors;
    let label = match (errors, warnings) {
        (0, _) => counted(warnings, "warning"),
        (_, 0) => counted(errors, "error"),
        _ => format!("{} and {}", counted(errors, "error"), counted(warnings, "warning")),
    };
    let tone = if errors == 0 { Tone::Warning } else { Tone::Bad };
    screen.paragraph(&format!("Ready: yes, with {label}."), tone, "Pods can be attached.")
}

fn counted(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Lists the nodes. In a large mesh, it lists this node and prefers those without a path, and then those
/// with problems. Unless `health` is empty, a column shows the problems.
fn node_table(status: &Status, health: &MeshHealth, screen: Screen, now: u64) -> String {
    let mut nodes = nodes::list_nodes(status, health);
    let omitted = nodes.len().saturating_sub(MAX_NODES);
    if omitted > 0 {
        // This node is first, and has no path to itself. The stable sort therefore keeps it first.
        nodes.sort_by_key(|node| node.has_path().then(|| !node.has_problems()));
        nodes.truncate(MAX_NODES);
    }

    let columns = if health.is_empty() { Columns::Paths } else { Columns::Health };
    let mut out = screen.table(&nodes::screen_rows(&nodes, columns, now));
    if omitted > 0 {
        out += &screen.paragraph(&format!("… and {omitted} more:"), Tone::Plain, "`weave nodes` lists all");
    }
    out
}
