//! `weave report --bundle`: writes the state and the log of all nodes to one file, for bug reports.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;

use serde_json::{Value, json};
use weave_base::VERSION;
use weave_base::time::unix_time;
use weave_proto::PeerName;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::peer::Query;

use super::client::AgentClient;
use super::{CommandError, Exit, Terminal, check};

/// Seconds for the answer of a peer. The status of a large mesh takes one or two.
const ANSWER_TIMEOUT: u32 = 15;
/// How many peers are asked at the same time, so that the answers do not fill the agent's memory.
const PARALLEL: u32 = 16;

/// Asks all agents for their status and their log, and writes the answers to `file`, or to standard output if it is `-`. Agents
/// that do not answer have the reason instead.
pub(super) fn write(
    agent: &AgentClient,
    file: &Path,
    terminal: &mut Terminal<'_>,
) -> Result<(), CommandError> {
    let own = agent.status()?;
    let names = check::names(&own);
    let node = |(&peer, nickname)| (peer, json!({ "peer": peer, "nickname": nickname }));
    let mut nodes: BTreeMap<PeerName, Value> = names.iter().map(node).collect();
    let mut missing = BTreeSet::new();
    for (field, query) in [("status", Query::Status {}), ("log", Query::Log {})] {
        let peers: Vec<_> = names.keys().copied().filter(|peer| !missing.contains(peer)).collect();
        let (mut answers, asked) = (0, peers.len());
        let query = PeerQuery { peers, query, timeout: ANSWER_TIMEOUT, parallel: PARALLEL };
        agent.ask(query, |PeerAnswer { peer, result }| {
            answers += 1;
            let (field, value) = match result {
                Ok(value) => (field, value),
                Err(failure) => {
                    missing.insert(peer);
                    ("failed", json!(failure))
                }
            };
            if let Some(node) = nodes.get_mut(&peer) {
                node[field] = value;
            }
            terminal.progress(&format!("{field}: {answers} of {asked} nodes have answered"));
        })?;
    }
    terminal.progress("");
    // This has the links of other peers, too, as this node knows them.
    if let Some(node) = nodes.get_mut(&own.name) {
        node["status"] = json!(crate::status::render::completed(&own));
    }
    let nodes: Vec<_> = nodes.into_values().collect();
    let document = json!({ "created": unix_time(), "version": VERSION, "nodes": nodes });
    let text = serde_json::to_string_pretty(&document)?;
    let (messages, target): (&mut dyn Write, _) = if file == Path::new("-") {
        writeln!(terminal.out, "{text}")?;
        (&mut *terminal.err, "standard output".into())
    } else {
        weave_files::replace(file, text.as_bytes(), 0o600).map_err(|error| {
            CommandError::Message(Exit::Failed, format!("cannot write {}: {error}", file.display()))
        })?;
        (&mut *terminal.out, file.to_string_lossy())
    };
    writeln!(
        messages,
        "wrote to {target}: the state and the newest log lines of {} of {} nodes, with names and addresses, but without secrets",
        names.len() - missing.len(),
        names.len()
    )?;
    if !missing.is_empty() {
        let missing: Vec<_> = missing.iter().filter_map(|peer| names.get(peer).map(String::as_str)).collect();
        writeln!(terminal.err, "note: no answer from {}. The file has the reasons", missing.join(", "))?;
    }
    Ok(())
}
