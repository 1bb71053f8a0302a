//! Lists once the objects that policies select, for `weave policy suggest` and `weave policy check --observed`.
//!
//! The agent watches these objects only while the cluster has policies, but the first policies are written before that.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use serde::de::DeserializeOwned;
use weave_flow_log::Workload;
use weave_policy::ClusterState;
use weave_proto::local::control::{Failure, FailureCode};

use super::api::{self, ApiError};
use crate::config::KubernetesSettings;

/// The number of objects per request. Only one page of them is in memory with all fields.
const PAGE_SIZE: u32 = 250;

/// Returns all namespaces and nodes, and one pod of each workload and set of labels in `namespaces`, or in all namespaces if
/// that list is empty. Outside of Kubernetes there are no such objects.
///
/// # Errors
/// Returns an error if the service account cannot be used, or a request fails.
pub(crate) async fn list_workloads(
    settings: &KubernetesSettings,
    namespaces: &[String],
) -> Result<ClusterState, Failure> {
    let failed = |error: &dyn std::error::Error| Failure::new(FailureCode::Internal, error.to_string());
    let Some(server) = settings.api_server().filter(|_| settings.kubernetes) else {
        return Ok(ClusterState::default());
    };
    let client = api::connect(&server, settings).map_err(|error| failed(&error))?;
    list_objects(client, namespaces).await.map_err(|error| failed(&error))
}

async fn list_objects(client: Client, namespaces: &[String]) -> Result<ClusterState, ApiError> {
    let mut cluster = ClusterState::default();
    list(Api::all(client.clone()), "list the namespaces", |namespace: Namespace| {
        cluster.namespaces.insert(namespace.name_any(), namespace.labels().iter().collect());
    })
    .await?;
    list(Api::all(client.clone()), "list the Nodes", |node: Node| {
        cluster.nodes.insert(node.name_any(), (&node).into());
    })
    .await?;
    let mut pod_lists: Vec<Api<Pod>> = Vec::new();
    if namespaces.is_empty() {
        pod_lists.push(Api::all(client.clone()));
    }
    // The log may name a namespace that was deleted since.
    let existing = namespaces.iter().filter(|name| cluster.namespaces.contains_key(*name));
    pod_lists.extend(existing.map(|name| Api::namespaced(client.clone(), name)));
    let mut seen = BTreeSet::new();
    for pods in pod_lists {
        list(pods, "list the pods", |object| {
            let pod = weave_policy::Pod::from(&object);
            if !pod.finished && seen.insert(Workload::from(&pod)) {
                cluster.pods.insert(pod.object_name(), Arc::new(pod));
            }
        })
        .await?;
    }
    Ok(cluster)
}

/// Calls `visit` for each object. `action` completes the sentence "cannot …" in an error.
async fn list<K: Clone + Debug + DeserializeOwned>(
    objects: Api<K>,
    action: &str,
    mut visit: impl FnMut(K),
) -> Result<(), ApiError> {
    let mut parameters = ListParams::default().limit(PAGE_SIZE);
    loop {
        let page = api::request(action, objects.list(&parameters)).await?;
        page.items.into_iter().for_each(&mut visit);
        match page.metadata.continue_ {
            Some(token) if !token.is_empty() => parameters = parameters.continue_token(&token),
            Some(_) | None => return Ok(()),
        }
    }
}
