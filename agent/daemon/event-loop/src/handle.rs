//! Sends requests to the event loop.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};
use weave_control_plane::{ControlPlane, QueryId, QueryResult, Question, Roster, RosterStep};
use weave_ipam::reclaim::RingSnapshot;
use weave_ipam::{Allocation, Answer, Request};
use weave_os::random::random_bytes;
use weave_proto::peer::Query;
use weave_proto::peer::containers::ContainerListing;
use weave_proto::peer::exits::ExitListing;
use weave_proto::peer::labels::NodeLabels;
use weave_proto::{Cidr, PeerKey, PeerName};
use weave_topology::Target;

use crate::error::{EventLoopError, internal};
use crate::input::{EarlierTargets, Input, respond};

/// Sends requests to the event loop. Cheap to clone.
///
/// A request fails with [`EventLoopError::Stopping`] if the event loop has ended. A request that waits for
/// the disk fails with [`EventLoopError::NotStored`] if the disk cannot be written.
#[derive(Debug, Clone)]
pub struct EventLoopHandle {
    inputs: mpsc::Sender<Input>,
    stop: mpsc::Sender<()>,
}

impl EventLoopHandle {
    pub const fn new(inputs: mpsc::Sender<Input>, stop: mpsc::Sender<()>) -> Self {
        Self { inputs, stop }
    }

    /// Sends a request to the allocator. Dropping the future cancels it.
    pub async fn request(&self, request: Request) -> Result<Answer, EventLoopError> {
        self.call(|caller| Input::Request(request, caller)).await?
    }

    /// Returns all allocations of this node.
    pub async fn allocations(&self) -> Result<Vec<Allocation>, EventLoopError> {
        self.read(|control_plane| control_plane.ipam().allocations().cloned().collect()).await
    }

    /// Returns the owners of addresses and the peers in reach. In a large mesh, the status is too old and too
    /// brief for that.
    pub async fn ring_snapshot(&self) -> Result<RingSnapshot, EventLoopError> {
        self.read(|control_plane| control_plane.ipam().ring_snapshot()).await
    }

    /// Calls `read` with the control plane, and returns its result. The event loop is blocked meanwhile.
    pub async fn read<T: Send + 'static>(&self, read: fn(&ControlPlane) -> T) -> Result<T, EventLoopError> {
        self.call(|caller| Input::Read(Box::new(move |control_plane| respond(caller, read(control_plane)))))
            .await
    }

    /// Like [`Self::read`], for a function that changes the control plane. Returns when the change is on the disk.
    pub async fn change<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut ControlPlane, Instant) -> T + Send + 'static,
    ) -> Result<T, EventLoopError> {
        let (caller, result) = oneshot::channel();
        let change =
            Box::new(|control_plane: &mut ControlPlane, now| respond(caller, change(control_plane, now)));
        self.call(|done| Input::Change(change, done)).await??;
        result.await.map_err(|_| EventLoopError::Stopping)
    }

    /// Publishes the records of this node's containers.
    pub async fn set_containers(&self, listing: ContainerListing) -> Result<(), EventLoopError> {
        self.send(Input::Update(Box::new(|plane, now| plane.set_containers(listing, now)))).await
    }

    /// Publishes the hash of this node's policies, its extra addresses and its TCP port.
    pub async fn set_labels(&self, labels: NodeLabels) -> Result<(), EventLoopError> {
        self.send(Input::Update(Box::new(|plane, now| plane.set_labels(labels, now)))).await
    }

    /// Publishes how this node reaches the destinations of the routes that name it.
    pub async fn set_exit_listing(&self, listing: ExitListing) {
        self.notify(Input::Update(Box::new(|plane, now| plane.set_exit_listing(listing, now)))).await;
    }

    /// Adds peers to connect to. Returns when the change is on the disk.
    pub async fn connect(&self, targets: Vec<Target>, earlier: EarlierTargets) -> Result<(), EventLoopError> {
        self.change(move |control_plane, now| {
            // A short list from the operator is dialled completely, even in a large mesh.
            control_plane.exempt_from_sample(&targets);
            add_targets(control_plane, targets, earlier, now);
        })
        .await
    }

    /// Adds the Nodes of the cluster as peers to connect to. All agents get the same list, so in a large mesh
    /// each dials only some.
    pub async fn connect_nodes(
        &self,
        targets: Vec<Target>,
        earlier: EarlierTargets,
    ) -> Result<(), EventLoopError> {
        self.change(move |control_plane, now| add_targets(control_plane, targets, earlier, now)).await
    }

    /// Removes peers to connect to. Returns when the change is on the disk.
    pub async fn forget(&self, targets: Vec<Target>) -> Result<(), EventLoopError> {
        self.change(move |control_plane, now| control_plane.forget(&targets, now)).await
    }

    /// Replaces the subnets of this node's addresses.
    pub async fn set_own_subnets(&self, subnets: Vec<Cidr>) {
        self.notify(Input::OwnSubnets(subnets)).await;
    }

    /// Replaces the keys that the Nodes of the cluster list.
    pub async fn set_node_keys(&self, keys: BTreeSet<PeerKey>) {
        self.notify(Input::Update(Box::new(move |plane, now| plane.set_node_keys(&keys, now)))).await;
    }

    /// Replaces the owners that the status shows as deleted Nodes.
    pub async fn set_deleted_nodes(&self, peers: BTreeSet<PeerName>) {
        self.notify(Input::DeletedNodes(peers)).await;
    }

    /// Merges the roster, which is the cluster's list of external nodes, and returns what to do about it.
    /// `of_nodes` are the peers that Kubernetes Nodes name. See [`ControlPlane::sync_roster`].
    pub async fn sync_roster(
        &self,
        stored: Option<Roster>,
        of_nodes: BTreeSet<PeerName>,
    ) -> Result<RosterStep, EventLoopError> {
        self.call(|caller| Input::Roster { stored: stored.map(Box::new), of_nodes, caller }).await
    }

    /// Asks a peer, possibly this one. `timeout` limits the time until the whole answer is here. Dropping the
    /// future cancels the work.
    ///
    /// Returns the answer in JSON, or the failure that the peer has sent. Local errors take the same form,
    /// because the operator gets either.
    pub async fn ask(&self, peer: PeerName, query: &Query, timeout: Duration) -> QueryResult {
        let text = serde_json::to_string(query).map_err(internal)?;
        let id = QueryId(u64::from_ne_bytes(random_bytes()));
        let question = Question { id, peer, text, timeout, max_answer: query.max_answer() };
        self.call(|caller| Input::Ask(question, caller)).await?
    }

    /// Sends the result of a query to the peer that has asked.
    pub async fn answer(&self, from: PeerName, id: QueryId, result: QueryResult) {
        self.notify(Input::Answer { from, id, result }).await;
    }

    /// Asks the agent to stop, and returns at once.
    pub fn stop(&self) {
        // Whether the queue is full or closed, the agent is stopping already.
        let _ = self.stop.try_send(());
    }

    async fn send(&self, input: Input) -> Result<(), EventLoopError> {
        self.inputs.send(input).await.map_err(|_| EventLoopError::Stopping)
    }

    /// Sends an input that matters only to a running event loop, so its loss at the end is no error.
    async fn notify(&self, input: Input) {
        let _ = self.send(input).await;
    }

    /// Sends an input with a channel for its answer, and waits for the answer.
    async fn call<T>(&self, input: impl FnOnce(oneshot::Sender<T>) -> Input) -> Result<T, EventLoopError> {
        let (caller, answer) = oneshot::channel();
        self.send(input(caller)).await?;
        answer.await.map_err(|_| EventLoopError::Stopping)
    }
}

fn add_targets(
    control_plane: &mut ControlPlane,
    targets: Vec<Target>,
    earlier: EarlierTargets,
    now: Instant,
) {
    match earlier {
        EarlierTargets::Keep => control_plane.add_targets(targets, now),
        EarlierTargets::Remove => control_plane.replace_targets(targets, now),
    }
}
