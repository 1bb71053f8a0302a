//! Reports a container runtime that uses other CNI directories than those of the DaemonSet.
//!
//! The agent's pod sees neither the runtime's configuration nor its socket. But the kubelet publishes the
//! runtime's errors: a missing network in the Node's condition `Ready`, and a missing plugin in the Events of
//! a pod.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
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

    /// Reports a runtime that does not find the plugins.
    ///
    /// A list of Events is expensive for the API server. So this asks only while pods wait and none has
    /// started, and only once per pod.
    pub(super) async fn check_bin_dir(
        &self,
        context: &AgentContext,
        mut waiting: watch::Receiver<WaitingPods>,
    ) {
        // Earlier Events may be about the directory of an earlier DaemonSet.
        let started = Timestamp::now();
        // The pods whose Events were read.
        let mut checked = WaitingPods::new();
        while waiting.wait_for(|pods| !pods.is_subset(&checked)).await.is_ok() {
            let before = waiting.borrow().clone();
            sleep(SANDBOX_TIMEOUT).await;
            // Forget the pods that no longer wait, so that the set stays small.
            checked.retain(|pod| before.contains(pod));

            if !self.are_pods_stuck(&before, &waiting) {
                continue;
            }
            let Some(pod) = before.iter().find(|pod| !checked.contains(*pod)) else { continue };

            match self.fetch_sandbox_error(pod, started).await {
                Ok(Some(error)) => warn_of_missing_plugin(context, &error, pod, &mut waiting).await,
                Ok(None) => {}
                // The pod stays unchecked, so the next round asks again.
                Err(error) => {
                    tracing::debug!(%error, "cannot read why a pod does not start");
                    continue;
                }
            }
            checked.insert(pod.clone());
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
async fn warn_of_missing_plugin(
    context: &AgentContext,
    error: &str,
    pod: &WaitingPod,
    waiting: &mut watch::Receiver<WaitingPods>,
) {
    let Some(dir) = searched_dir(error, context.conflist.paths.names.plugin) else { return };
    context.notes.set(ProblemKind::CniBinDir, Some(no_plugin_warning(dir)));
    // This fails only if the agent stops.
    let _ = waiting.wait_for(|pods| !pods.contains(pod)).await;
    context.notes.set(ProblemKind::CniBinDir, None);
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

/// Returns the first directory in libcni's error about a missing plugin, if weave installs that plugin.
/// An Event has this error only as text.
fn searched_dir<'a>(error: &'a str, weave_plugin: &str) -> Option<&'a str> {
    let (_, rest) = error.split_once("failed to find plugin \"")?;
    let (plugin, dirs) = rest.split_once("\" in path [")?;
    let dir = dirs.split([' ', ']']).next()?;
    // Any user may have written the Event, and the operator will paste the directory into a Helm command.
    let is_plain_path =
        dir.starts_with('/') && dir.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    let is_own_plugin = plugin == weave_plugin || plugin == "loopback";
    if is_plain_path && is_own_plugin { Some(dir) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_directory_for_an_own_plugin_is_advised() {
        for (plugin, dirs, expected) in [
            ("weave-net", "/usr/lib/cni", Some("/usr/lib/cni")),
            ("loopback", "/a /b", Some("/a")),
            ("macvlan", "/opt/cni/bin", None),
            ("weave-net", "/a,image.tag=x", None),
        ] {
            let error = format!("failed (add): failed to find plugin {plugin:?} in path [{dirs}]");
            assert_eq!(searched_dir(&error, "weave-net"), expected);
        }
    }
}
