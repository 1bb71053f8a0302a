//! Merges the nodes' answers to a query for flows, for the command line and for the web page.

use std::collections::BTreeMap;

use weave_flow_log::{FlowReport, NodeFlows, ReportBuilder};
use weave_os::time::unix_time;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};

/// Limits the time for one node, in seconds. A node that is known to be unreachable takes none.
pub const NODE_TIMEOUT: u32 = 5;

/// A report, and the host names of the nodes that it still lacks.
pub struct FlowCollector {
    unanswered: BTreeMap<PeerName, String>,
    report: ReportBuilder,
}

impl FlowCollector {
    /// Begins a report that takes at most about `max_bytes` of memory.
    pub fn new(nodes: BTreeMap<PeerName, String>, max_bytes: usize) -> Self {
        Self { unanswered: nodes, report: ReportBuilder::new(max_bytes) }
    }

    /// Adds a node's parsed answer, or the reason why there is none.
    pub fn add(&mut self, peer: PeerName, answer: Result<serde_json::Result<NodeFlows>, Failure>) {
        let flows = match answer {
            Ok(Ok(flows)) => Ok(flows.on_clock(unix_time())),
            Ok(Err(error)) => {
                Err(Failure::new(FailureCode::Internal, format!("its answer is invalid: {error}")))
            }
            Err(failure) => Err(failure),
        };
        // The flows of a node that was not expected still count. Its peer name stands in for its host name.
        let node = self.unanswered.remove(&peer).unwrap_or_else(|| peer.to_string());
        self.report.add(&node, flows);
    }

    /// Returns the report. It names the nodes for which the caller has not waited.
    pub fn finish(mut self) -> FlowReport {
        for node in self.unanswered.values() {
            let message = "the time for the whole mesh was over: `weave flows` waits longer";
            self.report.add(node, Err(Failure::new(FailureCode::TimedOut, message)));
        }
        self.report.finish()
    }
}
