//! Makes the condition `NetworkUnavailable` false, with which a cloud provider keeps pods off a new Node.
//!
//! The agent never makes it true. Load balancers such as MetalLB withdraw their addresses from such a Node,
//! although its running pods may still work. The condition `WeaveReady` reports the agent's problems.

use tokio::time::sleep;
use weave_reporting::notes::ProblemKind;

use super::api::ApiBackoff;
use super::condition::{Condition, NETWORK_UNAVAILABLE};
use super::context::AgentContext;
use super::nodes::NetworkState;
use super::{Cluster, PATCH_INTERVAL};

impl Cluster {
    /// Keeps the condition `NetworkUnavailable` false while pods can start. A cloud provider may set it after
    /// the agent's start.
    pub(super) async fn sync_network_unavailable(&self, context: &AgentContext) {
        let mut cache = self.nodes.clone();
        let mut status = context.status.clone();
        let mut backoff = ApiBackoff::default();
        // The reason and the message are the same as those of Weave Net, this program's predecessor.
        let cleared_condition =
            Condition { is_true: false, reason: "WeaveIsUp", message: "Weave pod has set this".to_owned() };
        loop {
            // `FailingPods` does not count. It ends only when a new pod starts, which the condition would
            // prevent.
            let is_ready = status
                .borrow_and_update()
                .found
                .blocking()
                .all(|problem| problem.kind == ProblemKind::FailingPods);
            let needs_patch = self
                .own_node(&cache.borrow_and_update())
                .is_some_and(|node| node.network != NetworkState::Available);
            if !is_ready || !needs_patch {
                tokio::select! {
                    changed = status.changed() => if changed.is_err() { return },
                    changed = cache.changed() => if changed.is_err() { return },
                }
                continue;
            }

            match self.patch_node(&cleared_condition.patch(NETWORK_UNAVAILABLE, None)).await {
                Ok(()) => sleep(PATCH_INTERVAL).await,
                Err(error) => {
                    tracing::debug!(%error, "cannot change the condition NetworkUnavailable");
                    sleep(error.retry_delay(&mut backoff)).await;
                }
            }
        }
    }
}
