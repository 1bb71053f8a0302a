//! Watches the pods of this node, once for all tasks that need them.
//!
//! The flow log names their workloads, [`super::plugins`] warns of missing CNI plugins, [`super::cni_dirs`]
//! of pods that cannot start, and [`super::stalled_update`] of a second agent.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube::runtime::watcher::Config;
use kube::{Api, ResourceExt};
use tokio::sync::watch;
use weave_flow_log::End;
use weave_policy::Update;
use weave_policy::v1::Pod;
use weave_reporting::notes::ProblemKind;

use super::Cluster;
use super::api::{ApiError, ApiErrorKind};
use super::cni_dirs::{WaitingPod, WaitingPods};
use super::context::AgentContext;
use super::plugins::{self, PluginUse};
use super::watcher::{ObjectSink, run_watcher};

impl Cluster {
    /// Runs the watch, and the tasks that read it. Never returns.
    pub(super) async fn watch_own_pods(&self, context: &AgentContext) {
        // `any_semantic` lets the API server answer from its cache, which has an index by node. A list of
        // the newest state would make an API server before 1.31 read all pods of the cluster.
        let selection = Config::default().fields(&format!("spec.nodeName={}", self.node)).any_semantic();
        let sink = OwnPodSink {
            context,
            agents_namespace: &self.namespace,
            pods: BTreeMap::new(),
            plugin_uses: watch::Sender::default(),
            agent_count: watch::Sender::default(),
            waiting: watch::Sender::default(),
        };
        let missing_plugins = plugins::report_missing(context, sink.plugin_uses.subscribe());
        let stalled_update = self.watch_stalled_update(context, sink.agent_count.subscribe());
        let bin_dir = self.check_bin_dir(context, sink.waiting.subscribe());
        let watcher = run_watcher(Api::<Pod>::all(self.client.clone()), selection, sink);
        tokio::join!(watcher, missing_plugins, stalled_update, bin_dir);
    }
}

#[derive(PartialEq)]
struct OwnPod {
    workload: Arc<End>,
    plugin_uses: Vec<PluginUse>,
    /// Whether it belongs to the agents' DaemonSet, and is not being deleted.
    is_agent: bool,
    /// Set while it waits for an address.
    waiting: Option<WaitingPod>,
}

struct OwnPodSink<'a> {
    context: &'a AgentContext,
    agents_namespace: &'a str,
    /// By `namespace/name`.
    pods: BTreeMap<String, OwnPod>,
    plugin_uses: watch::Sender<Vec<PluginUse>>,
    agent_count: watch::Sender<usize>,
    waiting: watch::Sender<WaitingPods>,
}

impl ObjectSink<Pod> for OwnPodSink<'_> {
    type Name = String;
    type Object = OwnPod;

    fn trim(&mut self, object: Pod) -> (String, OwnPod) {
        // The DaemonSet has the name of the CNI plugin.
        let daemon_set = self.context.conflist.paths.names.plugin;
        let is_agent = object.metadata.namespace.as_deref() == Some(self.agents_namespace)
            && object.labels().get("name").is_some_and(|name| name == daemon_set)
            && object.metadata.deletion_timestamp.is_none();

        let pod = weave_policy::Pod::from(&object);
        let workload = Arc::new(End::Workload((&pod).into()));
        let name = pod.object_name().to_string();

        let mut plugin_uses = Vec::new();
        for plugin in plugins::needed_plugins(&object) {
            let has_address = !pod.addresses.is_empty();
            plugin_uses.push(PluginUse { pod: name.clone(), uid: pod.uid.to_string(), has_address, plugin });
        }

        let is_waiting = pod.addresses.is_empty() && !pod.host_network && !pod.finished && !pod.terminating;
        let waiting = if is_waiting {
            Some(WaitingPod { uid: pod.uid.to_string(), namespace: pod.namespace.to_string() })
        } else {
            None
        };
        (name, OwnPod { workload, plugin_uses, is_agent, waiting })
    }

    async fn apply(&mut self, update: Update<String, OwnPod>) {
        let has_changed = update.apply_to(&mut self.pods);
        if !has_changed {
            return;
        }

        let mut workloads = BTreeMap::new();
        let mut plugin_uses = Vec::new();
        let mut waiting = WaitingPods::new();
        for (name, pod) in &self.pods {
            workloads.insert(name.clone(), Arc::clone(&pod.workload));
            plugin_uses.extend_from_slice(&pod.plugin_uses);
            waiting.extend(pod.waiting.clone());
        }

        if let Some(flow_log) = &self.context.own_pods {
            flow_log.send_replace(workloads);
        }
        self.plugin_uses.send_replace(plugin_uses);
        self.waiting.send_replace(waiting);
        self.agent_count.send_replace(self.pods.values().filter(|pod| pod.is_agent).count());
    }

    fn set_error(&mut self, error: Option<&ApiError>) {
        // The warning below is only about the flow log.
        let has_flow_log = self.context.own_pods.is_some();
        if !has_flow_log {
            return;
        }
        // Another warning reports an API server that does not answer.
        let forbidden = error.filter(|error| error.kind == ApiErrorKind::Forbidden);
        let warning = forbidden.map(|error| format!("the flow log names pods instead of workloads: {error}"));
        self.context.notes.set(ProblemKind::OwnPods, warning);
    }
}
