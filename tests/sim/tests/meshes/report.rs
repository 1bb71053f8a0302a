//! `scale report` decides the exit code of `make scale`.

use std::io::Write as _;
use std::process::{Command, Stdio};

use serde_json::json;

const FIGURES: [&str; 8] = [
    "sim_gossip_change_joins",
    "sim_change_joins",
    "kernel_peer_removed",
    "agent_mesh_memory",
    "cluster_memory",
    "policies_memory",
    "agents_start",
    "server_memory",
];

/// Reports figures that all have this value and goal. Returns the exit code, and the number of missed goals.
fn report(names: &[&str], value: u32, goal: u32) -> std::io::Result<(Option<i32>, usize)> {
    let folder = tempfile::tempdir()?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_scale"));
    command.arg("report").arg(folder.path().join("scale.json")).arg(folder.path());
    let mut program = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let row = |name| json!({ "name": name, "what": name, "value": value, "unit": "MB", "goal": goal });
    if let Some(mut input) = program.stdin.take() {
        writeln!(input, "{}", json!({ "peers": 5000, "rows": names.iter().map(row).collect::<Vec<_>>() }))?;
    }
    let output = program.wait_with_output()?;
    Ok((output.status.code(), String::from_utf8_lossy(&output.stdout).matches("MISSED").count()))
}

#[test]
fn missed_goal_or_missing_figure_fails_the_report() {
    assert_eq!(report(&FIGURES, 75, 75).unwrap(), (Some(0), 0));
    assert_eq!(report(&FIGURES, 50, 49).unwrap(), (Some(1), FIGURES.len()));
    assert_eq!(report(&FIGURES, 76, 76).unwrap(), (Some(1), 1), "the parts of an agent exceed 150 MB");
    for missing in FIGURES {
        let others: Vec<_> = FIGURES.into_iter().filter(|&name| name != missing).collect();
        assert_eq!(report(&others, 1, 1).unwrap().0, Some(1), "{missing}");
    }
}
