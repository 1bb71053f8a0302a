//! Keeps this node's flow log, and answers queries for it. [`weave_flow_log`] explains the log and its terms.
//!
//! ```text
//!   counters, open ── sightings ──▶ naming ── flows ──▶ task, with the log ──▶ file
//!                                   │    │                ▲
//!                               local    peers            └── queries of any node: `weave flows`, and mesh
//! ```
//!
//! A counter has addresses, and only the time of its last connection. So it must be read between two holders
//! of an address. A node reads its counters before a pod leaves. Before it reuses the address within seconds,
//! it has all other nodes read theirs. That request is a *handover*.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

mod access;
mod clock;
mod counters;
mod file;
mod local;
mod mesh;
mod naming;
mod open;
mod peers;
mod task;

use std::net::IpAddr;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::block_in_place;
use weave_control_plane::NodeSnapshot;
use weave_event_loop::EventLoopHandle;
use weave_flow_log::{Departure, HoldersAnswer, Loss, NodeFlows};
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::FlowLogStatus;
use weave_proto::peer::Query;
use weave_proto::peer::flows::{FlowFilter, MAX_ADDRESSES};

use self::counters::SharedCounters;

pub use access::{LogAccess, shows_connections};
pub use local::LocalEnds;
pub use mesh::MeshFlows;
pub use naming::Namer;
pub use task::FlowLogger;

/// An address that was free for this long needs no handover, because all nodes have had several rounds. Only
/// an address that the operator chooses, or one of a full range, is reused sooner.
const MIN_UNUSED_MS: u64 = 20_000;

/// Access to the flow log. The default is that of an agent whose log is off. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct FlowLogHandle(Option<RunningLog>);

/// What the handle shares with the flow log's task.
#[derive(Debug, Clone)]
struct RunningLog {
    queries: mpsc::Sender<task::Query>,
    status: watch::Receiver<FlowLogStatus>,
    local: LocalEnds,
    counters: SharedCounters,
    event_loop: EventLoopHandle,
    snapshots: watch::Receiver<Option<NodeSnapshot>>,
}

impl FlowLogHandle {
    /// Returns the handle for a task.
    pub fn new(logger: &FlowLogger, local: LocalEnds) -> Self {
        Self(Some(RunningLog {
            queries: logger.queries(),
            status: logger.status(),
            local,
            counters: logger.counters(),
            event_loop: logger.event_loop(),
            snapshots: logger.snapshots(),
        }))
    }

    /// Has the other nodes read their counters if a new pod reuses an address, so that its connections are not
    /// confused with those of the last holder. Records a loss if that fails or takes too long.
    pub async fn before_attach(&self, address: IpAddr) {
        let Some(RunningLog { local, counters, event_loop, snapshots, .. }) = &self.0 else { return };
        let Some(until_ms) = local.note_arrival(address) else { return };
        if clock::now_ms() >= until_ms + MIN_UNUSED_MS {
            return;
        }

        let peers = match &*snapshots.borrow() {
            Some(snapshot) => snapshot.table.routes.iter().map(|route| route.peer).collect(),
            None => Vec::new(),
        };
        let handover = Query::Handover { address, until_ms };
        if let Err(error) = peers::notify_all(event_loop, peers, &handover).await {
            tracing::debug!(%address, %error, "cannot hand over an address in the flow log");
            counters.lock().await.note_loss(Loss::Counters);
        }
    }

    /// Notes what a pod has done, while its name and its domain names are still known. Its device must be
    /// gone.
    pub async fn record_departure(&self, address: IpAddr) {
        let Some(RunningLog { local, counters, .. }) = &self.0 else { return };
        let requested = Instant::now();
        local.refresh(address);
        let mut counters = counters.lock().await;
        block_in_place(|| counters.catch_up(requested));
    }

    /// Reads the last connections of another node's pod, whose address is about to be reused.
    pub async fn hand_over(&self, address: IpAddr, until_ms: u64) -> Result<(), Failure> {
        let requested = Instant::now();
        let mut counters = self.running()?.counters.lock().await;
        block_in_place(|| counters.hand_over(Departure { address, until_ms }, requested));
        Ok(())
    }

    /// Returns this node's flows, including the connections that have just begun.
    pub async fn flows(&self, filter: FlowFilter) -> Result<NodeFlows, Failure> {
        let stopping = || Failure::new(FailureCode::Internal, "its agent is stopping");
        let (reply, answer) = oneshot::channel();
        self.running()?.queries.send(task::Query { filter, reply }).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())
    }

    /// Returns who has these addresses of this node, and who had them in the last minutes. As on the wire, an
    /// empty list asks for the addresses of the node's own devices instead.
    pub fn holders(&self, addresses: &[IpAddr]) -> Result<HoldersAnswer, Failure> {
        if addresses.len() > MAX_ADDRESSES {
            let message = format!("a query may have at most {MAX_ADDRESSES} addresses");
            return Err(Failure::new(FailureCode::Invalid, message));
        }
        let RunningLog { local, snapshots, .. } = self.running()?;
        let mut answer = local.answer(addresses);
        if addresses.is_empty() {
            let has_ipv6 = snapshots.borrow().as_ref().is_some_and(|snapshot| snapshot.ipv6.is_some());
            answer.node_addresses = block_in_place(|| peers::own_addresses(has_ipv6))?;
        }
        Ok(answer)
    }

    pub const fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the status. `None` if the log is off.
    pub fn status(&self) -> Option<FlowLogStatus> {
        Some(self.0.as_ref()?.status.borrow().clone())
    }

    fn running(&self) -> Result<&RunningLog, Failure> {
        self.0.as_ref().ok_or_else(|| Failure::new(FailureCode::Unsupported, "it is off (--flow-log=false)"))
    }
}
