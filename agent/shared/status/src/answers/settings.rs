//! The answer to `Query::Settings`, which `weave settings --json` prints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_settings::advice::Deployment;
use weave_settings::resolve::Resolved;
use weave_settings::sources::Decision;

/// The settings of a node, by the names of their options.
pub type NodeSettings = BTreeMap<String, SettingStatus>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SettingStatus {
    #[serde(flatten)]
    pub decision: Decision,
    /// The steps that change the value on that node.
    pub change: String,
}

pub fn describe(resolved: &Resolved, deployment: Deployment) -> NodeSettings {
    let mut settings = NodeSettings::new();
    for (name, decision) in resolved.decisions.clone() {
        let change = deployment.how_to_change(&name, &decision, resolved.settings.is_locked);
        settings.insert(name, SettingStatus { decision, change });
    }
    settings
}
