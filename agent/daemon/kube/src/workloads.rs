//! Lists once the objects that policies select, for `weave policy suggest` and `weave policy check --observed`.
//!
//! The agent watches these objects only while the cluster has policies, but the first policies are written before that.
//! It never keeps the probes of pods.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use serde::de::DeserializeOwned;
use weave_flow_log::Workload;
use weave_policy::ClusterState;
use weave_policy::v1::{Container, IntOrString, Namespace, Node, Pod};
use weave_policy_advice::ProbePorts;
use weave_proto::local::control::{Failure, FailureCode};
use weave_settings::KubernetesSettings;

use super::api::{self, ApiError};
use super::policies::resolvers::find_resolvers;

/// The number of objects per request. Only one page of them is in memory with all fields.
const PAGE_SIZE: u32 = 250;
/// The seconds between two probes if the pod names none.
const DEFAULT_PROBE_PERIOD: i32 = 10;

/// Returns all namespaces and nodes, and one pod of each workload and set of labels in `namespaces`, or in all namespaces if
/// that list is empty. Also returns the DNS servers, and the probes of those pods. Outside of Kubernetes there are no such objects.
///
/// # Errors
/// Returns an error if the service account cannot be used, or a request fails.
pub async fn list_workloads(
    settings: &KubernetesSettings,
    namespaces: &[String],
) -> Result<(ClusterState, ProbePorts), Failure> {
    let failed = |error: &dyn std::error::Error| Failure::new(FailureCode::Internal, error.to_string());
    if !settings.kubernetes {
        return Ok(Default::default());
    }
    let Some(server) = settings.api_server() else {
        return Ok(Default::default());
    };
    let client = api::connect(&server, settings).map_err(|error| failed(&error))?;
    list_objects(client, namespaces).await.map_err(|error| failed(&error))
}

async fn list_objects(client: Client, namespaces: &[String]) -> Result<(ClusterState, ProbePorts), ApiError> {
    let mut cluster = ClusterState { resolvers: find_resolvers(&client).await?, ..ClusterState::default() };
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
    let mut first_pods = BTreeMap::new();
    let mut probes = ProbePorts::new();
    for pods in pod_lists {
        list(pods, "list the pods", |object| {
            let pod = weave_policy::Pod::from(&object);
            if !pod.finished {
                let first = first_pods.entry(Workload::from(&pod)).or_insert_with(|| pod.object_name());
                add_probes(&object, probes.entry(first.clone()).or_default());
                cluster.pods.entry(first.clone()).or_insert_with(|| Arc::new(pod));
            }
        })
        .await?;
    }
    Ok((cluster, probes))
}

/// Adds the ports of a pod to which its kubelet connects, with the connections per hour.
fn add_probes(pod: &Pod, ports: &mut BTreeMap<u16, u64>) {
    let containers =
        pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let mut add = |number: Option<i32>, per_hour: u32| {
        if let Some(port) = number.and_then(|number| u16::try_from(number).ok()) {
            *ports.entry(port).or_default() += u64::from(per_hour);
        }
    };
    for container in containers {
        for probe in [&container.startup_probe, &container.readiness_probe, &container.liveness_probe]
            .into_iter()
            .flatten()
        {
            let per_hour =
                3600_u32.div_ceil(probe.period_seconds.unwrap_or(DEFAULT_PROBE_PERIOD).unsigned_abs().max(1));
            for action in [&probe.http_get, &probe.tcp_socket, &probe.grpc].into_iter().flatten() {
                add(port_number(&action.port, container), per_hour);
            }
        }
        for hook in container.lifecycle.iter().flat_map(|it| [&it.post_start, &it.pre_stop]).flatten() {
            add(hook.http_get.as_ref().and_then(|action| port_number(&action.port, container)), 0);
        }
    }
}

fn port_number(port: &IntOrString, container: &Container) -> Option<i32> {
    match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => container
            .ports
            .iter()
            .flatten()
            .find(|it| it.name.as_ref() == Some(name))
            .map(|it| it.container_port),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_and_hooks_name_their_ports_by_number_or_name() {
        let main = serde_json::json!({
            "name": "main",
            "ports": [{"name": "health", "containerPort": 1}, {"name": "webhook", "containerPort": 9443}],
            "readinessProbe": {"httpGet": {"port": "health"}},
            "livenessProbe": {"tcpSocket": {"port": 2}, "periodSeconds": 60},
            "lifecycle": {"preStop": {"httpGet": {"port": 3}}},
        });
        let sidecar = serde_json::json!({"name": "sidecar", "startupProbe": {"grpc": {"port": 4}}});
        let pod = serde_json::json!({"spec": {"containers": [main], "initContainers": [sidecar]}});
        let mut ports = BTreeMap::from([(1, 360)]);
        add_probes(&serde_json::from_value(pod).unwrap(), &mut ports);
        assert_eq!(ports, BTreeMap::from([(1, 720), (2, 60), (3, 0), (4, 360)]));
    }
}
