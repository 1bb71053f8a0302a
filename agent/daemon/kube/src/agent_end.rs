//! Reports at the Node that no agent runs there any more. The next agent corrects the conditions.

use std::time::Duration;

use kube::api::{GetParams, ListParams, Request};
use kube::{Api, Client, ResourceExt};
use serde_json::Value;
use tokio::time::timeout;
use weave_base::notes::ProblemKind;
use weave_policy::v1;
use weave_settings::Settings;

use super::api::{self, ApiError};
use super::condition::{Condition, NETWORK_UNAVAILABLE, WEAVE_READY};
use super::nodes::{self, Network, Nodes};
use super::report::create_event;
use super::scheduling::{available, can_spare, closed, runtime_uses_weave};

/// Maximum time for the report, which delays the next agent. It allows for the wait before a proxy is tried.
const END_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// In a larger cluster, so many Nodes stand for all. An agent that cannot start lists them at each attempt.
const MAX_LISTED_NODES: u32 = 200;
const STOPPED: &str = "the agent has stopped: until the next one runs, no pod can start here, and encrypted packets do not pass";

/// Reports that the agent has stopped, or has failed with this error. Without access to the API server, the Node stays as it is.
pub fn report_end(settings: &Settings, error: Option<&str>) {
    let mut config = settings.kubernetes.clone();
    config.proxy = settings.tcp.proxy();
    let Some((node, server)) = config.node_name().zip(config.api_server()) else { return };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    runtime.block_on(async {
        let Ok(client) = api::connect(&server, &config) else { return };
        let reporter = EndReporter { client, node, settings };
        // The last lines of the log must stay those with the agent's own error.
        let _ = timeout(END_REPORT_TIMEOUT, reporter.report(error)).await;
    });
    runtime.shutdown_background();
}

struct EndReporter<'a> {
    client: Client,
    node: &'a str,
    settings: &'a Settings,
}

impl EndReporter<'_> {
    async fn report(&self, error: Option<&str>) -> Result<(), ApiError> {
        let (kind, event_type, message) = match error {
            Some(error) => (ProblemKind::AgentFailed, "Warning", error),
            None => (ProblemKind::AgentStopped, "Normal", STOPPED),
        };
        let only_own = ListParams::default().fields(&format!("metadata.name={}", self.node));
        let Some(before) = self.list_nodes(&only_own).await?.remove(self.node) else { return Ok(()) };
        let reason = kind.node_reason().unwrap_or_default();
        let condition = Condition { is_true: false, reason, message: message.to_owned() };
        let was_true = before.weave_ready.as_ref().map(|(is_true, _)| *is_true);
        nodes::patch(&self.client, self.node, &condition.patch(WEAVE_READY, was_true)).await?;

        let closes = self.should_close().await?;
        if closes != (before.network == Network::Closed) {
            let network = if closes { closed() } else { available() };
            nodes::patch(&self.client, self.node, &network.patch(NETWORK_UNAVAILABLE, None)).await?;
        }
        if before.reports(kind) {
            return Ok(());
        }
        create_event(&self.client, self.node, event_type, reason, message).await
    }

    async fn should_close(&self) -> Result<bool, ApiError> {
        let Settings { names, kubernetes, .. } = self.settings;
        if !runtime_uses_weave(names, &kubernetes.cni_conf_dir) || !self.has_daemon_set().await {
            return Ok(false);
        }
        let nodes = self.list_nodes(&ListParams::default().limit(MAX_LISTED_NODES)).await?;
        Ok(can_spare(&nodes, self.node))
    }

    /// Returns whether the agents' DaemonSet is known to stay. After its removal, no agent would open the Node again.
    async fn has_daemon_set(&self) -> bool {
        let Ok(namespace) = api::namespace(&self.settings.kubernetes.service_account) else { return false };
        let sets = Request::new(format!("/apis/apps/v1/namespaces/{namespace}/daemonsets"));
        // The DaemonSet has the name of the CNI plugin.
        let Ok(request) = sets.get(self.settings.names.plugin, &GetParams::default()) else { return false };
        let found = self.client.request::<Value>(request).await;
        found.is_ok_and(|set| set["metadata"]["deletionTimestamp"].is_null())
    }

    async fn list_nodes(&self, selection: &ListParams) -> Result<Nodes, ApiError> {
        let nodes: Api<v1::Node> = Api::all(self.client.clone());
        let list = api::request("list the Nodes", nodes.list(selection)).await?;
        Ok(list.items.into_iter().map(|node| (node.name_any(), node.into())).collect())
    }
}
