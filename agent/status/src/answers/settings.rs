//! The answer to `Query::Settings`, which `weave settings --json` prints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_proto::peer::members::MemberList;
use weave_settings::advice::Deployment;
use weave_settings::resolve::Resolved;
use weave_settings::sources::{Decision, Source};
use weave_settings::table::TABLE;

/// The settings of a node, by the names of their options.
pub type NodeSettings = BTreeMap<String, SettingStatus>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SettingStatus {
    #[serde(flatten)]
    pub decision: Decision,
    /// The steps that change the value on that node.
    pub change: String,
}

/// Returns the settings of this node. In a locked mesh, these include those that only `weave set` changes.
pub fn describe(resolved: &Resolved, list: Option<&MemberList>, deployment: Deployment) -> NodeSettings {
    let mut settings = NodeSettings::new();
    for (name, decision) in resolved.decisions.clone() {
        let change = deployment.how_to_change(&name, &decision, resolved.settings.is_locked);
        settings.insert(name, SettingStatus { decision, change });
    }

    let Some(list) = list.filter(|list| list.locked.value) else { return settings };
    // Each setting without an option is a list of members.
    for setting in TABLE.iter().filter(|setting| !setting.has_option()) {
        let mut decision = Decision::new(setting.default, None);
        if let Some(value) = list.settings.value.get(setting.name) {
            decision.add(&with_host_names(value, list), Source::Mesh);
        }
        let change = setting.advice_for_locked_mesh("NODE,…");
        settings.insert(setting.name.to_owned(), SettingStatus { decision, change });
    }
    settings
}

/// Replaces the peer names in a list of members by their host names. Other items stay as they are: keywords,
/// invitations, and peers that are no longer members.
fn with_host_names(value: &str, list: &MemberList) -> String {
    let mut names = Vec::new();
    for item in value.split(',') {
        match item.parse().ok().and_then(|peer| list.member(peer)) {
            Some(member) => names.push(member.nickname.as_str()),
            None => names.push(item),
        }
    }
    names.join(",")
}
