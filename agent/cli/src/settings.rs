//! `weave settings`: shows the settings of a node. Also says what a change of the member list will do to those of all nodes.

use std::collections::BTreeMap;

use clap::Args;
use weave_proto::PeerName;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::text::abridged;
use weave_settings::resolve::MESH_POLICIES;
use weave_settings::sources::{Decision, Source, options_of_member};
use weave_settings::table::{Setting, Sharing, TABLE, Values};
use weave_settings::warnings::MeshChange;
use weave_status::answers::settings::{NodeSettings, SettingStatus};
use weave_status::peers::{member_names, reachable_peers, resolve_peer, unique_labels};
use weave_status::render::Table;

use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::{JsonArgs, Terminal};

pub(super) const LONG_ABOUT: &str = "\
Show the settings with which a node's agent runs: each value, its source, what it has overruled, and how to change it on that \
node. The JSON has all options. Secrets are not shown.";

/// Seconds for one node's answer.
const QUERY_TIMEOUT: u32 = 5;
const PARALLEL_QUERIES: u32 = 200;
/// The most nodes that a note names.
const MAX_NAMED: usize = 50;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct SettingsArgs {
    /// The node, by host name or peer name [default: this one]
    node: Option<String>,

    /// Also show the options that are not set
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    output: JsonArgs,
}

pub(super) fn run(agent: &AgentClient, args: &SettingsArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let status = agent.status()?;
    let peer = args.node.as_ref().map_or(Ok(status.name), |node| resolve_peer(&status, node))?;
    let answer = ask(agent, vec![peer])?.remove(&peer).ok_or_else(|| agent.malformed("it sent no answer"))?;
    let node = args.node.as_deref().unwrap_or("this node");
    let settings = answer.map_err(|reason| CommandError::failed(format!("cannot ask {node}: {reason}")))?;
    if args.output.json {
        return terminal.print_json(&settings);
    }
    let mut table = Table::default();
    table.row(["SETTING", "VALUE", "SOURCE", "TO CHANGE IT"].map(str::to_owned));
    for (name, SettingStatus { decision, change }) in settings {
        let Decision { chosen, overruled, .. } = decision;
        if !args.all && chosen.source == Source::Default && Setting::named(&name).is_none() {
            continue;
        }
        table.row([name, chosen.value.clone(), chosen.source.description().to_owned(), change]);
        for other in
            overruled.into_iter().filter(|it| it.source != Source::Default && it.value != chosen.value)
        {
            table.row([
                "  overrules".to_owned(),
                other.value,
                other.source.description().to_owned(),
                String::new(),
            ]);
        }
    }
    terminal.print_table(&table)
}

pub(super) fn ask(
    agent: &AgentClient,
    peers: Vec<PeerName>,
) -> CommandResult<BTreeMap<PeerName, Result<NodeSettings, String>>> {
    let mut answers = BTreeMap::new();
    let query =
        PeerQuery { peers, query: Query::Settings {}, timeout: QUERY_TIMEOUT, parallel: PARALLEL_QUERIES };
    agent.ask(query, |PeerAnswer { peer, result }| {
        let parse = |answer| serde_json::from_value(answer).map_err(|error| error.to_string());
        answers.insert(peer, result.map_err(|failure| failure.message).and_then(parse));
    })?;
    Ok(answers)
}

/// Returns the notes for a locked mesh that is about to have the values `after`, each with its nodes.
/// `source` is the rank that these values will have.
pub(super) fn consequences(
    agent: &AgentClient,
    status: &Status,
    after: &Values,
    source: Source,
) -> CommandResult<Vec<String>> {
    let mesh = status.membership.clone().unwrap_or_default();
    let answers = ask(agent, Vec::from_iter(reachable_peers(status)))?;
    let mut nodes_by_note: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (peer, label) in unique_labels(member_names(status)) {
        let before = options_of_member(&mesh.settings, peer);
        let after = options_of_member(after, peer);
        for setting in TABLE {
            let decision =
                answers.get(&peer).and_then(|it| Some(&it.as_ref().ok()?.get(setting.name)?.decision));
            let mut change = MeshChange {
                before: before.get(setting.name).map(String::as_str),
                after: after.get(setting.name).map(String::as_str),
                source,
            };
            if setting.sharing == Sharing::Policies && mesh.policies.is_some() {
                change.before = Some(MESH_POLICIES);
                change.after = Some(MESH_POLICIES);
            }
            for note in change.notes(setting, decision) {
                nodes_by_note.entry(note).or_default().push(label.clone());
            }
        }
    }
    Ok(nodes_by_note
        .into_iter()
        .map(|(note, nodes)| format!("on {}: {note}", abridged(nodes, MAX_NAMED)))
        .collect())
}
