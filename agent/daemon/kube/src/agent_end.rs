//! Reports at the Node that no agent runs there any more. The next agent corrects the condition.

use std::time::Duration;

use kube::Client;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use weave_reporting::notes::ProblemKind;
use weave_settings::{KubernetesSettings, Settings};

use super::api::{self, AccessError, ApiError};
use super::condition::{Condition, WEAVE_READY};
use super::events::{EventType, NodeEvent};
use super::nodes;

/// Maximum time for the report, which delays the next agent. It allows for the wait before a proxy is tried.
const END_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const STOPPED: &str = "the agent has stopped: until the next one runs, no pod can start here, and encrypted packets do not pass";

#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error("cannot start a runtime: {0}")]
    Runtime(#[from] std::io::Error),
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the API server did not answer in time")]
    Timeout(#[from] Elapsed),
}

/// Reports that the agent has stopped, or has failed with this error. Without access to the API server, the
/// Node stays as it is.
///
/// A failure of the report is logged only at debug level, so that the log ends with the agent's own error.
pub fn report_end(settings: &Settings, error: Option<&str>) {
    let mut config = settings.kubernetes.clone();
    config.proxy = settings.tcp.proxy();
    if let Err(error) = report_blocking(&config, error) {
        tracing::debug!(%error, "cannot report the end of the agent at its Node");
    }
}

fn report_blocking(config: &KubernetesSettings, agent_error: Option<&str>) -> Result<(), ReportError> {
    // An agent without these settings refuses to start, and names them in its own error.
    let (Some(node), Some(server)) = (config.node_name(), config.api_server()) else { return Ok(()) };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let client = api::connect(&server, config)?;
        timeout(END_REPORT_TIMEOUT, report(&client, node, agent_error)).await??;
        Ok(())
    });
    // A lookup of the server's name may still block a thread, and must not delay the end of the process.
    runtime.shutdown_background();
    result
}

async fn report(client: &Client, node: &str, error: Option<&str>) -> Result<(), ApiError> {
    let (kind, message) = match error {
        Some(error) => (ProblemKind::AgentFailed, error),
        None => (ProblemKind::AgentStopped, STOPPED),
    };
    let Some(before) = nodes::fetch(client, node).await? else { return Ok(()) };

    // Both kinds have a reason.
    let reason = kind.node_reason().unwrap_or_default();
    let condition = Condition { is_true: false, reason, message: message.to_owned() };
    let was_true = before.weave_ready.as_ref().map(|ready| ready.is_true);
    nodes::patch(client, node, &condition.patch(WEAVE_READY, was_true)).await?;
    // An agent that fails at each start writes only one Event.
    if before.reports(kind) {
        return Ok(());
    }

    let event_type = if error.is_some() { EventType::Warning } else { EventType::Normal };
    NodeEvent { event_type, reason, message }.create(client, node).await
}
