//! The handle by which other tasks send requests to the engine, and read its status.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};
use weave_os::sync::lock;
use weave_policy::{
    ClusterState, Compiler, DomainName, ObjectName, Pod, ReportedResolution, Resolution, Resolutions,
    Separation, Withheld,
};
use weave_proto::Ipv6Range;
use weave_proto::local::cni::PodPort;
use weave_proto::local::status::PolicyStatus;

use super::startup::LastRun;
use crate::containers::{ContainerNames, RemovedContainers};
use crate::domains::clock;
use crate::gate::AttachGate;
use crate::table::Ipv6Transition;

/// How long a new pod waits for its rules in total.
pub(super) const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the kernel does not have the rules that a request has asked for.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EnforceError {
    /// No policies are known.
    #[error("the API server has not listed the network policies yet: `weave status` shows the reason")]
    PoliciesNotListed,
    /// The [`AttachGate`] is closed.
    #[error(
        "the agent is still listing the pods that network policies select, which takes a while in a large \
         cluster: the kubelet tries again, and `weave status` shows errors of the list"
    )]
    PodsNotListed,
    /// The kernel has refused the rules, for this reason.
    #[error("cannot enforce network policies: {0}")]
    Refused(Arc<io::Error>),
    /// The task has the policies, but has not answered in time.
    #[error("the agent has not applied the network policies in time")]
    TimedOut,
    /// The task has ended, which it does only with the agent.
    #[error("the agent is stopping")]
    Stopping,
}

/// Access to the task that enforces network policies. The default handle has no task, and is for agents that enforce none.
#[derive(Debug, Clone, Default)]
pub struct PolicyHandle {
    /// `None` if there is no task. Pods are then attached at once, and nothing is known about policies.
    engine: Option<EngineChannels>,
    gate: AttachGate,
    last_run: LastRun,
}

#[derive(Debug, Clone)]
struct EngineChannels {
    requests: mpsc::Sender<Request>,
    status: watch::Receiver<Option<PolicyStatus>>,
    resolutions: Arc<Mutex<Resolutions>>,
    /// Whether the task still waits for the API server's lists of policies.
    awaits_policies: Arc<AtomicBool>,
}

impl EngineChannels {
    fn timeout_error(&self) -> EnforceError {
        if self.awaits_policies.load(Ordering::Relaxed) {
            EnforceError::PoliciesNotListed
        } else {
            EnforceError::TimedOut
        }
    }
}

pub(super) enum Request {
    /// A new pod.
    Attach { pod: PodPort, uid: Option<String>, reply: oneshot::Sender<Result<(), EnforceError>> },
    /// The pod with this host interface is gone.
    Detach(String),
    /// All objects of an agent without Kubernetes.
    Containers {
        cluster: Box<ClusterState>,
        names: ContainerNames,
        reply: oneshot::Sender<Result<(), EnforceError>>,
    },
    /// Some containers of an agent without Kubernetes.
    ChangedContainers {
        pods: BTreeMap<ObjectName, Arc<Pod>>,
        separation: Option<Box<Separation>>,
        withheld: Withheld,
        names: ContainerNames,
        removed: RemovedContainers,
        reply: oneshot::Sender<Result<(), EnforceError>>,
    },
    /// All pods of this node, as of some moments ago.
    Pods(Vec<PodPort>),
    /// The IPv6 addresses of pods.
    Ipv6 { range: Option<Ipv6Range>, reply: oneshot::Sender<io::Result<Ipv6Transition>> },
    /// Calls the function with the known objects.
    Read(Box<dyn FnOnce(&Compiler) + Send>),
}

impl PolicyHandle {
    pub(super) fn new(
        requests: mpsc::Sender<Request>,
        status: watch::Receiver<Option<PolicyStatus>>,
        resolutions: Arc<Mutex<Resolutions>>,
        awaits_policies: Arc<AtomicBool>,
        last_run: LastRun,
    ) -> Self {
        let engine = EngineChannels { requests, status, resolutions, awaits_policies };
        Self { engine: Some(engine), gate: AttachGate::default(), last_run }
    }

    /// Returns what the engine has found at its start.
    pub const fn last_run(&self) -> LastRun {
        self.last_run
    }

    /// Returns when the kernel has the rules for a new pod.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses the rules, if they are not ready in time, or if the agent stops.
    /// The pod must not start then.
    pub async fn attach(&self, pod: PodPort, uid: Option<String>) -> Result<(), EnforceError> {
        if pod.pod.is_none() {
            // The policies of a cluster apply only to its pods.
            return Ok(());
        }
        self.attach_container(pod, uid).await
    }

    /// Like [`Self::attach`], but also for a container that is no pod of Kubernetes.
    pub async fn attach_container(&self, pod: PodPort, uid: Option<String>) -> Result<(), EnforceError> {
        let Some(engine) = &self.engine else { return Ok(()) };
        let deadline = Instant::now() + ATTACH_TIMEOUT;
        timeout_at(deadline, self.gate.pass()).await.map_err(|Elapsed { .. }| EnforceError::PodsNotListed)?;
        match timeout_at(deadline, self.request(|reply| Request::Attach { pod, uid, reply })).await {
            Ok(reply) => reply.unwrap_or(Err(EnforceError::Stopping)),
            Err(Elapsed { .. }) => Err(engine.timeout_error()),
        }
    }

    /// Replaces all objects of an agent without Kubernetes in one step. Returns when the kernel has their
    /// rules. From then on, the rules isolate each container that `names` lacks.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses the rules. The task tries again by itself. Without a task, the
    /// error is [`EnforceError::Stopping`].
    pub async fn set_containers(
        &self,
        cluster: ClusterState,
        names: ContainerNames,
    ) -> Result<(), EnforceError> {
        let cluster = Box::new(cluster);
        let reply = self.request(|reply| Request::Containers { cluster, names, reply }).await;
        reply.unwrap_or(Err(EnforceError::Stopping))
    }

    /// Like [`Self::set_containers`], but changes only these pods and ports, the separation of networks and the withheld addresses.
    ///
    /// # Errors
    /// Returns the same errors.
    pub async fn change_containers(
        &self,
        cluster: ClusterState,
        names: ContainerNames,
        removed: RemovedContainers,
    ) -> Result<(), EnforceError> {
        let (pods, separation, withheld) = (cluster.pods, cluster.separation.map(Box::new), cluster.withheld);
        let reply = self
            .request(|reply| Request::ChangedContainers { pods, separation, withheld, names, removed, reply })
            .await;
        reply.unwrap_or(Err(EnforceError::Stopping))
    }

    /// Returns the gate at which [`Self::attach`] waits.
    pub const fn gate(&self) -> &AttachGate {
        &self.gate
    }

    /// Removes the rules of a pod that is gone.
    pub async fn detach(&self, host_interface: String) {
        self.send(Request::Detach(host_interface)).await;
    }

    /// Sets the pods of this node. This may be some moments old: it does not undo a later [`Self::attach`].
    pub async fn set_pods(&self, pods: Vec<PodPort>) {
        self.send(Request::Pods(pods)).await;
    }

    /// Sets the IPv6 addresses of pods. When this returns, no packet with these addresses bypasses the
    /// policies.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses or the agent stops. The node must not forward IPv6 then.
    pub async fn set_ipv6(&self, range: Option<Ipv6Range>) -> io::Result<Ipv6Transition> {
        if self.engine.is_none() {
            return Ok(Ipv6Transition::Seamless);
        }
        let reply = self.request(|reply| Request::Ipv6 { range, reply }).await;
        reply.ok_or_else(|| io::Error::other(EnforceError::Stopping))?
    }

    /// Returns what the function returns for the known objects. `None` if no task runs.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Compiler) -> T + Send + 'static,
    ) -> Option<T> {
        self.request(|reply| {
            Request::Read(Box::new(|compiler: &Compiler| {
                // Fails only if the caller has stopped waiting.
                let _ = reply.send(read(compiler));
            }))
        })
        .await
    }

    /// Returns the domain names for which a pod of this node has got an address. Those that its policies
    /// allow come first.
    pub fn domain_names(&self, pod: IpAddr, address: IpAddr) -> Vec<DomainName> {
        let Some(engine) = &self.engine else { return Vec::new() };
        lock(&engine.resolutions).names(pod, address)
    }

    /// Returns the valid resolutions of each pod of this node whose policies have domain names. Empty if no
    /// task runs.
    pub async fn resolutions(&self) -> BTreeMap<ObjectName, Vec<ReportedResolution>> {
        let Some(engine) = &self.engine else { return BTreeMap::new() };
        let by_address = lock(&engine.resolutions).valid_by_pod();
        self.read(|compiler| report_by_pod_name(by_address, compiler)).await.unwrap_or_default()
    }

    /// Returns the status. `None` if policies are not enforced, and no networks are separated.
    pub fn status(&self) -> Option<PolicyStatus> {
        self.engine.as_ref()?.status.borrow().clone()
    }

    /// Sends a request, and waits for its reply. `None` if there is no task, or if it has ended.
    async fn request<T: Send>(&self, build: impl FnOnce(oneshot::Sender<T>) -> Request + Send) -> Option<T> {
        let (sender, reply) = oneshot::channel();
        self.send(build(sender)).await;
        reply.await.ok()
    }

    /// Sends a request. Without a task it is dropped, which closes the channel for its reply.
    async fn send(&self, request: Request) {
        if let Some(EngineChannels { requests, .. }) = &self.engine {
            // The task ends only with the agent.
            let _ = requests.send(request).await;
        }
    }
}

/// Converts the resolutions, and lists them by the names of their pods. Leaves out unknown pods.
fn report_by_pod_name(
    by_address: BTreeMap<Ipv4Addr, Vec<Resolution>>,
    compiler: &Compiler,
) -> BTreeMap<ObjectName, Vec<ReportedResolution>> {
    let boot_time = clock::boot_time();
    let mut by_name = BTreeMap::new();
    for (pod, resolutions) in by_address {
        if let Some(name) = compiler.pod_name(pod) {
            let reported = resolutions.into_iter().map(|resolution| resolution.into_reported(boot_time));
            by_name.insert(name.clone(), reported.collect());
        }
    }
    by_name
}
