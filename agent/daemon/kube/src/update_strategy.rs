//! Warns if the DaemonSet would stop an agent that carries packets before its successor is on the node.

use std::time::Duration;

use weave_control_plane::ControlPlane;
use weave_reporting::notes::ProblemKind;

use crate::Cluster;
use crate::api::ApiErrorKind;
use crate::context::AgentContext;

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The warning asks for a change of the manifest itself. After a `kubectl patch`, the next `kubectl apply`
/// would restore `maxUnavailable` next to `maxSurge`, and the API server refuses that combination.
const WARNING: &str = "an update with a wrong image or value would cut this node off, because the DaemonSet stops the old agent \
    first: set the chart's value handover=true, or set maxSurge in your manifest as its comment says, and apply it";

impl Cluster {
    /// Warns while the agent carries packets, until the DaemonSet has a safe strategy. An agent that may not
    /// read it, or has none, does not warn.
    pub(super) async fn check_update_strategy(&self, context: &AgentContext) {
        loop {
            // The event loop fails to answer only while the agent stops.
            let Ok(encrypts) = context.event_loop.read(ControlPlane::needs_encryption).await else { return };
            if !encrypts && !context.always_carries_packets {
                context.notes.set(ProblemKind::UpdateStrategy, None);
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
            match self.fetch_daemon_set(context.conflist.paths.names).await {
                Ok(set) if set.stops_old_agent_first() => {
                    context.notes.set(ProblemKind::UpdateStrategy, Some(WARNING.to_owned()));
                }
                Ok(_) => break,
                Err(error) if matches!(error.kind, ApiErrorKind::NotFound | ApiErrorKind::Forbidden) => break,
                // The warning stays as it is until the next attempt.
                Err(error) => tracing::debug!(%error, "cannot check the update strategy"),
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        context.notes.set(ProblemKind::UpdateStrategy, None);
    }
}
