//! Finds the ports of a pod to which its kubelet connects, for health probes and lifecycle hooks.

use std::collections::BTreeMap;

use weave_policy::v1::{Container, IntOrString, Pod, Probe};

/// The seconds between two probes if the pod names none.
const DEFAULT_PROBE_PERIOD: i32 = 10;
const SECONDS_PER_HOUR: u32 = 3600;

/// Returns the kubelet's connections to a pod per hour, by port.
pub(super) fn kubelet_connections(pod: &Pod) -> BTreeMap<u16, u64> {
    let mut ports = BTreeMap::new();
    let Some(spec) = &pod.spec else { return ports };
    for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
        for PortUse { port, per_hour } in port_uses(container) {
            if let Some(port) = port_number(port, container) {
                *ports.entry(port).or_default() += u64::from(per_hour);
            }
        }
    }
    ports
}

/// The connections of one probe or hook.
struct PortUse<'a> {
    port: &'a IntOrString,
    per_hour: u32,
}

fn port_uses(container: &Container) -> Vec<PortUse<'_>> {
    let mut uses = Vec::new();
    let probes = [&container.startup_probe, &container.readiness_probe, &container.liveness_probe];
    for probe in probes.into_iter().flatten() {
        for action in [&probe.http_get, &probe.tcp_socket, &probe.grpc].into_iter().flatten() {
            uses.push(PortUse { port: &action.port, per_hour: runs_per_hour(probe) });
        }
    }

    let Some(lifecycle) = &container.lifecycle else { return uses };
    for hook in [&lifecycle.post_start, &lifecycle.pre_stop].into_iter().flatten() {
        if let Some(action) = &hook.http_get {
            // A hook runs once, so it needs the port but adds no connections per hour.
            uses.push(PortUse { port: &action.port, per_hour: 0 });
        }
    }
    uses
}

fn runs_per_hour(probe: &Probe) -> u32 {
    let period = probe.period_seconds.unwrap_or(DEFAULT_PROBE_PERIOD).unsigned_abs().max(1);
    SECONDS_PER_HOUR.div_ceil(period)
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
        let ports = kubelet_connections(&serde_json::from_value(pod).unwrap());
        assert_eq!(ports, BTreeMap::from([(1, 360), (2, 60), (3, 0), (4, 360)]));
    }
}
