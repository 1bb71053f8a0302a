//! Conditions of the own Node, as `kubectl describe node` shows them.

use k8s_openapi::api::core::v1::NodeCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

/// The condition that keeps pods off a Node. Cloud providers set it on new Nodes.
pub(super) const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";
/// The condition that says whether new pods get a working network.
pub(super) const WEAVE_READY: &str = "WeaveReady";
/// The longest message in bytes. It stays below the 1024 that Kubernetes allows for an Event.
const MAX_MESSAGE: usize = 1000;

/// A condition without its name and its times.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) is_true: bool,
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Condition {
    /// Returns the patch that sets this condition as `kind`. `was_true` is its status on the Node, if known.
    /// Unless the status changes, the patch leaves out `lastTransitionTime`, so that the Node keeps that
    /// time.
    pub(super) fn patch(&self, kind: &str, was_true: Option<bool>) -> Value {
        let now = Time(Timestamp::now());
        let condition = NodeCondition {
            type_: kind.to_owned(),
            status: if self.is_true { "True" } else { "False" }.to_owned(),
            reason: Some(self.reason.to_owned()),
            message: Some(truncate(&self.message)),
            last_heartbeat_time: Some(now.clone()),
            last_transition_time: if was_true == Some(self.is_true) { None } else { Some(now) },
        };
        json!({ "status": { "conditions": [condition] } })
    }
}

/// Shortens a message for a condition or an Event.
pub(super) fn truncate(message: &str) -> String {
    message[..message.floor_char_boundary(MAX_MESSAGE)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transition_time_changes_only_with_the_status() {
        let condition = Condition { is_true: true, reason: "X", message: String::new() };
        for (was_true, has_time) in [(None, true), (Some(false), true), (Some(true), false)] {
            let patch = condition.patch("WeaveReady", was_true);
            assert_eq!(patch["status"]["conditions"][0].get("lastTransitionTime").is_some(), has_time);
        }
    }

    #[test]
    fn oversized_message_is_truncated_between_characters() {
        // The limit falls after the second of the euro sign's three bytes.
        let kept = "a".repeat(MAX_MESSAGE - 2);
        let condition = Condition { is_true: true, reason: "X", message: format!("{kept}€") };
        let patch = condition.patch("WeaveReady", None);
        let message = patch["status"]["conditions"][0]["message"].as_str().unwrap();
        assert_eq!(message, kept);
    }
}
