//! Warns while a second pod of the DaemonSet on this Node does not replace the first. Packets and probes do not show that.

use std::time::Duration;

use kube::ResourceExt;
use kube::runtime::watcher::Config;
use tokio::sync::watch;
use tokio::time::timeout;
use weave_base::notes::ProblemKind;
use weave_policy::v1::Pod;

use super::Cluster;
use super::context::AgentContext;
use super::watcher::{ObjectCache, run_watcher};

/// Time for a new pod to pull its image and to take over.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(PartialEq)]
struct AgentPod {
    /// The label `name`, unless the pod is being deleted.
    daemon_set: Option<String>,
}

impl From<Pod> for AgentPod {
    fn from(pod: Pod) -> Self {
        let stays = pod.metadata.deletion_timestamp.is_none();
        Self { daemon_set: pod.labels().get("name").filter(|_| stays).cloned() }
    }
}

impl Cluster {
    pub(super) async fn watch_stalled_update(&self, context: &AgentContext) {
        // The DaemonSet has the name of the CNI plugin.
        let name = context.conflist.paths.names.plugin;
        let on_node = format!("spec.nodeName={}", self.node);
        let text = format!(
            "an update does not finish on this node, and the old agent keeps working: `kubectl -n {} describe pods -l name={name}` \
             shows why the new pod does not start",
            self.namespace
        );
        let is_updating = |cache: &ObjectCache<AgentPod>| {
            let pods = cache.objects.iter().flat_map(|pods| pods.values());
            pods.filter(|pod| pod.daemon_set.as_deref() == Some(name)).count() > 1
        };
        let (sink, mut cache) = watch::channel(ObjectCache::<AgentPod>::default());
        let warn = async {
            while cache.wait_for(is_updating).await.is_ok() {
                let is_stalled =
                    timeout(UPDATE_TIMEOUT, cache.wait_for(|it| !is_updating(it))).await.is_err();
                context.notes.set(ProblemKind::StalledUpdate, is_stalled.then(|| text.clone()));
                let _ = cache.wait_for(|it| !is_updating(it)).await;
                context.notes.set(ProblemKind::StalledUpdate, None);
            }
        };
        let selection = Config::default().fields(&on_node).any_semantic();
        tokio::join!(run_watcher(self.objects::<Pod>(), selection, sink), warn);
    }
}
