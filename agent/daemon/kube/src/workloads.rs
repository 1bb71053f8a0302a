//! Lists once the objects that policies select, for `weave policy suggest` and
//! `weave policy check --observed`.
//!
//! The agent watches these objects only while the cluster has policies, but the first policies are written
//! before that. Its watch also drops the health probes of pods, which these commands need.

mod probes;

use std::collections::BTreeMap;
use std::sync::Arc;

use kube::{Api, Client, ResourceExt};
use weave_event_loop::internal;
use weave_flow_log::Workload;
use weave_policy::ClusterState;
use weave_policy::v1::{Namespace, Node, Pod};
use weave_policy_advice::ProbePorts;
use weave_proto::local::control::Failure;
use weave_settings::KubernetesSettings;

use self::probes::kubelet_connections;
use super::api::{self, ApiError};
use super::policies::resolvers::find_resolvers;

/// The number of objects per request. Only one page of them is in memory with all fields.
const PAGE_SIZE: u32 = 250;

/// Returns all namespaces and nodes, and one pod of each workload and set of labels in `namespaces`, or in
/// all namespaces if that list is empty. Also returns the DNS servers, and the probes of those pods. Outside
/// of Kubernetes there are no such objects.
///
/// # Errors
/// Returns an error if the service account cannot be used, or a request fails.
pub async fn list_workloads(
    settings: &KubernetesSettings,
    namespaces: &[String],
) -> Result<(ClusterState, ProbePorts), Failure> {
    if !settings.kubernetes {
        return Ok(Default::default());
    }
    let Some(server) = settings.api_server() else {
        return Ok(Default::default());
    };
    let client = api::connect(&server, settings).map_err(internal)?;
    list_objects(client, namespaces).await.map_err(internal)
}

async fn list_objects(client: Client, namespaces: &[String]) -> Result<(ClusterState, ProbePorts), ApiError> {
    let mut cluster = ClusterState { resolvers: find_resolvers(&client).await?, ..ClusterState::default() };
    api::for_each(Api::all(client.clone()), "list the namespaces", PAGE_SIZE, |namespace: Namespace| {
        cluster.namespaces.insert(namespace.name_any(), namespace.labels().iter().collect());
    })
    .await?;
    api::for_each(Api::all(client.clone()), "list the Nodes", PAGE_SIZE, |node: Node| {
        cluster.nodes.insert(node.name_any(), (&node).into());
    })
    .await?;

    let mut pod_lists: Vec<Api<Pod>> = Vec::new();
    if namespaces.is_empty() {
        pod_lists.push(Api::all(client.clone()));
    }
    // The names come from the flow log, and a namespace may have been deleted since.
    let existing = namespaces.iter().filter(|name| cluster.namespaces.contains_key(*name));
    pod_lists.extend(existing.map(|name| Api::namespaced(client.clone(), name)));

    // The first pod of a workload represents it, and gets the sum of the probes of all its pods.
    let mut first_pods = BTreeMap::new();
    let mut probes = ProbePorts::new();
    for pods in pod_lists {
        api::for_each(pods, "list the pods", PAGE_SIZE, |object| {
            let pod = weave_policy::Pod::from(&object);
            if pod.finished {
                return;
            }
            let first = first_pods.entry(Workload::from(&pod)).or_insert_with(|| pod.object_name());
            let ports = probes.entry(first.clone()).or_default();
            for (port, per_hour) in kubelet_connections(&object) {
                *ports.entry(port).or_default() += per_hour;
            }
            cluster.pods.entry(first.clone()).or_insert_with(|| Arc::new(pod));
        })
        .await?;
    }
    Ok((cluster, probes))
}
