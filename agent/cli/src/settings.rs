//! `weave settings`: shows the settings of a node.

use std::collections::BTreeMap;

use clap::Args;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, PeerAnswer, PeerQuery};
use weave_proto::peer::Query;
use weave_settings::sources::{Decision, Source};
use weave_settings::table::Setting;
use weave_status::answers::settings::{NodeSettings, SettingStatus};
use weave_status::peers::resolve_peer;
use weave_status::render::Table;

use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::{JsonArgs, Terminal};

pub(super) const LONG_ABOUT: &str = "\
Show the settings with which a node's agent runs: each value, its source, what it has overruled, and how to change it on that \
node. The JSON has all options. Secrets are not shown.";

/// Seconds for one node's answer.
const QUERY_TIMEOUT_SECONDS: u32 = 5;
/// How many nodes are asked at the same time.
const PARALLEL_QUERIES: u32 = 200;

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
    let peer = match &args.node {
        Some(node) => resolve_peer(&status, node)?,
        None => status.name,
    };
    let answer = ask(agent, vec![peer])?.remove(&peer).ok_or_else(|| agent.malformed("it sent no answer"))?;
    let node = args.node.as_deref().unwrap_or("this node");
    let mut settings =
        answer.map_err(|reason| CommandError::failed(format!("cannot ask {node}: {reason}")))?;
    if args.output.json {
        return terminal.print_json(&settings);
    }

    if !args.all {
        // The main options, which have a `Setting`, are shown even if they have their defaults.
        settings.retain(|name, status| {
            status.decision.chosen.source != Source::Default || Setting::named(name).is_some()
        });
    }
    terminal.print_table(&table(settings))
}

/// Returns a row for each setting. Below it are the other values that it has overruled.
fn table(settings: NodeSettings) -> Table {
    let mut table = Table::default();
    table.row(["SETTING", "VALUE", "SOURCE", "TO CHANGE IT"].map(str::to_owned));
    for (name, SettingStatus { decision, change }) in settings {
        let Decision { chosen, overruled, .. } = decision;
        table.row([name, chosen.value.clone(), chosen.source.description().to_owned(), change]);
        for other in overruled {
            if other.source != Source::Default && other.value != chosen.value {
                table.row(["  overrules", &other.value, other.source.description(), ""].map(str::to_owned));
            }
        }
    }
    table
}

/// Why the settings of a node are unknown.
#[derive(Debug, thiserror::Error)]
pub(super) enum SettingsError {
    #[error(transparent)]
    Query(Failure),
    #[error(transparent)]
    Malformed(serde_json::Error),
}

/// Asks nodes for their settings. Returns those of each node, or why it has not sent them.
pub(super) fn ask(
    agent: &AgentClient,
    peers: Vec<PeerName>,
) -> CommandResult<BTreeMap<PeerName, Result<NodeSettings, SettingsError>>> {
    let mut answers = BTreeMap::new();
    let query = PeerQuery {
        peers,
        query: Query::Settings {},
        timeout: QUERY_TIMEOUT_SECONDS,
        parallel: PARALLEL_QUERIES,
    };
    agent.ask(query, |PeerAnswer { peer, result }| {
        let settings = match result {
            Ok(json) => serde_json::from_value(json).map_err(SettingsError::Malformed),
            Err(failure) => Err(SettingsError::Query(failure)),
        };
        answers.insert(peer, settings);
    })?;
    Ok(answers)
}
