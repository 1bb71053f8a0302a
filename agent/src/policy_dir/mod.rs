//! Enforces network policies without Kubernetes (`--policy-dir`).
//!
//! The policy engine decides by the objects of a cluster. This module makes these objects from three sources:
//!
//! ```text
//!   folder ────────── policies, namespaces ───┐
//!   CNI server ────── this node's containers ─┼─> cluster ─> policy engine ─> kernel
//!   event loop ────── other nodes' containers ┘
//! ```
//!
//! Each container becomes a pod. The containers of this node also go to the event loop, which shares them with all peers. The
//! engine isolates a container until it gets the pod for it.

mod cluster;
mod content;
mod folder;
mod other_networks;
mod podman;
mod resolvers;
mod saved;
mod stamp;
mod summary;
#[cfg(test)]
mod tests;
mod warnings;
mod writers;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::sync::{mpsc, oneshot, watch};
use weave_base::notes::Notes;
use weave_cni_server::descriptions::AttachedContainer;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_node::policy::PolicyHandle;
use weave_policy::ipv4;
use weave_proto::PeerName;
use weave_proto::peer::labels::{MAX_CONTAINERS, MAX_EXTRA_ADDRESSES, NodeLabels};
use weave_router::{NodeSnapshot, Router};

use self::cluster::{Objects, labelled};
use self::content::FolderPolicies;
pub(crate) use self::folder::Folder;
use crate::event_loop::EventLoopHandle;
use crate::flow_log::OwnPods;

/// How long the change of a container waits for its rules. A pod of Kubernetes waits as long.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The channel for the result of an update.
type Reply = oneshot::Sender<Result<(), String>>;

/// The queue of the callers that wait for an update.
pub(crate) type UpdateRequests = mpsc::UnboundedReceiver<Reply>;

/// Reports changes of this node's containers to the task. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ContainerUpdates(mpsc::UnboundedSender<Reply>);

impl ContainerUpdates {
    /// Returns the sender, and the receiver for [`PolicyDir`]. The queue is unbounded, because each sender waits for its reply.
    pub(crate) fn new() -> (Self, UpdateRequests) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Self(sender), receiver)
    }

    /// Returns when the kernel has the rules for the containers as they are now.
    pub(crate) async fn update(&self) -> Result<(), String> {
        let (reply, result) = oneshot::channel();
        // If the task has ended, the reply is dropped, which gives the error below.
        let _ = self.0.send(reply);
        match tokio::time::timeout(UPDATE_TIMEOUT, result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err("the agent is stopping".to_owned()),
            Err(_) => {
                Err("the network policies are not in force yet: `weave status` shows the reason".to_owned())
            }
        }
    }
}

/// The task that keeps the engine's objects up to date.
pub(crate) struct PolicyDir<A, P> {
    pub(crate) me: PeerName,
    /// The TCP port for links, which is published together with the labels.
    pub(crate) tcp_port: Option<u16>,
    pub(crate) cni: Arc<Cni<A, P>>,
    pub(crate) event_loop: EventLoopHandle,
    pub(crate) engine: PolicyHandle,
    pub(crate) requests: UpdateRequests,
    /// Gives the flow log the names and labels of this node's containers. `None` if the log is off.
    pub(crate) logged_pods: Option<watch::Sender<OwnPods>>,
    pub(crate) snapshots: watch::Receiver<Option<NodeSnapshot>>,
    pub(crate) label_changes: watch::Receiver<()>,
    pub(crate) data_dir: PathBuf,
    pub(crate) resolv_conf: PathBuf,
    /// `None` if the agent must not ask podman.
    pub(crate) podman_api: Option<PathBuf>,
    pub(crate) notes: Notes,
}

impl<A: AddressAllocator, P: PortManager> PolicyDir<A, P> {
    /// Runs until the agent stops.
    pub(crate) async fn run(self, folder: Folder) -> Result<()> {
        let (cni, event_loop, notes) = (Arc::clone(&self.cni), self.event_loop.clone(), self.notes.clone());
        let (data_dir, podman_api) = (self.data_dir.clone(), self.podman_api.clone());
        let (label_changes, policies) = (self.label_changes.clone(), folder.subscribe());
        let (resolv_conf, engine) = (self.resolv_conf.clone(), self.engine.clone());
        let host_resolvers = watch::Sender::new(resolvers::read(&resolv_conf));
        let local = watch::Sender::default();
        tokio::select! {
            result = self.update_engine(policies, host_resolvers.subscribe(), &local) => result,
            () = resolvers::watch(&resolv_conf, &host_resolvers) => Ok(()),
            result = folder.watch(&notes) => result,
            result = podman::describe_containers(&cni, podman_api.as_deref(), local.subscribe(), &notes) => result,
            result = saved::keep_listings(&data_dir, &event_loop, label_changes, &notes) => result,
            () = other_networks::watch(&cni, &engine, local.subscribe(), &notes) => Ok(()),
            () = warnings::watch(local.subscribe(), &notes) => Ok(()),
        }
    }

    /// Passes the objects to the engine whenever one of their sources changes. `local` gets the containers of this node.
    async fn update_engine(
        mut self,
        mut policies: watch::Receiver<FolderPolicies>,
        mut host_resolvers: watch::Receiver<BTreeSet<IpAddr>>,
        local: &watch::Sender<Vec<AttachedContainer>>,
    ) -> Result<()> {
        let mut replies: Vec<Reply> = Vec::new();
        let mut has_local_change = true;
        loop {
            if has_local_change {
                local.send_replace(self.cni.containers().await.map_err(|error| anyhow!("{error}"))?);
            }
            let (folder, attached) = (policies.borrow_and_update().clone(), local.borrow().clone());
            let snapshot = self.snapshots.borrow().clone();
            self.share(&folder, &attached, snapshot.as_ref()).await?;
            self.label_changes.mark_unchanged();
            let read = |router: &Router| (router.labelling_peers(), router.remote_containers());
            let (peers, remote) = self.event_loop.read(read).await?;
            let mut objects = Objects::new(folder, self.me, snapshot.as_ref());
            if let Some(snapshot) = &snapshot {
                objects.add_labelling_peers(&peers, snapshot);
            }
            objects.cluster.resolvers.extend(host_resolvers.borrow_and_update().iter());
            attached.iter().for_each(|container| objects.add_local(container));
            remote.iter().for_each(|(peer, container)| drop(objects.add_pod(*peer, container)));
            if let Some(logged_pods) = &self.logged_pods {
                logged_pods.send_replace(objects.own_pods);
            }
            // The engine itself reports an error in the status.
            let result = self.engine.set_containers(objects.cluster, objects.names).await;
            replies.drain(..).for_each(|reply| drop(reply.send(result.clone())));

            has_local_change = tokio::select! {
                Some(reply) = self.requests.recv() => {
                    replies.push(reply);
                    replies.extend(std::iter::from_fn(|| self.requests.try_recv().ok()));
                    true
                }
                // A container loses its address if another peer takes over the ranges of this one.
                changed = self.snapshots.changed() => changed.map(|()| true)?,
                changed = host_resolvers.changed() => changed.map(|()| false)?,
                changed = policies.changed() => changed.map(|()| false)?,
                changed = self.label_changes.changed() => changed.map(|()| false)?,
            };
        }
    }

    /// Publishes the labels of this node's containers, its extra addresses, and the hash of its policies.
    async fn share(
        &self,
        folder: &FolderPolicies,
        attached: &[AttachedContainer],
        snapshot: Option<&NodeSnapshot>,
    ) -> Result<()> {
        let containers = attached.iter().filter_map(|container| labelled(container).ok());
        let containers = containers.take(MAX_CONTAINERS).collect();
        let extra_addresses = snapshot.into_iter().flat_map(|it| it.extra_addresses.iter().copied());
        let extra_addresses = extra_addresses.filter_map(ipv4).take(MAX_EXTRA_ADDRESSES).collect();
        let labels = NodeLabels {
            policies: Some(folder.hash()),
            containers,
            extra_addresses,
            tcp_port: self.tcp_port,
        };
        Ok(self.event_loop.set_labels(labels).await?)
    }
}
