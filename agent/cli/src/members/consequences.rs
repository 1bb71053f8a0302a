//! Says what a change of the member list will do to the settings of each node.

use std::collections::BTreeMap;

use weave_proto::local::status::Status;
use weave_proto::text::abridged;
use weave_settings::resolve::MESH_POLICIES;
use weave_settings::sources::{Source, options_of_member};
use weave_settings::table::{Sharing, TABLE, Values};
use weave_settings::warnings::MeshChange;
use weave_status::peers::{member_names, reachable_peers, unique_labels};

use crate::client::AgentClient;
use crate::error::CommandResult;
use crate::settings::ask;

/// The most nodes that a note names.
const MAX_NAMED: usize = 50;

/// What new values of a locked mesh mean for its nodes.
#[derive(Default)]
pub(crate) struct Consequences {
    /// Each note names its nodes.
    pub notes: Vec<String>,
    /// The nodes whose agents restart.
    pub restarts: Vec<String>,
}

/// Returns the consequences for a locked mesh that is about to have the values `after`.
/// `source` decides whether these values will override a node's own options.
///
/// The reachable nodes are asked for their present settings. For a node that sends none, the notes rest on the
/// member list alone.
pub(crate) fn consequences(
    agent: &AgentClient,
    status: &Status,
    after: &Values,
    source: Source,
) -> CommandResult<Consequences> {
    // The notes are about members, and a mesh without a list has none.
    let Some(mesh) = &status.membership else { return Ok(Consequences::default()) };
    let answers = ask(agent, Vec::from_iter(reachable_peers(status)))?;

    let mut nodes_by_note: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut restarts = Vec::new();
    for (peer, label) in unique_labels(member_names(status)) {
        let old_options = options_of_member(&mesh.settings, peer);
        let new_options = options_of_member(after, peer);
        let reported = answers.get(&peer).and_then(|answer| answer.as_ref().ok());
        for setting in TABLE {
            let decision =
                reported.and_then(|settings| settings.get(setting.name)).map(|status| &status.decision);
            let change = if setting.sharing == Sharing::Policies && mesh.policies.is_some() {
                // The policies of `weave policy apply` are not among the values. They stay the same, but their
                // source can change.
                MeshChange { before: Some(MESH_POLICIES), after: Some(MESH_POLICIES), source }
            } else {
                MeshChange {
                    before: old_options.get(setting.name).map(String::as_str),
                    after: new_options.get(setting.name).map(String::as_str),
                    source,
                }
            };
            if change.needs_restart(setting, decision) && restarts.last() != Some(&label) {
                restarts.push(label.clone());
            }
            for note in change.notes(setting, decision) {
                nodes_by_note.entry(note).or_default().push(label.clone());
            }
        }
    }

    restarts.sort();
    let notes =
        nodes_by_note.into_iter().map(|(note, nodes)| format!("on {}: {note}", abridged(nodes, MAX_NAMED)));
    Ok(Consequences { notes: notes.collect(), restarts })
}
