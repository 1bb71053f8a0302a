//! Turns the warnings that other modules raise into problems for the status.

use std::collections::BTreeMap;

use weave_control_plane::ControlPlane;
use weave_reporting::notes::ProblemKind;
use weave_status::problems::Problem;
use weave_status::{encryption, membership};

/// Returns a problem for each warning about the options that the agent has started with.
pub(super) fn by_options(warnings: &[String]) -> Vec<Problem> {
    warnings.iter().map(|text| Problem::new(ProblemKind::Options, text)).collect()
}

/// Returns the problems in the notes of the agent's tasks.
pub(super) fn by_tasks(notes: &BTreeMap<ProblemKind, String>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (&kind, note) in notes {
        // Each option has its own line in that note, and is a problem of its own.
        if kind == ProblemKind::Options {
            problems.extend(note.lines().map(|line| Problem::new(kind, line)));
        } else {
            problems.push(Problem::new(kind, note));
        }
    }
    problems
}

/// Returns the problems with other peers: missing encryption, and conflicts in the mesh.
pub(super) fn by_control_plane(control_plane: &ControlPlane) -> Vec<Problem> {
    let mut problems = Vec::new();
    let is_locked = membership::is_locked(control_plane.members());
    if let Some(peers) = control_plane.plaintext_peers()
        && let Some(text) = encryption::warning(&peers, is_locked)
    {
        problems.push(Problem::new(ProblemKind::PlaintextPeers, text));
    }
    for text in control_plane.warnings() {
        problems.push(Problem::new(ProblemKind::MeshConflict, text));
    }
    problems
}
