//! Removes the peers that [`weave_ipam::reclaim`] finds gone for good.
//!
//! A peer is *gone* if it owns addresses, no Node has its name in an annotation, and no path leads to it.
//! After a grace period, the agent requests its removal, so that other peers can use its addresses. Machines
//! [outside](super::outside) the cluster are never gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;
use weave_ipam::reclaim::{ReclaimStep, Reclaimer, RegisteredNodes};
use weave_ipam::{Answer, Request};
use weave_proto::PeerName;
use weave_proto::local::status::Status;
use weave_reporting::notes::ProblemKind;
use weave_status::StatusSnapshot;

use super::Cluster;
use super::context::AgentContext;
use super::nodes::{self, Node};
use super::universe::some_of;
use super::watcher::ObjectCache;

/// How often the agent decides again while peers are gone.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter wait for other Nodes causes no warning. The agent of a new Node needs some seconds to connect.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// A peer that owns addresses.
#[derive(PartialEq, Eq)]
struct Owner {
    is_reachable: bool,
}

/// The inputs of the decision that come from other tasks.
struct ReclaimInputs {
    nodes: watch::Receiver<ObjectCache<Node>>,
    status: watch::Receiver<StatusSnapshot>,
    /// Whether the agent knows the [machines outside the cluster](super::outside).
    has_roster: watch::Receiver<bool>,
}

impl ReclaimInputs {
    /// Returns the Nodes whose peers are in this mesh. `None` if they are not up to date.
    fn registered_nodes(&mut self) -> Option<RegisteredNodes> {
        let universe = self.status.borrow().ipam.as_ref().and_then(|ipam| ipam.universe);
        self.nodes.borrow_and_update().current().map(|all| nodes::in_mesh(all, universe))
    }

    /// Waits until an input changes. Returns an error if the agent stops.
    async fn changed(
        &mut self,
        last_owners: &BTreeMap<PeerName, Owner>,
    ) -> Result<(), watch::error::RecvError> {
        tokio::select! {
            changed = self.nodes.changed() => changed,
            changed = self.has_roster.changed() => changed,
            changed = self.status.wait_for(|status| owners(status) != *last_owners) => changed.map(drop),
        }
    }
}

impl Cluster {
    /// Requests the removal of each peer that is gone, when this agent's turn has come.
    pub(super) async fn reclaim_gone_peers(&self, context: &AgentContext) {
        let mut inputs = ReclaimInputs {
            nodes: self.nodes.clone(),
            status: context.status.clone(),
            has_roster: self.has_roster.subscribe(),
        };
        let mut reclaimer = Reclaimer::new(self.name, context.former_peer, self.reclaim_after);
        // The end of the last round that did not wait for other Nodes.
        let mut waiting_since = Instant::now();
        let mut last_sent = BTreeSet::new();
        loop {
            let last_owners = owners(&inputs.status.borrow_and_update());
            let has_roster = *inputs.has_roster.borrow_and_update();
            // The event loop ends only with the agent.
            let Ok(mut ring) = context.event_loop.ring_snapshot().await else { return };
            // An unconfirmed member may itself have been removed, and must not take over addresses.
            ring.can_allocate &= context.membership.borrow().is_confirmed();
            let port = inputs.status.borrow().router.port;
            // This also marks the Nodes as seen, so it is needed even if the result is not.
            let registered = inputs.registered_nodes();
            // Without the roster, a machine outside the cluster would count as gone.
            let registered = if has_roster { registered } else { None };

            let step = reclaimer.update(&ring, registered.as_ref(), Instant::now());
            let gone = reclaimer.gone();
            if gone != last_sent {
                last_sent = gone;
                context.event_loop.set_deleted_nodes(last_sent.clone()).await;
            }

            update_warning(context, &step, waiting_since, port);
            match step {
                ReclaimStep::WaitForNodes(_) => {
                    sleep(RECLAIM_INTERVAL).await;
                    // The wait goes on, so `waiting_since` stays.
                    continue;
                }
                ReclaimStep::Remove(peers) => {
                    // All are requested together, because a removal needs most of the remaining owners in
                    // reach. A gone peer counts among these until its own removal is requested.
                    join_all(peers.into_iter().map(|peer| Self::remove(context, peer))).await;
                    sleep(RECLAIM_INTERVAL).await;
                }
                ReclaimStep::NotDue => sleep(RECLAIM_INTERVAL).await,
                ReclaimStep::Idle => {
                    let Ok(()) = inputs.changed(&last_owners).await else { return };
                }
            }
            waiting_since = Instant::now();
        }
    }

    async fn remove(context: &AgentContext, peer: PeerName) {
        tracing::info!(target: "weave_ipam", %peer, "removing a peer that no Node names");
        match context.event_loop.request(Request::RemovePeer { peer }).await {
            Ok(Answer::Removed { heir, addresses }) => {
                tracing::info!(target: "weave_ipam", %peer, %heir, own_addresses = addresses, "removed a peer");
            }
            Ok(answer) => {
                tracing::debug!(target: "weave_ipam", ?answer, %peer, "unexpected answer to a removal")
            }
            Err(error) => tracing::warn!(target: "weave_ipam", %error, %peer, "cannot remove a peer yet"),
        }
    }
}

/// Warns while the agent has waited long for other Nodes. Ends the warning with the wait.
fn update_warning(context: &AgentContext, step: &ReclaimStep, waiting_since: Instant, port: u16) {
    let ReclaimStep::WaitForNodes(awaited) = step else {
        context.notes.set(ProblemKind::UnreachableNodes, None);
        return;
    };
    if waiting_since.elapsed() >= WARNING_DELAY {
        context.notes.set(ProblemKind::UnreachableNodes, Some(unreachable_warning(awaited, port)));
    }
}

fn unreachable_warning(nodes: &BTreeSet<String>, port: u16) -> String {
    format!(
        "the agents of {} are out of reach and may use addresses of deleted Nodes, so this agent does not take these over: \
         open UDP {port} between the Nodes, or start those agents, or delete their Nodes",
        some_of(nodes)
    )
}

/// Returns the owners of addresses in the cluster.
fn owners(status: &Status) -> BTreeMap<PeerName, Owner> {
    let Some(ipam) = &status.ipam else { return BTreeMap::new() };
    ipam.shares
        .iter()
        .filter(|share| share.addresses > 0 && !share.outside)
        .map(|share| (share.peer, Owner { is_reachable: share.reachable }))
        .collect()
}
