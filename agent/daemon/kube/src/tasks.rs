//! Runs all tasks that an agent has in a cluster, and implements the small ones. The others have a module
//! each.
//!
//! Each task waits for a change, acts on it, and tries again later if the API server refuses. The tasks run
//! concurrently, and each may be cancelled at any `await`: the agent completes the work after its next start.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{interval, sleep};
use weave_cni_server::conflist;
use weave_event_loop::{EarlierTargets, EventLoopError};
use weave_reporting::notes::ProblemKind;
use weave_settings::Target;

use super::context::AgentContext;
use super::membership::RemovedForGood;
use super::nodes::{self, Nodes};
use super::{Cluster, migration};

/// Interval between checks of the conflist. A node without it starts no pods.
const CONFLIST_INTERVAL: Duration = Duration::from_secs(10);
/// A shorter outage of the API server, such as a restart, causes no warning.
pub(super) const OUTAGE_GRACE: Duration = Duration::from_secs(15);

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

    /// Returns the addresses of the other Nodes' agents, unless the operator configured a list of peers.
    pub(super) fn targets(&self, nodes: &Nodes) -> BTreeSet<Target> {
        if self.uses_node_targets { nodes::targets(nodes, &self.node) } else { BTreeSet::new() }
    }

    /// Ends the delay of the first list of Nodes when a pod arrives, because its policies wait for that list.
    async fn end_list_delay_for_new_pod(&self, context: &AgentContext) {
        context.policies.gate().wait_for_new_pod().await;
        self.needs_nodes.notify_one();
    }

    /// Keeps the targets of the mesh equal to the Nodes.
    async fn sync_targets(&self, context: &AgentContext) {
        let mut cache = self.nodes.clone();
        let mut last_sent: Option<BTreeSet<Target>> = None;
        loop {
            let desired = cache.borrow_and_update().objects.as_ref().map(|nodes| self.targets(nodes));
            if let Some(desired) = desired {
                match send_targets(context, last_sent.as_ref(), &desired).await {
                    Ok(()) => last_sent = Some(desired),
                    Err(error) => tracing::debug!(failure.message = %error, "cannot update the targets"),
                }
            }
            if cache.changed().await.is_err() {
                return;
            }
        }
    }

    /// Passes the keys that the Nodes list to the mesh, which refuses other keys with the same names.
    async fn sync_keys(&self, context: &AgentContext) {
        let mut cache = self.nodes.clone();
        let mut last_sent = None;
        loop {
            let listed = cache.borrow_and_update().objects.as_ref().map(nodes::keys);
            if let Some(keys) = listed
                && last_sent.as_ref() != Some(&keys)
            {
                context.event_loop.set_node_keys(keys.clone()).await;
                last_sent = Some(keys);
            }
            if cache.changed().await.is_err() {
                return;
            }
        }
    }

    /// Writes the conflist, the container runtime's network configuration, once pods can be attached.
    /// Restores weave's own entries if another program changes them.
    async fn sync_conflist(&self, context: &AgentContext) {
        let dir = &context.cni_conf_dir;
        if context.status.clone().wait_for(|status| status.is_ready()).await.is_err() {
            return;
        }
        let mut nodes = self.nodes.clone();
        let mut interval = interval(CONFLIST_INTERVAL);
        loop {
            tokio::select! {
                _ = interval.tick() => {}
                Ok(()) = nodes.changed(), if context.is_migrating => {}
            }
            let written = if context.is_migrating {
                migration::switch(context, nodes.borrow_and_update().current(), &self.node)
            } else {
                context.conflist.install(&conflist::path(context.conflist.paths.names, dir))
            };
            let problem = written.err().map(|error| {
                format!(
                    "cannot write the network configuration into {}: {error}; check the folder's owner, its mount and \
                     the free space",
                    dir.display()
                )
            });
            context.notes.set(ProblemKind::UnwrittenConflist, problem);
        }
    }

    /// Warns while the API server is unreachable.
    async fn watch_api_server(&self, context: &AgentContext) {
        let mut cache = self.nodes.clone();
        loop {
            if cache.borrow_and_update().last_error.is_some() {
                sleep(OUTAGE_GRACE).await;
            }
            let note = cache.borrow().last_error.as_ref().map(|error| {
                format!(
                    "the Kubernetes API is unreachable, so the agent does not see changes of Nodes; pods keep their \
                     network: {error}"
                )
            });
            context.notes.set(ProblemKind::ApiServer, note);
            if cache.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Sends the difference to the event loop. Without `last_sent`, replaces all targets, because those from the
/// start of the agent may be outdated.
async fn send_targets(
    context: &AgentContext,
    last_sent: Option<&BTreeSet<Target>>,
    desired: &BTreeSet<Target>,
) -> Result<(), EventLoopError> {
    let Some(last_sent) = last_sent else {
        let all = desired.iter().chain(&context.configured_peers).cloned().collect();
        return context.event_loop.connect_nodes(all, EarlierTargets::Remove).await;
    };
    let new: Vec<_> = desired.difference(last_sent).cloned().collect();
    let mut gone: Vec<_> = last_sent.difference(desired).cloned().collect();
    gone.retain(|target| !context.configured_peers.contains(target));
    if !new.is_empty() {
        context.event_loop.connect_nodes(new, EarlierTargets::Keep).await?;
    }
    if !gone.is_empty() {
        context.event_loop.forget(gone).await?;
    }
    Ok(())
}
