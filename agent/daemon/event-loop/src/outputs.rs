//! Ends a turn of the event loop: turns the control plane's outputs into a batch for the executor, and updates the
//! status.

use std::time::Instant;

use tokio::sync::watch;
use weave_control_plane::Output;
use weave_dataplane::driver::DriverCommand;
use weave_proto::PeerName;
use weave_proto::peer::PodAddress;
use weave_proto::peer::directory::{Directory, ListedPeer};

use crate::effect::{Batch, Effect, QueryEvent};
use crate::input::respond;
use crate::{EventLoop, log};

/// The executor has ended, so the event loop must end, too.
pub(crate) struct ExecutorGone;

impl EventLoop {
    /// Passes the control plane's outputs to the executor, and then the confirmations of changes. Updates the
    /// status if it is due.
    pub(crate) async fn end_turn(&mut self) -> Result<(), ExecutorGone> {
        let mut batch = Batch::default();
        while let Some(output) = self.control_plane.poll_output() {
            self.dispatch(output, &mut batch);
        }
        batch.effects.extend(self.confirmations.drain(..).map(Effect::Ack));

        // Allocations are stored, so they can only have changed if the store changes.
        if !batch.store_ops.is_empty() {
            self.publish_allocations();
        }
        self.mark_status(&batch);
        self.update_status(&batch);

        if batch.is_empty() {
            return Ok(());
        }
        self.batches.send(batch).await.map_err(|_| ExecutorGone)
    }

    /// Adds an output to the batch, or carries it out at once if it needs neither the disk nor the network.
    fn dispatch(&mut self, output: Output, batch: &mut Batch) {
        let Batch { store_ops, effects } = batch;
        match output {
            Output::Persist(ops) => store_ops.extend(ops),

            Output::Hello(hello) => effects.push(Effect::SetHello(hello)),
            Output::Send { link, message } => effects.push(Effect::Send { link, message }),
            Output::Dial { dial, addr } => effects.push(Effect::Dial { dial, addr }),
            Output::DialTcp { dial, target } => effects.push(Effect::DialTcp { dial, target }),
            Output::Punch(punch) => effects.push(Effect::Punch(punch)),
            Output::Watch(link, watch) => effects.push(Effect::WatchLink(link, watch)),
            Output::Close { link, refusal } => effects.push(Effect::CloseLink { link, refusal }),
            Output::Resolve(target) => effects.push(Effect::Resolve(target)),
            Output::Rejoin => effects.push(Effect::Rejoin),
            Output::Publish(snapshot) => effects.push(Effect::PublishSnapshot(snapshot)),
            Output::Members(view) => {
                self.status.set_members(&view);
                effects.push(Effect::PublishMembers(view));
            }

            Output::Probe(probe) => effects.push(Effect::Tunnel(DriverCommand::Probe(probe))),
            Output::UnlinkedPeers(peers) => effects.push(Effect::Tunnel(DriverCommand::UnlinkedPeers(peers))),
            Output::CloseSessions(peer) => effects.push(Effect::Tunnel(DriverCommand::CloseSessions(peer))),
            Output::Handshake { from, message } => {
                effects.push(Effect::Tunnel(DriverCommand::Handshake { from, message }));
            }
            Output::LinkHandshake { link, message } => {
                effects.push(Effect::Tunnel(DriverCommand::LinkHandshake { link, message }));
            }

            Output::Query { from, id, text } => {
                effects.push(Effect::Query(QueryEvent::Received { from, id, text }));
            }
            Output::QueryEnded { from, id } => effects.push(Effect::Query(QueryEvent::Ended { from, id })),
            // In the next two arms, the caller is missing if it has cancelled its request.
            Output::Reply { request, result } => {
                if let Some(caller) = self.callers.remove(&request.0) {
                    effects.push(Effect::Reply(caller, Box::new(result)));
                }
            }
            Output::QueryAnswered { id, result } => {
                if let Some(caller) = self.asking.remove(&id) {
                    respond(caller, result);
                }
            }

            Output::PodAddresses(pods) => self.forward_pods(pods),
            Output::Listed(peer, listed) => {
                // An agent of 0.7.0 lists the names of its containers here.
                self.label_changes.send_replace(());
                update_directory(&self.directory, peer, listed);
            }
            Output::ExitListed(peer, listed) => update_directory(&self.exit_listings, peer, listed),
            Output::LabelsChanged => self.label_changes.send_replace(()),
            Output::Lost(allocations) => log::lost(&allocations),
            Output::Notify(notice) => {
                log::notice(&notice);
                // The status shows the same event.
                self.status.mark_changed();
            }
        }
    }

    /// Passes the new pods of other nodes to the network policies.
    fn forward_pods(&self, pods: Vec<PodAddress>) {
        for pod in pods {
            // This fails if nothing enforces policies, or too many pods are new. The API server reports the
            // same addresses later.
            let _ = self.pods.try_send(pod);
        }
    }

    /// Marks the status as outdated by a batch.
    fn mark_status(&mut self, batch: &Batch) {
        if batch.is_empty() {
            return;
        }
        // Probes change only measurements, such as round-trip times. These are published less often.
        let is_probe = |effect: &Effect| matches!(effect, Effect::Tunnel(DriverCommand::Probe(_)));
        if batch.store_ops.is_empty() && batch.effects.iter().all(is_probe) {
            self.status.mark_figures_changed();
        } else {
            self.status.mark_changed();
        }
    }

    /// Publishes the status if that is due, or if the batch confirms a change: a caller that then reads the
    /// status must see it.
    fn update_status(&mut self, batch: &Batch) {
        // A large mesh publishes only a brief status. It need not show the change at once, because readers
        // there request a complete status, which is computed on demand.
        let confirmed = if self.status.is_brief() { None } else { Confirmed::by(batch) };
        match confirmed {
            Some(Confirmed::Mesh) => self.status.publish(&self.control_plane, Instant::now()),
            Some(Confirmed::Addresses) => {
                let has_published = self.status.publish_if_due(&self.control_plane, Instant::now());
                if !has_published {
                    self.status.publish_addresses(&self.control_plane, Instant::now());
                }
            }
            None => {
                self.status.publish_if_due(&self.control_plane, Instant::now());
            }
        }
    }
}

/// The kind of stored change that a batch confirms to a caller.
enum Confirmed {
    /// Only this node's addresses. A cheap, partial update of the status shows them.
    Addresses,
    /// The targets or the member list. Only a whole update shows them.
    Mesh,
}

impl Confirmed {
    fn by(batch: &Batch) -> Option<Self> {
        let Batch { store_ops, effects } = batch;
        if store_ops.is_empty() {
            return None;
        }
        // A new member list counts, because the admin node's command then reports that this node has it.
        if effects.iter().any(|effect| matches!(effect, Effect::Ack(_) | Effect::PublishMembers(_))) {
            Some(Self::Mesh)
        } else if effects.iter().any(|effect| matches!(effect, Effect::Reply(..))) {
            Some(Self::Addresses)
        } else {
            None
        }
    }
}

fn update_directory<C>(
    directory: &watch::Sender<Directory<C>>,
    peer: PeerName,
    listed: Option<ListedPeer<C>>,
) {
    directory.send_modify(|directory| {
        match listed {
            Some(listed) => directory.insert(peer, listed),
            None => directory.remove(&peer),
        };
    });
}
