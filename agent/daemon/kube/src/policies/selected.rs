//! Sends the objects that policies select: namespaces, Nodes and pods. They are needed only while there are
//! policies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube::ResourceExt;
use kube::runtime::watcher::Config;
use tokio::time::{sleep, timeout};
use weave_policy::v1::{Namespace, Pod};
use weave_policy::{Change, Labels, LostSandboxes, PodPool, Pods, Update};

use super::sinks::SelectedSink;
use super::{PolicyFeed, SELECTED_KINDS, Source};
use crate::list_delay::scale_delay;
use crate::nodes::Nodes;
use crate::watcher::run_delayed_watcher;

/// Selects the pods that can have an address. A pod without one is needed too, because its node applies
/// policies before it starts.
const RUNNING_PODS: &str = "spec.nodeName!=,status.phase!=Succeeded,status.phase!=Failed";

impl PolicyFeed<'_> {
    /// Watches the objects that policies select while there are policies.
    pub(super) async fn watch_selected_objects(&self) {
        let mut policies = self.kinds_in_use.subscribe();
        while policies.wait_for(|kinds| !kinds.is_empty()).await.is_ok() {
            let watchers =
                async { tokio::join!(self.watch_namespaces(), self.forward_nodes(), self.watch_pods()) };
            tokio::select! {
                _ = watchers => return,
                () = self.wait_until_unused() => {}
            }

            // No policy needs the objects any more, so the receiver can free them.
            self.listed.send_replace(BTreeSet::new());
            self.errors.forget(&SELECTED_KINDS);
            self.send(Change::Pods(Update::All(BTreeMap::new()))).await;
            self.send(Change::Nodes(Update::All(BTreeMap::new()))).await;
            self.send(Change::Namespaces(Update::All(BTreeMap::new()))).await;
        }
    }

    async fn watch_namespaces(&self) {
        let trim = |object: &Namespace, _: &BTreeMap<String, Labels>| {
            (object.name_any(), object.labels().iter().collect::<Labels>())
        };
        let sink = SelectedSink {
            feed: self,
            source: Source::Namespaces,
            trim,
            to_change: Change::Namespaces,
            known: BTreeMap::new(),
        };
        run_delayed_watcher(self.api::<Namespace>(), Config::default(), sink, |added| self.delay_list(added))
            .await;
    }

    async fn watch_pods(&self) {
        // After a restart, the policy engine has pods from the disk. Listed pods that equal them share their
        // memory. Starting without them only costs that saving.
        let known = self.engine.read(|compiler| compiler.cluster().pods.clone()).await.unwrap_or_default();
        let mut pool = PodPool::default();
        let mut lost_sandboxes = LostSandboxes::default();
        let trim = |object: &Pod, known: &Pods| {
            let pod = lost_sandboxes.convert(object);
            let previous = known.get(&pod.object_name());
            let pod = pool.share(pod, previous);
            (pod.object_name(), pod)
        };
        let sink = SelectedSink { feed: self, source: Source::Pods, trim, to_change: Change::Pods, known };
        let selection = Config::default().fields(RUNNING_PODS);
        run_delayed_watcher(self.api::<Pod>(), selection, sink, |added| self.delay_list(added)).await;
    }

    /// Sends the Nodes that the agent watches anyway, whenever their labels or addresses change.
    async fn forward_nodes(&self) {
        let mut cache = self.nodes.clone();
        let mut last_sent = None;
        loop {
            let nodes = {
                let cache = cache.borrow_and_update();
                self.errors.set(Source::Nodes, cache.last_error.as_ref());
                cache.objects.as_ref().map(selectable_parts)
            };
            if let Some(nodes) = nodes
                && last_sent.as_ref() != Some(&nodes)
            {
                last_sent = Some(nodes.clone());
                self.send(Change::Nodes(Update::All(nodes))).await;
                self.listed.send_if_modified(|kinds| kinds.insert(Source::Nodes));
            }
            if cache.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits before a list: for this agent's delay plus `slow_list_backoff`. A new pod ends the wait.
    async fn delay_list(&self, slow_list_backoff: Duration) {
        let delay = async {
            match self.wait_for_node_count().await {
                Some(nodes) => sleep(slow_list_backoff + scale_delay(self.list_delay, nodes)).await,
                None => sleep(slow_list_backoff).await,
            }
        };
        tokio::select! {
            () = delay => {}
            () = self.engine.gate().wait_for_new_pod() => {}
        }
    }

    /// Returns when there has been no policy for [`Self::unused_pods_ttl`].
    async fn wait_until_unused(&self) {
        let mut policies = self.kinds_in_use.subscribe();
        while policies.wait_for(BTreeSet::is_empty).await.is_ok() {
            let next_policy = policies.wait_for(|kinds| !kinds.is_empty());
            if timeout(self.unused_pods_ttl, next_policy).await.is_err() {
                return;
            }
        }
    }
}

fn selectable_parts(nodes: &Nodes) -> BTreeMap<String, weave_policy::Node> {
    nodes.iter().map(|(name, node)| (name.clone(), node.selectable.clone())).collect()
}
