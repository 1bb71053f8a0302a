//! Asks the nodes of the mesh for their flows, through the agent of this node, and merges the answers.

use std::collections::BTreeMap;

use weave_flow_log::{FlowReport, Gap, GapKind};
use weave_proto::PeerName;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::Status;
use weave_proto::peer::Query;
use weave_proto::peer::flows::FlowFilter;
use weave_status::answers::flows::{FlowCollector, NODE_TIMEOUT};
use weave_status::peers::{expected_nodes, host_names, is_revoked, resolve_peer};

use crate::client::{AgentClient, ClientError};
use crate::error::CommandResult;
use crate::terminal::Terminal;

/// Limits the nodes that are asked at the same time, and so the memory that their answers take in this node's
/// agent.
const MAX_PARALLEL: u32 = 64;
/// Limits the memory of a report. This is room for about 75,000 flows, and the command may run in the agent's
/// pod.
const MAX_REPORT_BYTES: usize = 64 << 20;

/// The host names of the nodes to ask.
pub(super) type Nodes = BTreeMap<PeerName, String>;

/// Returns the flows that the filter selects, of all nodes or of the named one. Shows the progress on a
/// terminal.
pub(crate) fn gather(
    agent: &AgentClient,
    filter: &FlowFilter,
    node: Option<&str>,
    terminal: &mut Terminal<'_>,
) -> CommandResult<FlowReport> {
    let status = agent.status()?;
    let nodes = select_nodes(&status, node)?;
    let show_progress = |done| terminal.progress(&format!("asked {done} of {} nodes", nodes.len()));
    let report = ask_with_progress(agent, &nodes, filter, show_progress);
    terminal.clear_progress();

    let mut report = report?;
    if node.is_none() {
        // `weave policy suggest` builds on this report, and must know that these logs are missing.
        report.gaps.extend(gaps_of_removed_nodes(&status, &nodes));
    }
    Ok(report)
}

/// Returns a gap for each known node that is no longer `expected`. [`expected_nodes`] leaves out those that were
/// revoked, or deleted in Kubernetes.
fn gaps_of_removed_nodes(status: &Status, expected: &Nodes) -> Vec<Gap> {
    let mut gaps = Vec::new();
    for (peer, name) in host_names(status).into_iter().filter(|(peer, _)| !expected.contains_key(peer)) {
        let reason = if is_revoked(status, peer) { "it was revoked" } else { "its Node was deleted" };
        gaps.push(Gap { node: Some(name), kind: GapKind::Removed, message: reason.to_owned() });
    }
    gaps
}

/// Returns all nodes, or only the named one.
pub(super) fn request_nodes(agent: &AgentClient, only: Option<&str>) -> CommandResult<Nodes> {
    select_nodes(&agent.status()?, only)
}

fn select_nodes(status: &Status, only: Option<&str>) -> CommandResult<Nodes> {
    let mut nodes = expected_nodes(status);
    let Some(name) = only else { return Ok(nodes) };
    let peer = resolve_peer(status, name)?;
    // The operator can also name a removed node.
    let host_name = nodes.remove(&peer).unwrap_or_else(|| name.to_owned());
    Ok(Nodes::from([(peer, host_name)]))
}

/// Asks the nodes, and merges their answers.
pub(super) fn ask(
    agent: &AgentClient,
    nodes: &Nodes,
    filter: &FlowFilter,
) -> Result<FlowReport, ClientError> {
    ask_with_progress(agent, nodes, filter, |_| {})
}

/// Like [`ask`]. Calls `on_progress` with the number of nodes that have answered or failed.
fn ask_with_progress(
    agent: &AgentClient,
    nodes: &Nodes,
    filter: &FlowFilter,
    mut on_progress: impl FnMut(usize),
) -> Result<FlowReport, ClientError> {
    let peers = nodes.keys().copied().collect();
    let query = PeerQuery {
        peers,
        query: Query::Flows(filter.clone()),
        timeout: NODE_TIMEOUT,
        parallel: MAX_PARALLEL,
    };

    let mut collector = FlowCollector::new(nodes.clone(), MAX_REPORT_BYTES);
    let mut done = 0;
    agent.ask(query, |PeerAnswer { peer, result }| {
        collector.add(peer, result.map(serde_json::from_value));
        done += 1;
        on_progress(done);
    })?;
    Ok(collector.finish())
}
