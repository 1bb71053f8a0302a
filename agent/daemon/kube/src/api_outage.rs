//! Warns while the API server is unreachable. The watch of the Nodes shows that, because every agent has it.

use std::time::Duration;

use tokio::time::sleep;
use weave_reporting::notes::ProblemKind;

use super::Cluster;
use super::context::AgentContext;

/// A shorter outage of the API server, such as a restart, causes no warning.
pub(super) const OUTAGE_GRACE: Duration = Duration::from_secs(15);

impl Cluster {
    /// Shows the warning after [`OUTAGE_GRACE`], and ends it with the outage.
    pub(super) async fn watch_api_server(&self, context: &AgentContext) {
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
