//! Detects that the other peers have removed this one, and reports which pods lose their addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use weave_proto::PeerName;
use weave_proto::local::status::{RemovalState, Status};
use weave_reporting::notes::ProblemKind;

use super::Cluster;
use super::context::AgentContext;
use super::events::{EventType, NodeEvent};
use super::membership::RemovedForGood;

/// Maximum time to report the removal of this peer before the agent restarts.
const REMOVAL_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Returns when the other peers have removed this one, after reporting which pods lose their addresses.
    /// Returns an error if the agent stops.
    pub(super) async fn wait_for_own_removal(
        &self,
        context: &AgentContext,
    ) -> Result<RemovedForGood, watch::error::RecvError> {
        let mut status = context.status.clone();
        status.wait_for(|status| is_removed(status)).await?;
        let pods = lost_pods(&status.borrow());
        self.report_removal(&removal_message(self.name, &pods)).await;
        Ok(RemovedForGood)
    }

    /// Reports the removal of this peer in the log and, if the API server answers soon, in an Event.
    async fn report_removal(&self, message: &str) {
        tracing::warn!("{message}");
        // This kind always has a reason.
        let reason = ProblemKind::Removed.node_reason().unwrap_or_default();
        let event = NodeEvent { event_type: EventType::Warning, reason, message };
        // The restart must not depend on the API server, and the log has the message.
        match timeout(REMOVAL_REPORT_TIMEOUT, event.create(&self.client, &self.node)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "cannot report the removal of this peer"),
            Err(_elapsed) => tracing::debug!("the report of this peer's removal timed out"),
        }
    }
}

fn removal_message(name: PeerName, pods: &BTreeSet<String>) -> String {
    let pods: Vec<_> = pods.iter().map(String::as_str).collect();
    let lost = if pods.is_empty() {
        "no pod of this Node had an address".to_owned()
    } else {
        format!("these pods have no network until they are deleted: {}", pods.join(", "))
    };
    format!(
        "the other peers removed this Node's peer {name} while it was away, and own its addresses now; the agent joins \
         again as a new peer; {lost}"
    )
}

/// Returns the pods of this Node that have an address.
fn lost_pods(status: &Status) -> BTreeSet<String> {
    let Some(ipam) = &status.ipam else { return BTreeSet::new() };
    ipam.lost.iter().chain(&ipam.allocations).filter_map(|allocation| allocation.pod.clone()).collect()
}

/// Returns true if the owners of addresses have removed this peer.
fn is_removed(status: &Status) -> bool {
    let Some(ipam) = &status.ipam else { return false };
    ipam.removed
        .iter()
        .any(|removed| removed.peer == status.name && removed.state == RemovalState::Acknowledged)
}
