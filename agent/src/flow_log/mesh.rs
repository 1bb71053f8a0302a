//! Collects the flows of all nodes inside the agent, for the web page. The command line collects them itself.

use std::pin::pin;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use tokio::time::sleep;
use weave_flow_log::{FlowReport, NodeFlows, ReportBuilder};
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::peer::Query;
use weave_proto::peer::flows::FlowFilter;

use crate::event_loop::EventLoopHandle;
use crate::status::peers::host_names;
use crate::status::{StatusReceiver, complete_status};

/// Limits the time for one node, and for all of them.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
const MESH_TIMEOUT: Duration = Duration::from_secs(20);
/// Limits the nodes that are asked at the same time, and so the memory of their answers.
const MAX_PARALLEL: usize = 32;
/// Limits the memory of a report. This is room for about 5,000 flows.
const MAX_REPORT_BYTES: usize = 4 << 20;

/// Asks the nodes of the mesh for their flows. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct MeshFlows {
    event_loop: EventLoopHandle,
    status: StatusReceiver,
}

impl MeshFlows {
    pub(crate) const fn new(event_loop: EventLoopHandle, status: StatusReceiver) -> Self {
        Self { event_loop, status }
    }

    /// Returns the flows of all nodes that the filter selects.
    pub(crate) async fn gather(&self, filter: &FlowFilter) -> FlowReport {
        let mut unanswered = host_names(&*complete_status(&self.status).await);
        let peers: Vec<PeerName> = unanswered.keys().copied().collect();
        let query = &Query::Flows(filter.clone());
        let ask = |peer| async move { (peer, self.event_loop.ask(peer, query, NODE_TIMEOUT).await) };
        let answers = stream::iter(peers).map(ask).buffer_unordered(MAX_PARALLEL);
        let mut answers = pin!(answers.take_until(sleep(MESH_TIMEOUT)));
        let mut report = ReportBuilder::new(MAX_REPORT_BYTES);
        while let Some((peer, answer)) = answers.next().await {
            let node = unanswered.remove(&peer).unwrap_or_default();
            report.add(&node, answer.and_then(|text| parse_answer(serde_json::from_str(&text))));
        }
        for node in unanswered.values() {
            let message = "the time for the whole mesh was over: `weave flows` waits longer";
            report.add(node, Err(Failure::new(FailureCode::TimedOut, message)));
        }
        report.finish()
    }
}

/// Returns a node's parsed answer, or the failure that stands for an invalid one.
pub(crate) fn parse_answer(parsed: serde_json::Result<NodeFlows>) -> Result<NodeFlows, Failure> {
    parsed.map_err(|error| Failure::new(FailureCode::Internal, format!("its answer is invalid: {error}")))
}
