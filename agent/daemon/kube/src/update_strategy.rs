//! Warns if the DaemonSet would stop an agent that carries packets before its successor is on the node.
//!
//! The plain manifest does that, because Kubernetes 1.20 refuses the field `maxSurge`.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde::Deserialize;
use serde_json::Value;
use weave_proto::Names;
use weave_reporting::notes::ProblemKind;

use crate::context::AgentContext;
use crate::{Cluster, api};

/// Time between two requests while the warning lasts.
const INTERVAL: Duration = Duration::from_secs(30);

/// It advises no `kubectl patch`. The next `kubectl apply` would restore `maxUnavailable` next to `maxSurge`,
/// which is refused.
const WARNING: &str = "an update with a wrong image or value would cut this node off, because the DaemonSet stops the old agent \
    first: set the chart's value handover=true, or set maxSurge in your manifest as its comment says, and apply it";

impl Cluster {
    /// Returns the `spec` and `status` of the agents' DaemonSet, which has the name of the CNI plugin.
    pub(super) async fn fetch_daemon_set(&self, names: &Names) -> Result<Value, api::ApiError> {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("apps", "v1", "DaemonSet"));
        let sets: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), &self.namespace, &resource);
        Ok(api::request("read the DaemonSet", sets.get(names.plugin)).await?.data)
    }

    /// Warns until the DaemonSet has a safe strategy. An agent that may not read it, or has none, does not
    /// warn.
    pub(super) async fn check_update_strategy(&self, context: &AgentContext) {
        if !context.carries_packets {
            return;
        }
        loop {
            match self.fetch_daemon_set(context.conflist.paths.names).await {
                Ok(set) if stops_old_agent_first(&set["spec"]["updateStrategy"]) => {
                    context.notes.set(ProblemKind::UpdateStrategy, Some(WARNING.to_owned()));
                }
                Err(error) if error.kind == api::ApiErrorKind::Unreachable => {}
                Ok(_) | Err(_) => break,
            }
            tokio::time::sleep(INTERVAL).await;
        }
        context.notes.set(ProblemKind::UpdateStrategy, None);
    }
}

/// The fields of a DaemonSet's `updateStrategy` that decide the order of old and new pods.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all_fields = "camelCase")]
enum UpdateStrategy {
    RollingUpdate { rolling_update: RollingUpdate },
    OnDelete,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RollingUpdate {
    /// An API server that supports `maxSurge` always shows it.
    max_surge: Option<IntOrString>,
}

fn stops_old_agent_first(strategy: &Value) -> bool {
    let Ok(UpdateStrategy::RollingUpdate { rolling_update }) = UpdateStrategy::deserialize(strategy) else {
        return false;
    };
    match rolling_update.max_surge {
        Some(IntOrString::Int(pods)) => pods == 0,
        Some(IntOrString::String(share)) => share == "0%",
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_rolling_update_that_could_surge_is_named() {
        let is_named = |kind, limits| stops_old_agent_first(&json!({"type": kind, "rollingUpdate": limits}));
        assert!(is_named("RollingUpdate", json!({"maxSurge": 0, "maxUnavailable": "10%"})));
        assert!(!is_named("RollingUpdate", json!({"maxUnavailable": "10%"})));
        assert!(!is_named("OnDelete", json!({"maxSurge": 0})));
        assert!(!is_named("RollingUpdate", json!({"maxSurge": "10%", "maxUnavailable": 0})));
    }
}
