//! Starts the event loop, its executor, and the task that answers the queries of other peers.

use std::sync::Arc;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use tokio::sync::{mpsc, watch};
use weave_api::queries::{Responder, TracedDestination};
use weave_control_plane::NodeSnapshot;
use weave_dataplane::driver::DriverCommand;
use weave_diagnose::check::{AskPeer, Checker};
use weave_diagnose::trace::Tracer;
use weave_event_loop::{Batch, EventLoop, Executor, run_executor};
use weave_links::{MeshTrust, PeerNet};
use weave_members::MembersView;
use weave_proto::peer::Hello;
use weave_store::Store;

use super::tasks::EarlyEnd;
use super::{TrafficHandles, Wiring};
use crate::agent::AtShutdown;
use crate::exit::Exit;

/// The event loop, and what its executor needs.
pub(super) struct Core {
    pub(super) event_loop: EventLoop,
    pub(super) effects: mpsc::Receiver<Batch>,
    pub(super) hello: watch::Sender<Hello>,
    pub(super) members: watch::Sender<MembersView>,
    pub(super) snapshots: watch::Sender<Option<NodeSnapshot>>,
    pub(super) commands: mpsc::UnboundedSender<DriverCommand>,
    pub(super) rejoin: mpsc::Sender<()>,
    /// The port to dial if the address of a peer names none.
    pub(super) default_port: u16,
}

impl Wiring {
    /// Starts the three tasks.
    pub(super) fn spawn_event_loop(
        &mut self,
        store: Arc<Store>,
        peers: PeerNet,
        core: Core,
        traffic: &TrafficHandles,
    ) {
        self.spawn_endless("the event loop", EarlyEnd::ExecutorGone, core.event_loop.run());

        // The control plane limits the number of queries.
        let (queries, asked) = mpsc::unbounded_channel();
        let is_unsaved = watch::Sender::new(false);
        let responder = self.responder(peers.mesh_trust(), is_unsaved.subscribe(), traffic);
        self.spawn_endless("the answers to other peers", EarlyEnd::ExecutorGone, responder.run(asked));

        let executor = Executor {
            store,
            peers,
            hello: core.hello,
            members: core.members,
            snapshots: core.snapshots,
            tunnel: core.commands,
            queries,
            port: core.default_port,
            rejoin: core.rejoin,
            inputs: self.inputs.clone(),
            is_unsaved,
            notes: self.notes.clone(),
        };
        let work = run_executor(core.effects, executor, self.shutdown.clone());
        // At shutdown, the executor closes the store and the links. All its errors are those of the store,
        // so the operator sees it under that name.
        self.agent.spawn("the store", AtShutdown::WaitAndCheck, async move {
            work.await.context("cannot save the state")?;
            Ok(Exit::Stop)
        });
    }

    fn responder(
        &self,
        trust: MeshTrust,
        is_unsaved: watch::Receiver<bool>,
        traffic: &TrafficHandles,
    ) -> Responder {
        let event_loop = self.event_loop.clone();
        let ask: AskPeer = Box::new(move |peer, query, timeout| {
            let event_loop = event_loop.clone();
            async move { event_loop.ask(peer, &query, timeout).await }.boxed()
        });
        Responder {
            status: self.status.clone(),
            settings: self.settings.clone(),
            applied: self.applied.clone(),
            is_unsaved,
            members: self.members.clone(),
            event_loop: self.event_loop.clone(),
            checker: Arc::new(Checker::new(self.paths.names, self.status.clone(), ask, self.node.clone())),
            trust,
            access: self.log_access.clone(),
            tracer: Tracer::new(self.status.clone(), self.node.clone()),
            flow_log: traffic.flow_log.clone(),
            exits: traffic.exits.clone(),
            identities: self.identities.clone(),
            policy_updates: self.policy_updates.clone(),
            traced: TracedDestination::default(),
        }
    }
}
