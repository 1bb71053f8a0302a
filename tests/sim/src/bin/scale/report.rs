//! Reads the figures from the standard input, and writes them as tables, as JSON and as plots.

use std::io;
use std::path::Path;

use weave_proto::peer::MAX_PEERS;

use crate::{Figures, Row, plot};

/// The last figure of each measuring program. If it is missing, the program has failed.
const LAST_FIGURES: [&str; 7] = [
    "sim_gossip_change_joins",
    "sim_change_joins",
    "kernel_peer_removed",
    "agent_mesh_memory",
    "agents_start",
    "server_memory",
    "cluster_memory",
];

/// Returns the memory of an agent in the largest cluster. Two programs measure its parts.
fn agent_memory(all: &[Row]) -> Row {
    let largest = |name| all.iter().filter(|row| row.name == name).max_by_key(|row| row.peers)?.value;
    Row {
        name: "agent_memory".to_owned(),
        what: "the sum of a whole agent and the policies, at rest".to_owned(),
        peers: MAX_PEERS,
        value: ["policies_memory", "agent_mesh_memory"].into_iter().map(largest).sum(),
        goal: 150.0,
        unit: "MB".to_owned(),
    }
}

/// Returns whether all goals are met.
pub(crate) fn report(file: &Path, plots: &Path) -> io::Result<bool> {
    let mut all = Vec::new();
    for line in io::stdin().lines() {
        let line = line?;
        // A test harness may write the test's name in front of the figures.
        match line.find('{').and_then(|at| serde_json::from_str(&line[at..]).ok()) {
            Some(Figures { peers, rows }) => all.extend(rows.into_iter().map(|row| Row { peers, ..row })),
            None => eprintln!("{line}"),
        }
    }
    all.push(agent_memory(&all));
    for name in LAST_FIGURES {
        if all.iter().all(|row| row.name != name) {
            let (name, what) = (name.to_owned(), format!("the measurement {name} has failed"));
            all.push(Row { name, what, peers: 0, value: None, goal: 0.0, unit: String::new() });
        }
    }
    std::fs::write(file, serde_json::to_string_pretty(&all)?)?;
    let (simulated, real): (Vec<_>, Vec<_>) = all.iter().partition(|row| row.name.starts_with("sim_"));
    for (title, rows, plot) in
        [("In simulation", simulated, "scale-simulated.svg"), ("With real programs", real, "scale-real.svg")]
    {
        println!("\n{title:<60} peers {:>12} {:>6}", "figure", "goal");
        for row in &rows {
            let verdict = if row.is_met() { "met" } else { "MISSED" };
            println!("{:<60} {:>5} {:>12} {:>6} {verdict}", row.what, row.peers, row.amount(), row.goal);
        }
        std::fs::write(plots.join(plot), plot::bars(title, &rows))?;
    }
    Ok(all.iter().all(Row::is_met))
}
