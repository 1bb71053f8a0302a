//! Runs all tasks that an agent has in a cluster. Other modules implement them.
//!
//! Each task waits for a change, acts on it, and tries again later if the API server refuses. The tasks run
//! concurrently, and each may be cancelled at any `await`: the agent completes the work after its next start.

use super::Cluster;
use super::context::AgentContext;
use super::membership::RemovedForGood;

impl Cluster {
    /// Runs all tasks. Returns when the agent must start again as a new peer.
    pub async fn run(self, context: AgentContext) -> RemovedForGood {
        // Large futures are boxed, so that this one stays small.
        let tasks = async {
            tokio::join!(
                self.end_list_delay_for_new_pod(&context),
                self.sync_targets(&context),
                self.sync_keys(&context),
                self.sync_registration(&context),
                self.sync_conflist(&context),
                self.check_conf_dir(&context),
                self.sync_network_unavailable(&context),
                self.watch_cut_off(&context),
                self.watch_api_server(&context),
                self.sync_secret(&context),
                self.sync_universe(&context),
                Box::pin(self.sync_routes(&context)),
                self.check_ipv6_range(&context),
                Box::pin(self.sync_roster(&context)),
                self.reclaim_gone_peers(&context),
                self.report(&context),
                self.watch_policies(&context),
                Box::pin(self.watch_own_pods(&context)),
                self.check_update_strategy(&context),
                self.watch_dual_stack(&context),
            );
            // The end of all tasks must not look like a removal.
            std::future::pending().await
        };
        // After an error, the agent is stopping and will cancel this future.
        tokio::select! {
            never = tasks => never,
            Ok(removed) = self.wait_for_own_removal(&context) => removed,
            Ok(removed) = Box::pin(self.maintain_membership(&context)) => removed,
        }
    }

    /// Ends the delay of the first list of Nodes when a pod arrives, because its policies wait for that list.
    async fn end_list_delay_for_new_pod(&self, context: &AgentContext) {
        context.policies.gate().wait_for_new_pod().await;
        self.needs_nodes.notify_one();
    }
}
