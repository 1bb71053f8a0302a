//! Finds out which kinds of cluster-wide policies the API server has. They exist only while their
//! CustomResourceDefinitions are installed, which can change at any time.

use std::collections::BTreeSet;

use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client};
use tokio::time::sleep;
use weave_policy::Compiler;
use weave_reporting::notes::ProblemKind;

use super::cluster_policy::{GROUP, PLURAL, Version};
use super::{PolicyFeed, Source};
use crate::api::{self, ApiBackoff, ApiError, ApiErrorKind, random_delay};

/// The predecessors of ClusterNetworkPolicy, which the agent does not enforce.
const UNSUPPORTED_PLURALS: [&str; 2] = ["adminnetworkpolicies", "baselineadminnetworkpolicies"];

const WITHDRAWN: &str = "the API server no longer serves ClusterNetworkPolicies, so the last known ones stay in force: \
                         apply their CustomResourceDefinition again, also if you want to remove them";

impl PolicyFeed<'_> {
    /// Returns whether the cluster has ClusterNetworkPolicies, as soon as this differs from `last`.
    pub(super) async fn wait_for_discovery(&self, last: Option<Availability>) -> Availability {
        loop {
            let Discovery { mut availability, mut warnings } = self.discover_with_retries().await;
            if availability == Availability::Absent && self.knows_cluster_policies(last).await {
                availability = Availability::Withdrawn;
                warnings.insert(WITHDRAWN.to_owned());
            }
            let warning = if warnings.is_empty() { None } else { Some(Vec::from_iter(warnings).join("; ")) };
            self.notes.set(ProblemKind::UnsupportedPolicies, warning);

            if Some(availability) != last {
                return availability;
            }
            sleep(self.discovery_interval + random_delay(self.discovery_interval)).await;
        }
    }

    /// Asks which kinds of policies the cluster has, until the API server answers.
    async fn discover_with_retries(&self) -> Discovery {
        let mut backoff = ApiBackoff::default();
        loop {
            let discovered = discover(&self.client).await;
            self.errors.set(Source::Discovery, discovered.as_ref().err());
            match discovered {
                Ok(discovery) => return discovery,
                Err(error) => sleep(error.retry_delay(&mut backoff)).await,
            }
        }
    }

    /// Returns whether ClusterNetworkPolicies are in force, also those that the last run has saved.
    async fn knows_cluster_policies(&self, last: Option<Availability>) -> bool {
        match last {
            Some(Availability::Served(_)) => {
                self.kinds_in_use.borrow().contains(&Source::ClusterNetworkPolicies)
            }
            Some(Availability::Withdrawn) => true,
            Some(Availability::Absent) => false,
            Some(Availability::Unreadable) | None => self.engine.read(has_cluster_policy).await == Some(true),
        }
    }
}

fn has_cluster_policy(compiler: &Compiler) -> bool {
    // Only cluster-wide objects have no namespace.
    compiler.cluster().policies.keys().any(|name| name.namespace.is_empty())
}

/// Whether the API server has ClusterNetworkPolicies. The variants are ordered from worst to best, and
/// [`discover`] takes the best of all versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Availability {
    Absent,
    /// Absent, although the agent has not seen the deletion of its policies. The definition may serve no version
    /// for a while, and an API server that starts may omit it.
    Withdrawn,
    /// Only in versions that the agent cannot read.
    Unreadable,
    Served(Version),
}

/// The kinds of cluster-wide policies that the API server has.
struct Discovery {
    availability: Availability,
    /// The policies that the agent does not enforce, or cannot update.
    warnings: BTreeSet<String>,
}

/// Asks the API server which kinds of cluster-wide policies it has.
async fn discover(client: &Client) -> Result<Discovery, ApiError> {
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
    Ok(Discovery { availability, warnings })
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
