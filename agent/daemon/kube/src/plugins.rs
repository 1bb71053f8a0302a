//! Warns of this Node's pods that need a standard CNI plugin, and have started without it.
//!
//! The container runtime starts such a pod without an error, and does not call the plugin once it is
//! installed. So the agent records for each pod whether the network configuration had the plugin in time. The
//! record is a file in the run directory, because it must outlast the agent.
//!
//! The agent stands in for `portmap`, so that only concerns `bandwidth`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;
use weave_cni_server::conflist::{self, MissingPlugin, StandardPlugin};
use weave_policy::v1::{Pod, PodStatus};
use weave_proto::text::abridged;
use weave_reporting::notes::ProblemKind;
use weave_state_files::run_dir::POD_PLUGINS;

use super::context::AgentContext;

/// Interval between checks of the installed plugins. The network configuration is updated at the same rate.
const PLUGINS_INTERVAL: Duration = Duration::from_secs(10);
/// The annotations that limit a pod's bandwidth.
const BANDWIDTH_ANNOTATIONS: [&str; 2] =
    ["kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth"];
/// Maximum number of pods that a warning names.
const MAX_NAMED_PODS: usize = 3;
/// The mode of the file that says how the pods have started. Only the agent reads it.
const FILE_MODE: u32 = 0o600;

/// A pod of this node, and one plugin that it needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PluginUse {
    /// The pod, as `namespace/name`.
    pub(super) pod: String,
    pub(super) uid: String,
    pub(super) has_address: bool,
    pub(super) plugin: StandardPlugin,
}

impl PluginUse {
    fn key(&self) -> String {
        format!("{}/{}", self.uid, self.plugin.name())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Start {
    WithPlugin,
    WithoutPlugin,
}

/// How the pods have started, by [`PluginUse::key`].
type Starts = BTreeMap<String, Start>;

/// Keeps the warning about missing plugins correct.
pub(super) async fn report_missing(context: &AgentContext, mut uses: watch::Receiver<Vec<PluginUse>>) {
    // Before the first list of pods, all recorded ones would count as deleted.
    if uses.changed().await.is_err() {
        return;
    }
    let paths = &context.conflist.paths;
    let file = paths.run_dir.join(POD_PLUGINS);
    let mut starts = read_starts(&file);
    loop {
        let current = uses.borrow_and_update().clone();
        let omitted = conflist::omitted_plugins(&conflist::path(paths.names, &context.cni_conf_dir));
        let updated = update_starts(&starts, &current, &omitted);
        if updated != starts {
            starts = updated;
            write_starts(&file, &starts);
        }

        let missing = conflist::missing_chained_plugins(&context.conflist.bin_dir);
        context.notes.set(ProblemKind::MissingPlugin, warning(&missing, &current, &starts));
        tokio::select! {
            () = sleep(PLUGINS_INTERVAL) => {}
            changed = uses.changed() => if changed.is_err() { return },
        }
    }
}

/// Reads what an earlier agent has recorded. After an error, only the warning about its pods is lost.
fn read_starts(file: &Path) -> Starts {
    match std::fs::read(file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(starts) => starts,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Starts::new(),
        Err(error) => {
            tracing::warn!(%error, "cannot read which pods have started without a CNI plugin");
            Starts::new()
        }
    }
}

fn write_starts(file: &Path, starts: &Starts) {
    let bytes = serde_json::to_vec(starts).map_err(io::Error::from);
    if let Err(error) = bytes.and_then(|bytes| weave_files::replace_without_sync(file, &bytes, FILE_MODE)) {
        tracing::warn!(%error, "cannot save which pods have started without a CNI plugin");
    }
}

/// Adds the pods that are starting, and forgets those that are gone. `omitted` has the plugins that the
/// network configuration lacks.
fn update_starts(known: &Starts, uses: &[PluginUse], omitted: &[StandardPlugin]) -> Starts {
    let mut starts = Starts::new();
    for plugin_use in uses {
        let key = plugin_use.key();
        if let Some(&start) = known.get(&key) {
            starts.insert(key, start);
        } else if omitted.contains(&plugin_use.plugin) {
            // The kubelet reports an address only after it has pulled the images, so the sandbox may exist
            // without one.
            starts.insert(key, Start::WithoutPlugin);
        } else if plugin_use.has_address {
            // Until the pod has an address, the plugin may still disappear before the runtime calls it.
            starts.insert(key, Start::WithPlugin);
        }
    }
    starts
}

/// Describes the needed plugins that are not installed (`missing`), and the pods that have started without
/// one.
fn warning(
    missing: &[(StandardPlugin, MissingPlugin)],
    uses: &[PluginUse],
    starts: &Starts,
) -> Option<String> {
    let mut warnings = Vec::new();
    for plugin in StandardPlugin::ALL {
        let users: Vec<_> = uses.iter().filter(|plugin_use| plugin_use.plugin == plugin).collect();
        if users.is_empty() {
            continue;
        }
        let mut remedy = "Create them again";
        if let Some((_, problem)) = missing.iter().find(|(absent, _)| *absent == plugin) {
            warnings.push(problem.to_string());
            remedy = "Once it is installed, create them again";
        }
        let affected: BTreeSet<_> = users
            .iter()
            .filter(|plugin_use| starts.get(&plugin_use.key()) == Some(&Start::WithoutPlugin))
            .map(|plugin_use| plugin_use.pod.clone())
            .collect();
        if !affected.is_empty() {
            warnings.push(format!(
                "these pods need the CNI plugin {}, but have started without it: {}. {remedy}",
                plugin.name(),
                abridged(&affected, MAX_NAMED_PODS)
            ));
        }
    }
    if warnings.is_empty() { None } else { Some(warnings.join("; ")) }
}

/// Returns the plugins without which a setting of the pod has no effect.
pub(super) fn needed_plugins(pod: &Pod) -> Vec<StandardPlugin> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let is_finished = pod.status.as_ref().is_some_and(PodStatus::is_finished);
    let is_limited = BANDWIDTH_ANNOTATIONS.iter().any(|key| pod.annotations().contains_key(*key));
    if is_limited && !is_finished && spec.host_network != Some(true) {
        vec![StandardPlugin::Bandwidth]
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::StandardPlugin::Bandwidth;
    use super::*;

    fn needed(annotations: &Value, host_network: bool, phase: &str) -> Vec<StandardPlugin> {
        let ports = json!([{ "containerPort": 80, "hostPort": 80 }]);
        let pod = json!({
            "metadata": { "annotations": annotations },
            "spec": { "hostNetwork": host_network, "containers": [{ "name": "web", "ports": ports }] },
            "status": { "phase": phase },
        });
        needed_plugins(&serde_json::from_value(pod).unwrap())
    }

    fn limit_of(pod: &str, has_address: bool) -> PluginUse {
        PluginUse { pod: format!("shop/{pod}"), uid: format!("uid-{pod}"), has_address, plugin: Bandwidth }
    }

    #[test]
    fn only_unfinished_pods_with_an_own_network_need_plugins() {
        let limit = json!({ "kubernetes.io/egress-bandwidth": "1M" });
        assert_eq!(needed(&limit, false, "Pending"), [Bandwidth]);
        assert_eq!(needed(&json!({}), false, "Running"), []);
        assert_eq!(needed(&limit, true, "Running"), []);
        assert_eq!(needed(&limit, false, "Failed"), []);
    }

    #[test]
    fn pod_that_started_without_the_plugin_is_named_until_it_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let missing = conflist::missing_chained_plugins(dir.path());
        assert_eq!(warning(&missing, &[], &Starts::new()), None);

        let mut uses = vec![limit_of("early", true)];
        let starts = update_starts(&Starts::new(), &uses, &[]);
        uses.push(limit_of("broken", false));
        let starts = update_starts(&starts, &uses, &[Bandwidth]);
        let text = warning(&missing, &uses, &starts).unwrap();
        assert!(text.contains("bandwidth is not in") && text.contains(": shop/broken."), "{text}");
        assert!(!text.contains("portmap") && !text.contains("early"), "{text}");

        // The plugin is back, and the agent has restarted.
        let file = dir.path().join(POD_PLUGINS);
        write_starts(&file, &starts);
        uses.push(limit_of("late", true));
        let starts = update_starts(&read_starts(&file), &uses, &[]);
        let text = warning(&[], &uses, &starts).unwrap();
        assert!(text.contains(": shop/broken.") && !text.contains("is not in"), "{text}");

        // A new pod with the same name has another UID.
        uses[1].uid = "new".to_owned();
        assert_eq!(warning(&[], &uses, &update_starts(&starts, &uses, &[])), None);
    }
}
