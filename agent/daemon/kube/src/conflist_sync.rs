//! Keeps the *conflist*, the container runtime's network configuration, installed on this node.

use std::time::Duration;

use tokio::time::interval;
use weave_cni_server::conflist;
use weave_reporting::notes::ProblemKind;

use super::context::AgentContext;
use super::{Cluster, migration};

/// Interval between checks of the conflist. A node without it starts no pods.
const CONFLIST_INTERVAL: Duration = Duration::from_secs(10);

impl Cluster {
    /// Writes the conflist once pods can be attached. Restores weave's own entries if another program changes
    /// them. During a migration, [`migration::switch`] decides which network the node has.
    pub(super) async fn sync_conflist(&self, context: &AgentContext) {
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
}
