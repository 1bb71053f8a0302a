//! Watches the pods of this node, so that the flow log can name their workloads. The pods of other nodes are not needed.

use std::sync::Arc;

use kube::Api;
use kube::runtime::watcher::Config;
use tokio::sync::watch;
use weave_base::notes::{Notes, ProblemKind};
use weave_features::identity::OwnPods;
use weave_flow_log::End;
use weave_policy::Update;
use weave_policy::v1::Pod;

use super::Cluster;
use super::api::{ApiError, ApiErrorKind};
use super::context::AgentContext;
use super::watcher::{ObjectSink, run_watcher};

impl Cluster {
    /// Reports the workloads of this node's pods, unless the flow log is off.
    pub(super) async fn watch_own_pods(&self, context: &AgentContext) {
        let Some(pods) = &context.own_pods else { return };
        // As for the kubelet, the API server answers from its cache, which has an index by node. A list of the newest state
        // would make an API server before 1.31 read all pods of the cluster.
        let selection = Config::default().fields(&format!("spec.nodeName={}", self.node)).any_semantic();
        run_watcher(
            Api::<Pod>::all(self.client.clone()),
            selection,
            OwnPodSink { pods, notes: &context.notes },
        )
        .await;
    }
}

struct OwnPodSink<'a> {
    pods: &'a watch::Sender<OwnPods>,
    notes: &'a Notes,
}

impl ObjectSink<Pod> for OwnPodSink<'_> {
    type Name = String;
    type Object = Arc<End>;

    fn trim(&mut self, object: Pod) -> (String, Arc<End>) {
        let pod = weave_policy::Pod::from(&object);
        (pod.object_name().to_string(), Arc::new(End::Workload((&pod).into())))
    }

    async fn apply(&mut self, update: Update<String, Arc<End>>) {
        self.pods.send_if_modified(|pods| update.apply_to(pods));
    }

    fn set_error(&mut self, error: Option<&ApiError>) {
        // Another warning reports an API server that does not answer.
        let forbidden = error.filter(|error| error.kind == ApiErrorKind::Forbidden);
        let warning = forbidden.map(|error| format!("the flow log names pods instead of workloads: {error}"));
        self.notes.set(ProblemKind::OwnPods, warning);
    }
}
