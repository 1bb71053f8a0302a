//! Lists once the objects that policies select, for `weave policy suggest` and
//! `weave policy check --observed`.
//!
//! The agent watches these objects only while the cluster has policies, but the first policies are written
//! before that. Its watch also drops the health probes of pods, which these commands need.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube::{Api, Client, ResourceExt};
use weave_event_loop::internal;
use weave_flow_log::Workload;
use weave_policy::ClusterState;
use weave_policy::v1::{Container, IntOrString, Namespace, Node, Pod, Probe, ProbeAction};
use weave_policy_advice::ProbePorts;
use weave_proto::local::control::Failure;
use weave_settings::KubernetesSettings;

use super::api::{self, ApiError};
use super::policies::resolvers::find_resolvers;

/// The number of objects per request. Only one page of them is in memory with all fields.
const PAGE_SIZE: u32 = 250;
/// The seconds between two probes if the pod names none.
const DEFAULT_PROBE_PERIOD: i32 = 10;
const SECONDS_PER_HOUR: u32 = 3600;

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
    let Some(spec) = &pod.spec else { return };
    let init_containers = spec.init_containers.as_deref().unwrap_or_default();
    for container in spec.containers.iter().chain(init_containers) {
        let mut counter = ProbeCounter { container, ports };
        counter.add_probe(container.startup_probe.as_ref());
        counter.add_probe(container.readiness_probe.as_ref());
        counter.add_probe(container.liveness_probe.as_ref());
        if let Some(lifecycle) = &container.lifecycle {
            counter.add_hook(lifecycle.post_start.as_ref());
            counter.add_hook(lifecycle.pre_stop.as_ref());
        }
    }
}

/// Counts the kubelet's connections to one container.
struct ProbeCounter<'a> {
    container: &'a Container,
    /// The connections per hour, by port.
    ports: &'a mut BTreeMap<u16, u64>,
}

impl ProbeCounter<'_> {
    fn add_probe(&mut self, probe: Option<&Probe>) {
        let Some(probe) = probe else { return };
        let period = probe.period_seconds.unwrap_or(DEFAULT_PROBE_PERIOD).unsigned_abs().max(1);
        let per_hour = SECONDS_PER_HOUR.div_ceil(period);
        self.add_action(probe.http_get.as_ref(), per_hour);
        self.add_action(probe.tcp_socket.as_ref(), per_hour);
        self.add_action(probe.grpc.as_ref(), per_hour);
    }

    /// Adds the port of a hook. A hook runs once, so it adds no connections per hour.
    fn add_hook(&mut self, hook: Option<&Probe>) {
        let Some(hook) = hook else { return };
        self.add_action(hook.http_get.as_ref(), 0);
    }

    fn add_action(&mut self, action: Option<&ProbeAction>, per_hour: u32) {
        if let Some(action) = action
            && let Some(port) = port_number(&action.port, self.container)
        {
            *self.ports.entry(port).or_default() += u64::from(per_hour);
        }
    }
}

/// Returns the number of a port, which may be given by its name in the container.
fn port_number(port: &IntOrString, container: &Container) -> Option<u16> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let declared = container.ports.as_ref()?;
            declared.iter().find(|port| port.name.as_ref() == Some(name))?.container_port
        }
    };
    u16::try_from(number).ok()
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
