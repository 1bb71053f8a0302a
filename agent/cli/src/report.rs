//! `weave report`: prints the agent's state as JSON.
//!
//! With `--bundle`, it writes the state and the log of all nodes to one file, for bug reports. The bundle of
//! a large mesh has only a selection of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;
use serde_json::Value;
use weave_os::VERSION;
use weave_os::time::unix_time;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode, PeerAnswer, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::text::abridged;
use weave_status::peers::{expected_nodes, resolve_peer, split_lists};
use weave_status::render::{self, View};
use weave_status::selection::{MAX_SELECTED, PeerSelection};

use super::client::{AgentClient, ClientError};
use super::error::{CommandError, CommandResult};
use super::terminal::Terminal;

/// Seconds for the answer of a peer. The status of a large mesh takes one or two.
const ANSWER_TIMEOUT: u32 = 15;
/// How many peers are asked at the same time, so that the answers do not fill the agent's memory.
const PARALLEL: u32 = 16;

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ReportArgs {
    /// Print only the value at this JSON pointer, without quotes if it is a text
    #[arg(short, long, value_name = "POINTER")]
    pub format: Option<String>,

    /// Write the state and the newest log lines of all nodes to this file, for a bug report; - is standard
    /// output. The file has names and addresses, but no secrets
    #[arg(long, value_name = "FILE", conflicts_with = "format")]
    pub bundle: Option<PathBuf>,

    /// Put only this node and the named ones into the bundle, by host name or peer name. Can be repeated
    #[arg(long, value_name = "NODE", requires = "bundle")]
    pub node: Vec<String>,

    /// Put all nodes into the bundle, also above 200. By default, it then has 32 others: those with faults,
    /// control connections or traffic
    #[arg(long, requires = "bundle", conflicts_with = "node")]
    pub all: bool,
}

pub(super) const LONG_ABOUT: &str = "\
Print the agent's whole state as one JSON document. The changelog announces each field that a later version renames or removes. \
--format selects one value by its JSON pointer (RFC 6901).";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave report
  weave report -f /ipam/range
  weave report --bundle weave.json
  weave report --bundle weave.json --node node3 --node node7
  kubectl -n kube-system exec POD -c weave -- weave report --bundle - > weave.json
  weave report -f /router/connections/0/state";

/// The file of `--bundle`.
#[derive(Serialize)]
struct Bundle<'a> {
    created: u64,
    nodes: Vec<BundleNode<'a>>,
    omitted_nodes: usize,
    version: &'static str,
}

/// One node of a bundle. Its responses stay untyped, so that the fields of other versions are kept.
#[derive(Serialize)]
struct BundleNode<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    failed: Option<Failure>,
    #[serde(skip_serializing_if = "Option::is_none")]
    log: Option<Value>,
    nickname: &'a str,
    peer: PeerName,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<Value>,
}

/// What a node contributes to a bundle.
#[derive(Clone, Copy)]
enum Part {
    Status,
    Log,
}

pub(super) fn run(agent: &AgentClient, args: &ReportArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    if let Some(file) = &args.bundle {
        return write_bundle(agent, file, args, terminal);
    }
    let status = agent.status()?;
    let text = match &args.format {
        None => render::json(&status, View::Summary)?,
        Some(pointer) => {
            render::value_at(&status, pointer).map_err(|error| CommandError::failed(error.to_string()))?
        }
    };
    Ok(terminal.out.write_all(text.as_bytes())?)
}

/// Asks the agents for their status and their log, and writes the answers to `file`, or to standard output if
/// it is `-`. Agents that do not answer have the reason instead.
fn write_bundle(
    agent: &AgentClient,
    file: &Path,
    args: &ReportArgs,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let own = agent.status()?;
    let mut names = expected_nodes(&own);
    let mesh_size = names.len();
    if let Some(chosen) = chosen_nodes(&own, args)? {
        names.retain(|peer, _| *peer == own.name || chosen.contains(peer));
    }

    let nodes = collect(agent, &names, terminal);
    terminal.clear_progress();
    let mut nodes = nodes?;
    let notes = failure_notes(&nodes);
    // Unlike an answer to a query, this node's own status also has the links between other peers.
    if let Some(node) = nodes.get_mut(&own.name) {
        node.status = Some(serde_json::to_value(render::for_output(&own))?);
    }

    let nodes: Vec<_> = nodes.into_values().collect();
    let omitted = mesh_size - names.len();
    let document = Bundle { created: unix_time(), nodes, omitted_nodes: omitted, version: VERSION };
    save(&document, file, terminal)?;
    if omitted > 0 && args.node.is_empty() {
        writeln!(
            terminal.err,
            "note: the mesh has {mesh_size} nodes. The file has this one, and those with faults, links or traffic; --node and --all \
             choose others"
        )?;
    }
    terminal.print_notes(notes);
    Ok(())
}

/// Writes the bundle, and confirms that.
fn save(bundle: &Bundle<'_>, file: &Path, terminal: &mut Terminal<'_>) -> CommandResult {
    let text = serde_json::to_string_pretty(bundle)?;
    // If the bundle goes to standard output, the confirmation must go elsewhere.
    let (confirmation, target): (&mut dyn Write, _) = if file == Path::new("-") {
        writeln!(terminal.out, "{text}")?;
        (&mut *terminal.err, "standard output".into())
    } else {
        weave_files::replace(file, text.as_bytes(), 0o600)
            .map_err(|error| CommandError::failed(format!("cannot write {}: {error}", file.display())))?;
        (&mut *terminal.out, file.to_string_lossy())
    };
    writeln!(
        confirmation,
        "wrote to {target}: the state and the newest log lines of {} of {} nodes, with names and addresses, but without secrets",
        bundle.nodes.iter().filter(|node| node.failed.is_none()).count(),
        bundle.nodes.len()
    )?;
    Ok(())
}

/// Returns a note on the nodes that have not answered, and one on those that have denied access.
fn failure_notes(nodes: &BTreeMap<PeerName, BundleNode<'_>>) -> Vec<String> {
    let mut silent = Vec::new();
    let mut denying = Vec::new();
    let mut first_denial = None;
    for node in nodes.values() {
        let Some(failure) = &node.failed else { continue };
        if failure.code == FailureCode::Denied {
            denying.push(node.nickname);
            first_denial.get_or_insert(&failure.message);
        } else {
            silent.push(node.nickname);
        }
    }

    let mut notes = Vec::new();
    if !silent.is_empty() {
        notes.push(format!("no answer from {}. The file has the reasons", abridged(silent, MAX_SELECTED)));
    }
    if let Some(reason) = first_denial {
        let names = abridged(denying, MAX_SELECTED);
        notes.push(format!("the file lacks the log and most of the state of {names}: {reason}"));
    }
    notes
}

/// Asks nodes for their status and their log, and shows the progress.
fn collect<'a>(
    agent: &AgentClient,
    names: &'a BTreeMap<PeerName, String>,
    terminal: &mut Terminal<'_>,
) -> Result<BTreeMap<PeerName, BundleNode<'a>>, ClientError> {
    let mut nodes = BTreeMap::new();
    for (&peer, nickname) in names {
        nodes.insert(peer, BundleNode { failed: None, log: None, nickname, peer, status: None });
    }

    for part in [Part::Status, Part::Log] {
        ask_for(agent, part, &mut nodes, terminal)?;
    }
    Ok(nodes)
}

/// Asks the nodes that have not failed so far for one part of their entries.
fn ask_for(
    agent: &AgentClient,
    part: Part,
    nodes: &mut BTreeMap<PeerName, BundleNode<'_>>,
    terminal: &mut Terminal<'_>,
) -> Result<(), ClientError> {
    let (label, query) = match part {
        Part::Status => ("status", Query::Status { brief: false }),
        Part::Log => ("log", Query::Log {}),
    };
    let peers = Vec::from_iter(nodes.values().filter(|node| node.failed.is_none()).map(|node| node.peer));
    let asked = peers.len();
    let query = PeerQuery { peers, query, timeout: ANSWER_TIMEOUT, parallel: PARALLEL };

    let mut answers = 0;
    agent.ask(query, |PeerAnswer { peer, result }| {
        answers += 1;
        if let Some(node) = nodes.get_mut(&peer) {
            match (result, part) {
                (Ok(status), Part::Status) => node.status = Some(status),
                (Ok(log), Part::Log) => node.log = Some(log),
                (Err(failure), _) => node.failed = Some(failure),
            }
        }
        terminal.progress(&format!("{label}: {answers} of {asked} nodes have answered"));
    })
}

/// Returns the other nodes of the bundle. `None` for all.
fn chosen_nodes(status: &Status, args: &ReportArgs) -> CommandResult<Option<BTreeSet<PeerName>>> {
    if !args.node.is_empty() {
        let named = split_lists(status, &args.node);
        return Ok(Some(named.iter().map(|node| resolve_peer(status, node)).collect::<Result<_, _>>()?));
    }
    if args.all {
        return Ok(None);
    }
    let Some(PeerSelection { impaired, active, .. }) = PeerSelection::new(status) else { return Ok(None) };
    // Unreachable peers cannot answer, so they are left out. Peers with faults get at most half of the
    // places, so that the bundle also has healthy ones for comparison.
    Ok(Some(impaired.into_iter().take(MAX_SELECTED / 2).chain(active).take(MAX_SELECTED).collect()))
}
