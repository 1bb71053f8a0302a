//! Warns of this Node's pods that need a standard CNI plugin which is not installed.
//!
//! The container runtime starts such a pod without an error. The pods are watched only while a plugin is missing.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::runtime::watcher::Config;
use kube::{Api, ResourceExt};
use tokio::time::sleep;
use weave_base::notes::{Notes, ProblemKind};
use weave_cni_server::conflist::{self, MissingPlugin, StandardPlugin};
use weave_policy::Update;
use weave_policy::v1::Pod;

use super::Cluster;
use super::api::ApiError;
use super::context::AgentContext;
use super::watcher::{ObjectSink, run_watcher};

/// Interval between checks of the installed plugins. The network configuration follows them as often.
const PLUGINS_INTERVAL: Duration = Duration::from_secs(10);
/// The annotations that limit a pod's bandwidth.
const BANDWIDTH_ANNOTATIONS: [&str; 2] =
    ["kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth"];

impl Cluster {
    /// Keeps the warning about missing plugins correct. Never returns.
    pub(super) async fn report_missing_plugins(&self, context: &AgentContext) {
        let find = || conflist::missing_chained_plugins(&context.conflist.bin_dir);
        loop {
            let missing = find();
            let changed = async {
                while find() == missing {
                    sleep(PLUGINS_INTERVAL).await;
                }
            };
            // Slightly old data is enough. So the API server can answer from its cache, which has an index by Node.
            let own_pods = Config::default().fields(&format!("spec.nodeName={}", self.node)).any_semantic();
            let sink = PluginSink { missing: &missing, notes: &context.notes, pods: BTreeMap::new() };
            let watcher = run_watcher(Api::<Pod>::all(self.client.clone()), own_pods, sink);
            tokio::select! {
                () = watcher, if !missing.is_empty() => return,
                () = changed => context.notes.set(ProblemKind::MissingPlugin, None),
            }
        }
    }
}

/// Sets the warning whenever a pod changes.
struct PluginSink<'a> {
    missing: &'a [(StandardPlugin, MissingPlugin)],
    notes: &'a Notes,
    /// The plugins that each pod needs, by `namespace/name`.
    pods: BTreeMap<String, Vec<StandardPlugin>>,
}

impl ObjectSink<Pod> for PluginSink<'_> {
    type Name = String;
    type Object = Vec<StandardPlugin>;

    fn trim(&mut self, pod: Pod) -> (String, Self::Object) {
        (format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any()), needed_plugins(&pod))
    }

    async fn apply(&mut self, update: Update<String, Self::Object>) {
        update.apply_to(&mut self.pods);
        let warnings = self.missing.iter().filter_map(|(plugin, missing)| {
            let (pod, _) = self.pods.iter().find(|(_, needed)| needed.contains(plugin))?;
            Some(format!("{missing}. Then create the pods again that need it, such as {pod}"))
        });
        let warning = warnings.collect::<Vec<_>>().join("; ");
        self.notes.set(ProblemKind::MissingPlugin, (!warning.is_empty()).then_some(warning));
    }

    /// The watcher of Nodes reports an outage of the API server.
    fn set_error(&mut self, _: Option<&ApiError>) {}
}

/// Returns the plugins without which a setting of the pod has no effect.
fn needed_plugins(pod: &Pod) -> Vec<StandardPlugin> {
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

    #[tokio::test]
    async fn warning_names_a_running_pod_that_needs_the_plugin() {
        let dir = tempfile::tempdir().unwrap();
        let (missing, notes) = (conflist::missing_chained_plugins(dir.path()), Notes::default());
        let mut sink = PluginSink { missing: &missing, notes: &notes, pods: BTreeMap::new() };
        let mut warning = async |metadata: &Value, spec: &Value, phase: &str| {
            let pod = json!({ "metadata": metadata, "spec": spec, "status": { "phase": phase } });
            let (name, plugins) = sink.trim(serde_json::from_value(pod).unwrap());
            sink.apply(Update::One(name, Some(plugins))).await;
            notes.subscribe().borrow().get(&ProblemKind::MissingPlugin).cloned().unwrap_or_default()
        };
        let spec = |port: u16, host_network: bool| {
            let ports = json!([{ "containerPort": 80, "hostPort": port }]);
            json!({ "hostNetwork": host_network, "containers": [{ "name": "web", "ports": ports }] })
        };
        let mut metadata = json!({ "namespace": "shop", "name": "web" });
        let text = warning(&metadata, &spec(80, false), "Running").await;
        assert!(
            text.contains("portmap") && text.ends_with("shop/web") && !text.contains("bandwidth"),
            "{text}"
        );
        for (spec, phase) in
            [(spec(0, false), "Running"), (spec(80, true), "Running"), (spec(80, false), "Failed")]
        {
            assert_eq!(warning(&metadata, &spec, phase).await, "", "{spec} {phase}");
        }
        metadata["annotations"] = json!({ "kubernetes.io/egress-bandwidth": "1M" });
        let text = warning(&metadata, &spec(0, false), "Pending").await;
        assert!(text.contains("plugin bandwidth") && !text.contains("portmap"), "{text}");
    }
}
