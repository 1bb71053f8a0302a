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
    let report = ask(agent, &nodes, filter, show_progress);
    terminal.clear_progress();

    let mut report = report?;
    if node.is_none() {
        // Advice on policies must know that these logs are missing.
        for (peer, name) in host_names(&status).into_iter().filter(|(peer, _)| !nodes.contains_key(peer)) {
            let message =
                if is_revoked(&status, peer) { "it was revoked" } else { "its Node was deleted" }.to_owned();
            report.gaps.push(Gap { node: Some(name), kind: GapKind::Removed, message });
        }
    }
    Ok(report)
}

/// Returns all nodes, or only the named one.
pub(super) fn nodes(agent: &AgentClient, only: Option<&str>) -> Result<Nodes, ClientError> {
    select_nodes(&agent.status()?, only)
}

fn select_nodes(status: &Status, only: Option<&str>) -> Result<Nodes, ClientError> {
    let mut nodes = expected_nodes(status);
    if let Some(name) = only {
        let peer = resolve_peer(status, name).map_err(|error| ClientError::Refused(error.into()))?;
        nodes = [(peer, nodes.remove(&peer).unwrap_or_else(|| name.to_owned()))].into();
    }
    Ok(nodes)
}

/// Asks the nodes. Calls `on_progress` with the number of those that have answered or failed.
pub(super) fn ask(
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
