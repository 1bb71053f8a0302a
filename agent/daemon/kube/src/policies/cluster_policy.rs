//! ClusterNetworkPolicies, which exist only in clusters with their CustomResourceDefinition.
//!
//! A later version of the definition may allow objects that this program cannot read. One such object must
//! not make the whole list unreadable. So the watcher receives each `spec` as plain JSON, and `into_policy`
//! parses it separately.

use std::borrow::Cow;
use std::collections::BTreeSet;

use k8s_openapi::ClusterResourceScope;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, ObjectMeta};
use kube::{Api, Client, Resource};
use serde::Deserialize;
use serde_json::{Value, json};
use weave_policy::{Action, ClusterNetworkPolicy, PodSelector, Policy, Problem, Rule, Tier};

use crate::api::{self, ApiError, ApiErrorKind};

const GROUP: &str = "policy.networking.k8s.io";
const PLURAL: &str = "clusternetworkpolicies";
/// The predecessors of ClusterNetworkPolicy, which the agent does not enforce.
const UNSUPPORTED_PLURALS: [&str; 2] = ["adminnetworkpolicies", "baselineadminnetworkpolicies"];

/// The versions that the agent reads, the preferred one last. They have the same fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    V1alpha2,
    #[default]
    V1beta1,
}

impl Version {
    const ALL: [Self; 2] = [Self::V1alpha2, Self::V1beta1];

    const fn name(self) -> &'static str {
        match self {
            Self::V1alpha2 => "v1alpha2",
            Self::V1beta1 => "v1beta1",
        }
    }
}

/// Whether the API server has ClusterNetworkPolicies. The variants are ordered from worst to best, and
/// [`discover`] takes the best of all versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Availability {
    Absent,
    /// Only in versions that the agent cannot read.
    Unreadable,
    Served(Version),
}

/// The kinds of cluster-wide policies that the API server has.
pub(super) struct Discovery {
    pub(super) availability: Availability,
    /// Set if there are policies that the agent does not enforce.
    pub(super) warning: Option<String>,
}

/// Asks the API server which kinds of cluster-wide policies it has.
pub(super) async fn discover(client: &Client) -> Result<Discovery, ApiError> {
    const ACTION: &str = "look for ClusterNetworkPolicies";
    let groups = api::request(ACTION, client.list_api_groups()).await?.groups;
    let mut availability = Availability::Absent;
    let mut warnings = BTreeSet::new();
    for version in groups.iter().filter(|group| group.name == GROUP).flat_map(|group| &group.versions) {
        let list = match api::request(ACTION, client.list_api_group_resources(&version.group_version)).await {
            // The version has no resources left, or the definition is not established yet.
            Err(error) if error.kind == ApiErrorKind::NotFound => continue,
            list => list?,
        };
        for resource in list.resources {
            if resource.name == PLURAL {
                let known = Version::ALL.into_iter().find(|known| known.name() == version.version);
                availability = availability.max(known.map_or(Availability::Unreadable, Availability::Served));
            } else if UNSUPPORTED_PLURALS.contains(&resource.name.as_str()) {
                let kind = GroupVersionKind::gvk(GROUP, &version.version, &resource.kind);
                let resource = ApiResource::from_gvk_with_plural(&kind, &resource.name);
                if let Some(warning) = check_unsupported(client, &resource).await {
                    warnings.insert(warning);
                }
            }
        }
    }

    if availability == Availability::Unreadable {
        warnings.insert(format!(
            "the API server does not serve ClusterNetworkPolicies as {}, so the last known ones stay in force: \
             update weave, or serve such a version in their CustomResourceDefinition",
            Version::ALL.map(Version::name).join(" or ")
        ));
    }
    let warning = if warnings.is_empty() { None } else { Some(Vec::from_iter(warnings).join("; ")) };
    Ok(Discovery { availability, warning })
}

/// Looks for an object of a kind that the agent does not enforce. Returns a warning if there is one, or if
/// the request fails. That failure must not delay the policies that the agent does enforce.
async fn check_unsupported(client: &Client, resource: &ApiResource) -> Option<String> {
    let objects = Api::<DynamicObject>::all_with(client.clone(), resource);
    let kind = &resource.kind;
    let action = format!("look for objects of the kind {kind}, which weave does not enforce");
    match api::request(&action, objects.list(&ListParams::default().limit(1))).await {
        Ok(list) => list.items.first().map(|object| {
            let name = object.metadata.name.as_deref().unwrap_or_default();
            format!(
                "{kind} {name} is not enforced: convert all objects of this kind to ClusterNetworkPolicies"
            )
        }),
        Err(error) => Some(error.to_string()),
    }
}

/// A ClusterNetworkPolicy whose specification is not read yet.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct ClusterPolicyObject {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: Value,
}

impl ClusterPolicyObject {
    /// Returns the policy and its problems. If the specification cannot be read, the policy denies all
    /// connections of its subject, the pods that it selects. If the subject cannot be read either, the policy
    /// applies to no pod.
    pub(super) fn into_policy(self) -> (Policy, Vec<Problem>) {
        let error = match self.read(&self.spec) {
            Ok(read) => return read,
            Err(error) => error,
        };
        let policy = self.fallback();
        let problem =
            Problem { object: policy.to_string(), field: "spec".to_owned(), reason: error.to_string() };
        (policy, vec![problem])
    }

    /// Reads this object as if it had the specification `spec`.
    fn read(&self, spec: &Value) -> serde_json::Result<(Policy, Vec<Problem>)> {
        let object = json!({ "metadata": self.metadata, "spec": spec });
        let object: ClusterNetworkPolicy = serde_json::from_value(object)?;
        Ok(Policy::from_cluster_network_policy(&object))
    }

    /// Returns the policy that replaces an unreadable one.
    fn fallback(&self) -> Policy {
        // Fail closed: this tier and priority come before all others.
        let only_subject = json!({ "tier": "Admin", "priority": 0, "subject": self.spec["subject"] });
        if let Ok((policy, problems)) = self.read(&only_subject)
            && problems.is_empty()
        {
            let deny = Rule { name: String::new(), action: Action::Deny, peers: None, ports: None };
            return Policy { ingress: Some(vec![deny.clone()]), egress: Some(vec![deny]), ..policy };
        }

        // Without `ingress` and `egress`, the policy has no effect on its subject.
        Policy {
            namespace: String::new(),
            name: self.metadata.name.clone().unwrap_or_default(),
            tier: Tier::Admin(0),
            subject: PodSelector::default(),
            ingress: None,
            egress: None,
        }
    }
}

impl Resource for ClusterPolicyObject {
    type DynamicType = Version;
    type Scope = ClusterResourceScope;

    fn kind(_: &Version) -> Cow<'_, str> {
        "ClusterNetworkPolicy".into()
    }

    fn group(_: &Version) -> Cow<'_, str> {
        GROUP.into()
    }

    fn version(version: &Version) -> Cow<'_, str> {
        version.name().into()
    }

    fn plural(_: &Version) -> Cow<'_, str> {
        PLURAL.into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(spec: &Value) -> (Policy, Vec<Problem>) {
        let object = json!({ "metadata": { "name": "p" }, "spec": spec });
        serde_json::from_value::<ClusterPolicyObject>(object).unwrap().into_policy()
    }

    #[test]
    fn policy_of_a_later_version_denies_all_connections_of_its_subject() {
        let subject = json!({ "namespaces": { "matchLabels": { "team": "a" } } });
        let (policy, problems) = read(&json!({ "tier": "Admin", "priority": "high", "subject": subject }));
        assert_eq!((policy.subject.namespaces.0.len(), problems.len()), (1, 1));
        assert!(matches!(policy.ingress.as_deref(), Some([Rule { action: Action::Deny, peers: None, .. }])));
        assert!(matches!(policy.egress.as_deref(), Some([Rule { action: Action::Deny, peers: None, .. }])));
        let (policy, problems) = read(&json!({ "tier": "Admin", "priority": "high", "subject": 7 }));
        assert_eq!((policy.ingress, policy.egress, problems.len()), (None, None, 1));
    }
}
