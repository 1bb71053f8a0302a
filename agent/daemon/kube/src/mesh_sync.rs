//! Passes the addresses and keys of the Nodes to the mesh.
//!
//! *Targets* are the addresses that the agent dials. While the API server is unreachable, the last known
//! Nodes count.

use std::collections::BTreeSet;

use weave_event_loop::{EarlierTargets, EventLoopError};
use weave_settings::Target;

use super::Cluster;
use super::context::AgentContext;
use super::nodes::{self, Nodes};

impl Cluster {
    /// Keeps the targets of the mesh equal to the Nodes.
    pub(super) async fn sync_targets(&self, context: &AgentContext) {
        let mut cache = self.nodes.clone();
        let mut last_sent: Option<BTreeSet<Target>> = None;
        loop {
            let desired = cache.borrow_and_update().objects.as_ref().map(|nodes| self.targets(nodes));
            if let Some(desired) = desired {
                let sent = match &last_sent {
                    // The targets from the start of the agent may be outdated.
                    None => replace_targets(context, &desired).await,
                    Some(last_sent) => {
                        let new = desired.difference(last_sent).cloned().collect();
                        let gone = last_sent.difference(&desired).cloned().collect();
                        TargetChanges { new, gone }.send(context).await
                    }
                };
                match sent {
                    Ok(()) => last_sent = Some(desired),
                    // `last_sent` stays, so the next change of the Nodes sends these targets again.
                    Err(error) => tracing::debug!(failure.message = %error, "cannot update the targets"),
                }
            }
            if cache.changed().await.is_err() {
                return;
            }
        }
    }

    /// Passes the keys that the Nodes list to the mesh, which refuses other keys with the same names.
    pub(super) async fn sync_keys(&self, context: &AgentContext) {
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

    /// Returns the addresses of the other Nodes' agents, unless the operator configured a list of peers.
    pub(super) fn targets(&self, nodes: &Nodes) -> BTreeSet<Target> {
        if self.uses_node_targets { nodes::targets(nodes, &self.node) } else { BTreeSet::new() }
    }
}

/// Sends all targets to the event loop, and removes its others. The configured peers stay.
async fn replace_targets(context: &AgentContext, desired: &BTreeSet<Target>) -> Result<(), EventLoopError> {
    let all = desired.iter().chain(&context.configured_peers).cloned().collect();
    context.event_loop.connect_nodes(all, EarlierTargets::Remove).await
}

/// The difference between the targets that the event loop has and the desired ones.
struct TargetChanges {
    new: Vec<Target>,
    gone: Vec<Target>,
}

impl TargetChanges {
    /// Sends the changes to the event loop. The configured peers stay.
    async fn send(self, context: &AgentContext) -> Result<(), EventLoopError> {
        let Self { new, mut gone } = self;
        gone.retain(|target| !context.configured_peers.contains(target));
        if !new.is_empty() {
            context.event_loop.connect_nodes(new, EarlierTargets::Keep).await?;
        }
        if !gone.is_empty() {
            context.event_loop.forget(gone).await?;
        }
        Ok(())
    }
}
