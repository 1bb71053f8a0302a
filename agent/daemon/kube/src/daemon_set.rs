//! Reads the fields of the agents' DaemonSet that decide how an upgrade proceeds.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use serde::Deserialize;
use weave_proto::Names;

use crate::Cluster;
use crate::api::{self, ApiError};

impl Cluster {
    /// Returns the agents' DaemonSet, which has the name of the CNI plugin.
    pub(super) async fn fetch_daemon_set(&self, names: &Names) -> Result<DaemonSet, ApiError> {
        let action = "read the DaemonSet";
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("apps", "v1", "DaemonSet"));
        let sets: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), &self.namespace, &resource);
        let object = api::request(action, sets.get(names.plugin)).await?;
        serde_json::from_value(object.data)
            .map_err(|error| ApiError::from_client(action, kube::Error::SerdeError(error)))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct DaemonSet {
    spec: DaemonSetSpec,
    status: DaemonSetStatus,
}

impl DaemonSet {
    pub(super) const fn has_unavailable_pods(&self) -> bool {
        self.status.number_unavailable > 0
    }

    /// Returns `maxSurge` as a number of nodes, rounded as the controller does. It is at least 1, because
    /// a rollout without `maxSurge` also proceeds.
    pub(super) fn surge_limit(&self) -> usize {
        // The API server refuses negative numbers, and texts other than a percentage.
        let limit = match self.max_surge() {
            Some(IntOrString::Int(pods)) => u64::try_from(*pods).unwrap_or(0),
            Some(IntOrString::String(share)) => {
                let percent = share.strip_suffix('%').and_then(|number| number.parse::<u64>().ok());
                (self.status.desired_number_scheduled * percent.unwrap_or(0)).div_ceil(100)
            }
            None => 0,
        };
        usize::try_from(limit).unwrap_or(usize::MAX).max(1)
    }

    /// Returns whether an upgrade stops the old agent first, although the API server supports `maxSurge`.
    pub(super) fn stops_old_agent_first(&self) -> bool {
        if self.spec.update_strategy.kind != Some(StrategyKind::RollingUpdate) {
            return false;
        }
        match self.max_surge() {
            Some(IntOrString::Int(pods)) => *pods == 0,
            Some(IntOrString::String(share)) => share == "0%",
            None => false,
        }
    }

    fn max_surge(&self) -> Option<&IntOrString> {
        self.spec.update_strategy.rolling_update.as_ref()?.max_surge.as_ref()
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DaemonSetSpec {
    update_strategy: UpdateStrategy,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct UpdateStrategy {
    #[serde(rename = "type")]
    kind: Option<StrategyKind>,
    rolling_update: Option<RollingUpdate>,
}

#[derive(PartialEq, Deserialize)]
enum StrategyKind {
    RollingUpdate,
    /// `OnDelete`, or a strategy of a later Kubernetes.
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RollingUpdate {
    /// An API server that supports `maxSurge` always shows it.
    max_surge: Option<IntOrString>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DaemonSetStatus {
    desired_number_scheduled: u64,
    number_unavailable: u64,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn daemon_set(kind: &str, limits: Value) -> DaemonSet {
        let strategy = json!({"type": kind, "rollingUpdate": limits});
        let object = json!({"spec": {"updateStrategy": strategy}, "status": {"desiredNumberScheduled": 21}});
        serde_json::from_value(object).unwrap()
    }

    #[test]
    fn only_a_rolling_update_with_zero_surge_stops_first() {
        let stops_first = |kind, limits| daemon_set(kind, limits).stops_old_agent_first();
        assert!(stops_first("RollingUpdate", json!({"maxSurge": 0, "maxUnavailable": "10%"})));
        assert!(!stops_first("RollingUpdate", json!({"maxUnavailable": "10%"})));
        assert!(!stops_first("OnDelete", json!({"maxSurge": 0})));
        assert!(!stops_first("RollingUpdate", json!({"maxSurge": "10%", "maxUnavailable": 0})));
    }

    #[test]
    fn percentage_is_rounded_up() {
        for (value, expected) in [(json!("10%"), 3), (json!(2), 2), (json!(null), 1)] {
            assert_eq!(daemon_set("RollingUpdate", json!({"maxSurge": value})).surge_limit(), expected);
        }
    }
}
