//! The event loop passes inputs to the control plane, and the executor carries out the control plane's outputs.
//!
//! ```text
//!   peers ─────────────────┐                              ┌─> store     (committed first)
//!   CNI   ─┐   Input    ┌──v─────────┐ Batch  ┌──────────┐├─> peers
//!   CLI   ─┼──────────> │ event loop │ ─────> │ executor │├─> kernel, data plane
//!   DNS   ─┤            └────────────┘        └──────────┘├─> DNS
//!   timer ─┘                │                             └─> replies to callers
//!                           v
//!                         status
//! ```
//!
//! They are two tasks, and only the executor does I/O. So the event loop handles inputs during a slow commit,
//! until the queue of batches is full. If a caller disconnects, its request is cancelled.
//!
//! A *turn* is one pass of the loop: it handles what has arrived, and passes the control plane's outputs to the
//! executor as one batch. Messages of peers and events of the data plane have their own queues ([`Inbox`]).
//! Each turn handles them for at most [`MESSAGES_TIME`], so that a peer that sends too many does not delay
//! timers and requests for addresses.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

mod allocations;
mod effect;
mod error;
mod executor;
mod handle;
mod input;
mod log;
pub mod lookup;
mod outputs;
pub mod status_publisher;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use weave_control_plane::{ControlPlane, QueryId};
use weave_dataplane::driver::DriverEvent;
use weave_ipam::RequestId;
use weave_links::PeerEvent;
use weave_members::MembersView;
use weave_os::time::unix_time;
use weave_proto::peer::directory::Directory;
use weave_proto::peer::exits::ExitListing;
use weave_proto::peer::{PodAddress, RoutedBody};
use weave_reporting::recorder::recorder;

pub use allocations::Allocations;
pub use effect::{Batch, QueryEvent};
pub use error::{EventLoopError, internal};
pub use executor::{Executor, run_executor};
pub use handle::EventLoopHandle;
use input::{CommitSender, QuerySender, ReplySender, respond};
pub use input::{EarlierTargets, Inbox, Input};

/// Limit of inputs that start a turn. A burst of requests fits in one turn and shares one commit.
const INPUTS_PER_TURN: usize = 64;

/// Time per turn for messages and events of the data plane. A request for an address waits for a few turns.
const MESSAGES_TIME: Duration = Duration::from_millis(5);

/// The member list of a locked mesh. A change arrives after the attempt to store it, even a failed one.
pub type MembersReceiver = watch::Receiver<MembersView>;

/// Owns the control plane and the callers that wait for answers.
pub struct EventLoop {
    control_plane: ControlPlane,
    inbox: Inbox,
    batches: mpsc::Sender<Batch>,
    pods: mpsc::Sender<PodAddress>,
    directory: watch::Sender<Directory>,
    exit_listings: watch::Sender<Directory<ExitListing>>,
    allocations: Allocations,
    label_changes: watch::Sender<()>,
    /// The callers that wait for answers of the allocator, by the number of their request.
    callers: BTreeMap<u64, ReplySender>,
    next_request: u64,
    /// The callers that wait for answers of other peers.
    asking: BTreeMap<QueryId, QuerySender>,
    /// The callers whose changes this turn has made. They wait until its batch is on the disk.
    confirmations: Vec<CommitSender>,
    status: status_publisher::StatusPublisher,
}

impl EventLoop {
    /// Creates the event loop for a new control plane. [`Self::run`] carries out the control plane's first outputs. `pods`
    /// gets the new pods of other nodes. What it cannot hold is dropped, because the API server reports the
    /// same addresses later.
    pub fn new(
        control_plane: ControlPlane,
        inbox: Inbox,
        batches: mpsc::Sender<Batch>,
        pods: mpsc::Sender<PodAddress>,
        mut status: status_publisher::StatusPublisher,
    ) -> Self {
        // Other tasks may run before the first turn, and would take the empty status for the state of this peer.
        status.publish_before_start(&control_plane, Instant::now());
        Self {
            control_plane,
            inbox,
            batches,
            pods,
            directory: watch::Sender::default(),
            exit_listings: watch::Sender::default(),
            allocations: Allocations::default(),
            label_changes: watch::Sender::default(),
            callers: BTreeMap::new(),
            next_request: 1,
            asking: BTreeMap::new(),
            confirmations: Vec::new(),
            status,
        }
    }

    /// Subscribes to the names and multicast groups of all nodes.
    pub fn directory(&self) -> watch::Receiver<Directory> {
        self.directory.subscribe()
    }

    /// Subscribes to the listings of all exit nodes, including this one.
    pub fn exit_listings(&self) -> watch::Receiver<Directory<ExitListing>> {
        self.exit_listings.subscribe()
    }

    /// Subscribes to changes of the labels of other nodes' containers.
    pub fn label_changes(&self) -> watch::Receiver<()> {
        self.label_changes.subscribe()
    }

    /// Returns this node's allocations. The status of a large mesh shows their changes only seconds later.
    pub fn allocations(&self) -> Allocations {
        self.publish_allocations();
        self.allocations.clone()
    }

    fn publish_allocations(&self) {
        self.allocations.publish(self.control_plane.ipam().allocations());
    }

    /// Runs until all senders of inputs are gone or the executor has ended. It can be cancelled at any time,
    /// because no caller gets an answer before the executor has carried out what it depends on.
    pub async fn run(mut self) {
        let mut inputs = Vec::with_capacity(INPUTS_PER_TURN);
        loop {
            // Flush before waiting: a new control plane has outputs before its first input.
            if self.end_turn().await.is_err() {
                return;
            }

            let Some(messages) = self.wait_for_work(&mut inputs).await else { return };

            let now = Instant::now();
            self.control_plane.set_wall_clock(unix_time(), now);
            for input in inputs.drain(..) {
                self.handle_input(input, now);
            }
            self.handle_messages(messages, now);

            if self.control_plane.poll_timeout().is_some_and(|(at, _)| at <= now) {
                self.control_plane.handle_timeout(now);
            }
            self.drop_cancelled(now);

            if self.end_turn().await.is_err() {
                return;
            }
            recorder().turns.observe(now.elapsed().as_secs_f64());
        }
    }

    /// Waits until a turn is due, and returns the event or report that starts it, if any. Inputs that start
    /// it are received into the buffer `inputs`. Returns `None` if all senders of inputs are gone.
    async fn wait_for_work(&mut self, inputs: &mut Vec<Input>) -> Option<Messages> {
        let wake = self.wake_at();
        tokio::select! {
            taken = self.inbox.inputs.recv_many(inputs, INPUTS_PER_TURN) => {
                if taken == 0 {
                    return None;
                }
            }
            Some(event) = self.inbox.events.recv() => {
                return Some(Messages { event: Some(event), report: None });
            }
            Some(report) = self.inbox.reports.recv() => {
                return Some(Messages { event: None, report: Some(report) });
            }
            Some(pods) = self.inbox.new_pods.recv() => self.control_plane.announce_pods(pods, Instant::now()),
            Ok(()) = self.status.notes.changed() => self.status.mark_notes_changed(),
            Some(request) = self.status.requests.recv() => self.status.add_request(request),
            () = sleep_until(wake) => {}
        }
        Some(Messages::default())
    }

    /// Handles the messages that have started the turn, and further ones until [`MESSAGES_TIME`] is over.
    fn handle_messages(&mut self, mut messages: Messages, now: Instant) {
        while !messages.is_empty() {
            // Handle the inputs first. One of them may report the new link to which this event or report
            // belongs.
            while let Ok(input) = self.inbox.inputs.try_recv() {
                self.handle_input(input, now);
            }
            if let Some(event) = messages.event {
                self.on_event(event, now);
            }
            if let Some(report) = messages.report {
                self.on_report(report, now);
            }
            if now.elapsed() >= MESSAGES_TIME {
                return;
            }
            messages = Messages::take_ready(&mut self.inbox);
        }
    }

    fn wake_at(&self) -> Option<Instant> {
        let control_plane = self.control_plane.poll_timeout().map(|(at, _)| at);
        earliest(control_plane, self.status.due())
    }

    fn handle_input(&mut self, input: Input, now: Instant) {
        match input {
            Input::Peer(event) => self.on_event(event, now),
            Input::Resolved(target, found) => self.control_plane.handle_resolved(&target, found, now),
            Input::Request(request, caller) => {
                let id = self.next_request;
                self.next_request += 1;
                self.callers.insert(id, caller);
                self.control_plane.handle_request(RequestId(id), request, now);
            }
            Input::Secrets(secrets) => self.control_plane.handle_secrets(secrets, now),
            Input::OwnSubnets(subnets) => {
                self.control_plane.handle_own_subnets(subnets, now);
                self.status.mark_changed();
            }
            Input::DeletedNodes(peers) => self.status.set_deleted_nodes(peers),
            Input::Roster { stored, of_nodes, caller } => {
                respond(caller, self.control_plane.sync_roster(stored.as_deref(), of_nodes, now));
                self.status.mark_changed();
            }
            Input::Ask(question, caller) => {
                self.asking.insert(question.id, caller);
                self.control_plane.ask(question, now);
            }
            Input::Answer { from, id, result } => self.control_plane.answer(from, id, result, now),
            Input::Entries(entries) => self.control_plane.set_entries(entries, now),
            Input::Read(read) => read(&self.control_plane),
            Input::Update(change) => change(&mut self.control_plane, now),
            Input::Change(change, done) => {
                change(&mut self.control_plane, now);
                self.confirmations.push(done);
            }
            Input::Refresh => self.status.mark_changed(),
        }
    }

    fn on_report(&mut self, report: DriverEvent, now: Instant) {
        match report {
            DriverEvent::Link(link, message) => self.control_plane.send_on_link(link, message),
            DriverEvent::VxlanSource(peer, addr) => self.control_plane.handle_vxlan_source(peer, addr, now),
            DriverEvent::Transport(event) => {
                self.control_plane.handle_transport(event, now);
                self.status.mark_changed();
            }
            DriverEvent::ProbeReply(reply) => {
                self.control_plane.handle_probe_reply(reply, now);
                self.status.mark_figures_changed();
            }
            DriverEvent::Traffic(peers) => self.control_plane.handle_traffic(&peers, now),
            DriverEvent::Contact(peer, method) => self.control_plane.handle_contact(peer, method, now),
            DriverEvent::UrgentProbe(peer) => self.control_plane.handle_urgent_probe(peer, now),
            DriverEvent::Roamed(peer, addr) => self.control_plane.handle_roamed(peer, addr, now),
            DriverEvent::Relayed(peers) => self.control_plane.handle_relay_traffic(&peers, now),
            DriverEvent::Stats(stats) => self.status.set_stats(*stats),
            DriverEvent::Handshake(to, message) => {
                self.control_plane.send_routed(to, RoutedBody::Handshake(message), now)
            }
        }
    }

    fn on_event(&mut self, event: PeerEvent, now: Instant) {
        match event {
            PeerEvent::LinkUp(up) => self.control_plane.handle_link_up(*up, now),
            PeerEvent::LinkDown { link, reason } => self.control_plane.handle_link_down(link, reason, now),
            PeerEvent::DialFailed { dial, reason } => {
                self.control_plane.handle_dial_failed(dial, reason, now)
            }
            PeerEvent::Refused { addr, reason } => {
                self.control_plane.handle_inbound_refused(addr, reason, now)
            }
            PeerEvent::PortTested { link, state } => self.control_plane.handle_port_test(link, state, now),
            PeerEvent::Message { link, message } => self.control_plane.handle_message(link, message, now),
        }
    }

    /// Cancels the requests of callers that have gone.
    fn drop_cancelled(&mut self, now: Instant) {
        for (id, _) in self.callers.extract_if(.., |_, caller| caller.is_closed()) {
            self.control_plane.handle_cancel(RequestId(id), now);
        }
        for (id, _) in self.asking.extract_if(.., |_, caller| caller.is_closed()) {
            self.control_plane.cancel_query(id, now);
        }
    }
}

/// The next event of a peer, and the next report of the data plane. Both queues advance together, so that
/// neither delays the other.
#[derive(Default)]
struct Messages {
    event: Option<PeerEvent>,
    report: Option<DriverEvent>,
}

impl Messages {
    /// Takes one message from each queue that has one. Does not wait.
    fn take_ready(inbox: &mut Inbox) -> Self {
        Self { event: inbox.events.try_recv().ok(), report: inbox.reports.try_recv().ok() }
    }

    const fn is_empty(&self) -> bool {
        self.event.is_none() && self.report.is_none()
    }
}

/// Returns the earlier of two deadlines.
fn earliest(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    first.into_iter().chain(second).min()
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
