//! Reports a container runtime that uses other CNI directories than those of the DaemonSet, or that cannot
//! run weave's plugin.
//!
//! The agent's pod sees neither the runtime's configuration nor its socket. But the kubelet publishes the
//! runtime's errors: a missing network in the Node's condition `Ready`, and a missing or failing plugin in the
//! Events of a pod.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use weave_cni_server::conflist;
use weave_reporting::notes::ProblemKind;

use super::context::AgentContext;
use super::{Cluster, api};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time for the kubelet to report a new network configuration. It asks the runtime every 5 s, and reports
/// every 10 s.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(25);
/// Time for a pod to get its address. The kubelet retries within 15 s.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(20);
/// Limits the pause between two requests for Events. After a pod's first 25 Events, a kubelet sends only one
/// every five minutes, so the agent must keep asking.
const MAX_EVENTS_INTERVAL: Duration = Duration::from_secs(120);

const NO_NETWORK_WARNING: &str = "the container runtime does not find weave's network: set the chart's values cni.confDir \
    and cni.binDir (in the manifest, the volumes cni-conf and cni-bin) to the runtime's CNI directories, which `crictl info` \
    shows";

/// A pod of this node that waits for an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaitingPod {
    pub(super) uid: String,
    pub(super) namespace: String,
}

pub(super) type WaitingPods = BTreeSet<WaitingPod>;

impl Cluster {
    /// Reports a runtime that has no network, although the agent has written one.
    pub(super) async fn check_conf_dir(&self, context: &AgentContext) {
        let mut last_good = Instant::now();
        loop {
            let lacks_network =
                self.own_node(&self.nodes.borrow()).is_some_and(|node| node.lacks_cni_network);
            let ignores_file =
                lacks_network && conflist::path(context.conflist.paths.names, &context.cni_conf_dir).exists();
            if !ignores_file {
                last_good = Instant::now();
            }
            let is_lasting = last_good.elapsed() >= NETWORK_TIMEOUT;
            let warning = if is_lasting { Some(NO_NETWORK_WARNING.to_owned()) } else { None };
            context.notes.set(ProblemKind::CniConfDir, warning);
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Reports a runtime that cannot find or run the plugins.
    ///
    /// A list of Events is expensive for the API server. So this asks only while pods wait and none has
    /// started, and less often as long as the same pods wait.
    pub(super) async fn check_bin_dir(
        &self,
        context: &AgentContext,
        mut waiting: watch::Receiver<WaitingPods>,
    ) {
        // Earlier Events may be about the directory of an earlier DaemonSet.
        let started = Timestamp::now();
        let mut last_asked: Option<WaitingPod> = None;
        let mut interval = SANDBOX_TIMEOUT;
        while waiting.wait_for(|pods| !pods.is_empty()).await.is_ok() {
            let before = waiting.borrow().clone();
            sleep(SANDBOX_TIMEOUT).await;
            if !self.are_pods_stuck(&before, &waiting) {
                continue;
            }
            // The pods take turns, because one may wait for something else, such as a volume.
            let next = before.iter().find(|pod| Some(*pod) > last_asked.as_ref());
            let Some(pod) = next.or_else(|| before.first()) else { continue };
            last_asked = Some(pod.clone());

            match self.fetch_sandbox_error(pod, started).await {
                Ok(Some(error)) => warn_of_plugin_error(context, &error, pod, &mut waiting).await,
                Ok(None) => {}
                // A later round asks again. Another warning reports an API server that does not answer.
                Err(error) => tracing::debug!(%error, "cannot read why a pod does not start"),
            }

            if Some(pod) == before.last() {
                let have_pods_changed =
                    timeout(interval, waiting.wait_for(|pods| *pods != before)).await.is_ok();
                interval =
                    if have_pods_changed { SANDBOX_TIMEOUT } else { MAX_EVENTS_INTERVAL.min(interval * 2) };
            }
        }
    }

    /// Returns whether all pods that waited `before` still wait, although the runtime has a network.
    fn are_pods_stuck(&self, before: &WaitingPods, waiting: &watch::Receiver<WaitingPods>) -> bool {
        // The kubelet starts no sandbox while the runtime has no network.
        let has_network = self.own_node(&self.nodes.borrow()).is_some_and(|node| !node.lacks_cni_network);
        // A pod that has started shows that the runtime finds the plugins.
        let has_pod_started = !before.is_subset(&waiting.borrow());
        has_network && !has_pod_started
    }

    /// Returns the runtime's last error for a pod's sandbox, if it has had one `since` that time.
    async fn fetch_sandbox_error(
        &self,
        pod: &WaitingPod,
        since: Timestamp,
    ) -> Result<Option<String>, api::ApiError> {
        let WaitingPod { uid, namespace } = pod;
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "Event"));
        let events: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), namespace, &resource);
        let selection =
            ListParams::default().fields(&format!("involvedObject.uid={uid},reason=FailedCreatePodSandBox"));
        let events = api::request("list the Events of a pod", events.list(&selection)).await?;

        let mut recent = Vec::new();
        for event in &events {
            match SandboxEvent::deserialize(&event.data) {
                Ok(event) if event.last_timestamp.0 >= since => recent.push(event),
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, uid, "skipping an unreadable Event of a pod"),
            }
        }
        Ok(recent.into_iter().max_by_key(|event| event.last_timestamp.0).and_then(|event| event.message))
    }
}

/// If the runtime's `error` is about a plugin of weave, shows a warning until the pod no longer waits.
async fn warn_of_plugin_error(
    context: &AgentContext,
    error: &str,
    pod: &WaitingPod,
    waiting: &mut watch::Receiver<WaitingPods>,
) {
    let Some(warning) = plugin_warning(error, context.conflist.paths.names.plugin, pod) else { return };
    context.notes.set(ProblemKind::CniBinDir, Some(warning));
    // This fails only if the agent stops.
    let _ = waiting.wait_for(|pods| !pods.contains(pod)).await;
    context.notes.set(ProblemKind::CniBinDir, None);
}

/// Returns the warning for an error of libcni, if it could not find or run a plugin that weave installs. An
/// Event has this error only as text. Any user may have written the Event, so the warning does not quote it.
fn plugin_warning(error: &str, weave_plugin: &str, pod: &WaitingPod) -> Option<String> {
    let events =
        format!("`kubectl -n {} get events --field-selector involvedObject.uid={}`", pod.namespace, pod.uid);
    for plugin in [weave_plugin, "loopback"] {
        if let Some((_, dirs)) = error.split_once(&format!("failed to find plugin \"{plugin}\" in path [")) {
            return Some(match first_plain_dir(dirs) {
                Some(dir) => no_plugin_warning(dir),
                None => format!(
                    "the container runtime does not find weave's CNI plugin: set the chart's value cni.binDir (in the \
                     manifest, the path of the volume cni-bin) to the directory that {events} shows"
                ),
            });
        }
        if has_failed_to_run(error, plugin) {
            return Some(format!(
                "the container runtime cannot run the CNI plugin {plugin}: {events} shows the reason; check that the \
                 plugins' directory is not mounted with noexec, and that SELinux or AppArmor allow the plugin"
            ));
        }
    }
    None
}

/// Returns whether libcni has got no CNI error from the plugin, because it did not start or has crashed.
fn has_failed_to_run(error: &str, plugin: &str) -> bool {
    // Multus puts its own name before that of the plugin that has failed.
    let Some((_, failure)) = error.rsplit_once("plugin type=") else { return false };
    failure.starts_with(&format!("\"{plugin}\"")) && failure.contains("netplugin failed")
}

fn no_plugin_warning(dir: &str) -> String {
    format!(
        "the container runtime does not find weave's CNI plugin in {dir}: set the chart's value cni.binDir={dir} (in the \
         manifest, the path of the volume cni-bin); if it has that value, delete this node's pod of weave"
    )
}

/// The fields of an Event that the check reads.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SandboxEvent {
    last_timestamp: Time,
    message: Option<String>,
}

/// Returns the first directory of libcni's list, unless it has unusual characters: the operator will paste it
/// into a Helm command.
fn first_plain_dir(dirs: &str) -> Option<&str> {
    let dir = dirs.split([' ', ']']).next()?;
    let is_plain_path =
        dir.starts_with('/') && dir.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    if is_plain_path { Some(dir) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(error: &str) -> Option<String> {
        plugin_warning(error, "weave-net", &WaitingPod { uid: "1".to_owned(), namespace: "shop".to_owned() })
    }

    #[test]
    fn only_a_plain_directory_for_an_own_plugin_is_advised() {
        let missing = |plugin: &str, dirs: &str| {
            warning(&format!("failed (add): failed to find plugin {plugin:?} in path [{dirs}]"))
        };
        assert_eq!(missing("weave-net", "/usr/lib/cni"), Some(no_plugin_warning("/usr/lib/cni")));
        assert_eq!(missing("loopback", "/a /b"), Some(no_plugin_warning("/a")));
        assert_eq!(missing("macvlan", "/opt/cni/bin"), None);
        let unusual = missing("weave-net", "/a,image.tag=x").unwrap();
        assert!(unusual.contains("cni.binDir") && !unusual.contains("image.tag"), "{unusual}");
    }

    #[test]
    fn only_an_own_plugin_that_does_not_run_is_reported() {
        let denied = "netplugin failed with no error message: fork/exec /opt/cni/bin/x: permission denied";
        let multus =
            r#"plugin type="multus" name="multus-cni-network" failed (add): error adding container: "#;
        for (before, plugin, reason, is_reported) in [
            ("", "weave-net", denied, true),
            ("", "loopback", r#"netplugin failed: "version `GLIBC_2.34' not found""#, true),
            (multus, "weave-net", denied, true),
            (multus, "macvlan", denied, false),
            ("", "weave-net", "no address is free", false),
        ] {
            let error =
                format!("failed to setup network: {before}plugin type={plugin:?} failed (add): {reason}");
            assert_eq!(
                warning(&error).is_some_and(|text| text.contains("cannot run")),
                is_reported,
                "{error}"
            );
        }
    }
}
