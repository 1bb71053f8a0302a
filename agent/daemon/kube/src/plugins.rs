//! Warns of this Node's pods that need a standard CNI plugin which is not installed.
//!
//! The container runtime starts such a pod without an error.

use std::time::Duration;

use kube::ResourceExt;
use tokio::sync::watch;
use tokio::time::sleep;
use weave_cni_server::conflist::{self, MissingPlugin, StandardPlugin};
use weave_policy::v1::Pod;
use weave_reporting::notes::ProblemKind;

use super::context::AgentContext;

/// Interval between checks of the installed plugins. The network configuration follows them as often.
const PLUGINS_INTERVAL: Duration = Duration::from_secs(10);
/// The annotations that limit a pod's bandwidth.
const BANDWIDTH_ANNOTATIONS: [&str; 2] =
    ["kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth"];

/// Pairs of a pod, as `namespace/name`, and a plugin that it needs.
pub(super) type NeededPlugins = Vec<(String, StandardPlugin)>;

/// Keeps the warning about missing plugins correct.
pub(super) async fn report_missing(context: &AgentContext, mut needed: watch::Receiver<NeededPlugins>) {
    loop {
        let missing = conflist::missing_chained_plugins(&context.conflist.bin_dir);
        context.notes.set(ProblemKind::MissingPlugin, missing_warning(&missing, &needed.borrow_and_update()));
        tokio::select! {
            () = sleep(PLUGINS_INTERVAL) => {}
            changed = needed.changed() => if changed.is_err() { return },
        }
    }
}

fn missing_warning(missing: &[(StandardPlugin, MissingPlugin)], needed: &NeededPlugins) -> Option<String> {
    let mut warnings = Vec::new();
    for (plugin, problem) in missing {
        if let Some((pod, _)) = needed.iter().find(|(_, needed)| needed == plugin) {
            warnings.push(format!("{problem}. Then create the pods again that need it, such as {pod}"));
        }
    }
    (!warnings.is_empty()).then(|| warnings.join("; "))
}

/// Returns the plugins without which a setting of the pod has no effect.
pub(super) fn needed_plugins(pod: &Pod) -> Vec<StandardPlugin> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let is_finished = matches!(phase, Some("Succeeded" | "Failed"));
    // A pod in the host's network needs no plugin, although the API server gives each of its ports a hostPort.
    if is_finished || spec.host_network == Some(true) {
        return Vec::new();
    }
    let mut needed = Vec::new();
    let mut ports = spec.containers.iter().flat_map(|container| container.ports.iter().flatten());
    if ports.any(|port| port.host_port.unwrap_or(0) > 0) {
        needed.push(StandardPlugin::Portmap);
    }
    if BANDWIDTH_ANNOTATIONS.iter().any(|key| pod.annotations().contains_key(*key)) {
        needed.push(StandardPlugin::Bandwidth);
    }
    needed
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn warning_names_a_running_pod_that_needs_the_plugin() {
        let dir = tempfile::tempdir().unwrap();
        let missing = conflist::missing_chained_plugins(dir.path());
        let warning = |metadata: &Value, spec: &Value, phase: &str| {
            let pod = json!({ "metadata": metadata, "spec": spec, "status": { "phase": phase } });
            let plugins = needed_plugins(&serde_json::from_value(pod).unwrap());
            let needed = plugins.into_iter().map(|plugin| ("shop/web".to_owned(), plugin)).collect();
            missing_warning(&missing, &needed).unwrap_or_default()
        };
        let spec = |port: u16, host_network: bool| {
            let ports = json!([{ "containerPort": 80, "hostPort": port }]);
            json!({ "hostNetwork": host_network, "containers": [{ "name": "web", "ports": ports }] })
        };
        let mut metadata = json!({ "namespace": "shop", "name": "web" });
        let text = warning(&metadata, &spec(80, false), "Running");
        assert!(
            text.contains("portmap") && text.ends_with("shop/web") && !text.contains("bandwidth"),
            "{text}"
        );
        for (spec, phase) in
            [(spec(0, false), "Running"), (spec(80, true), "Running"), (spec(80, false), "Failed")]
        {
            assert_eq!(warning(&metadata, &spec, phase), "", "{spec} {phase}");
        }
        metadata["annotations"] = json!({ "kubernetes.io/egress-bandwidth": "1M" });
        let text = warning(&metadata, &spec(0, false), "Pending");
        assert!(text.contains("plugin bandwidth") && !text.contains("portmap"), "{text}");
    }
}
