//! Warns while a second pod of the DaemonSet on this Node does not replace the first. Packets and probes do
//! not show that.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use weave_reporting::notes::ProblemKind;

use super::Cluster;
use super::context::AgentContext;

/// Time for a new pod to pull its image and to take over.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);

impl Cluster {
    /// `agent_count` has the number of the DaemonSet's pods on this Node.
    pub(super) async fn watch_stalled_update(
        &self,
        context: &AgentContext,
        mut agent_count: watch::Receiver<usize>,
    ) {
        // The DaemonSet has the name of the CNI plugin.
        let name = context.conflist.paths.names.plugin;
        let text = format!(
            "an update does not finish on this node, and the old agent keeps working until the node reboots: \
             `kubectl -n {} describe pods -l name={name}` shows why the new pod does not start",
            self.namespace
        );
        while agent_count.wait_for(|&count| count > 1).await.is_ok() {
            let is_stalled =
                timeout(UPDATE_TIMEOUT, agent_count.wait_for(|&count| count <= 1)).await.is_err();
            context.notes.set(ProblemKind::StalledUpdate, if is_stalled { Some(text.clone()) } else { None });
            let _ = agent_count.wait_for(|&count| count <= 1).await;
            context.notes.set(ProblemKind::StalledUpdate, None);
        }
    }
}
