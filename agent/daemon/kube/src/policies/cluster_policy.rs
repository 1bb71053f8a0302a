//! Reads ClusterNetworkPolicies, which exist only in clusters with their CustomResourceDefinition.
//!
//! A later version of the definition may allow objects that this program cannot read. One such object must
//! not make the whole list unreadable. So the watcher receives each `spec` as plain JSON, and `into_policy`
//! parses it separately.

use std::borrow::Cow;

use k8s_openapi::ClusterResourceScope;
use kube::Resource;
use kube::api::ObjectMeta;
use serde::Deserialize;
use serde_json::{Value, json};
use weave_policy::{Action, ClusterNetworkPolicy, PodSelector, Policy, Problem, Rule, Tier};

pub(super) const GROUP: &str = "policy.networking.k8s.io";
pub(super) const PLURAL: &str = "clusternetworkpolicies";

/// The versions that the agent reads, the preferred one last. They have the same fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    V1alpha2,
    #[default]
    V1beta1,
}

impl Version {
    pub(super) const ALL: [Self; 2] = [Self::V1alpha2, Self::V1beta1];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::V1alpha2 => "v1alpha2",
            Self::V1beta1 => "v1beta1",
        }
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
