//! Decides which connections of an agent are admitted, and keeps its member lists up to date over them.
//!
//! * `exchange` fetches newer lists and the policies from neighbours.
//! * `applicants` forwards the requests of unlisted keys, and refuses their connections after a few seconds.
//! * `admin_node` signs changes of the list, and decides the requests.
//! * `proposals` prepares the operator's commands, which count once they are stored.
//!
//! A handler notes its event, and may queue a direct reply. [`Gate::update`] then does the rest, and stores
//! each list before it offers it.

mod admin_node;
mod api;
mod applicants;
mod exchange;
mod proposals;
mod schedule;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_proto::peer::members::{MemberRequest, PolicyBundle, PolicyHash};
use weave_proto::peer::{AdmissionMessage, Features, Hello, MembersMessage, Refusal, RefusalCode};
use weave_proto::{PeerKey, PeerName};

pub use self::api::{
    ConnectionId, Dismissal, GateOutput, LocalPeer, MembersCommand, MembersConfig, MembersView, MeshState,
    Proposal,
};
use self::schedule::UpdateSchedule;
use crate::change_log::log_changes;
use crate::lists::{Lists, policy_hash};

/// How long an agent waits for a neighbour's lists after its start. The second of two peers dials after 2 s.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Connection {
    name: PeerName,
    key: PeerKey,
    /// Whether the peer has [`Features::MEMBERS`]. Agents in Kubernetes and external nodes lack it.
    reads_lists: bool,
    transfer: exchange::Transfer,
    /// `Some` until a list admits the key.
    applicant: Option<applicants::Applicant>,
}

/// This member's request to leave, which is repeated until the agent stops.
#[derive(Debug)]
struct LeaveRequest {
    request: MemberRequest,
    next_send: Instant,
}

/// The last bundle that has arrived.
#[derive(Debug)]
struct StoredPolicies {
    hash: PolicyHash,
    bundle: Arc<PolicyBundle>,
}

/// A peer has not admitted this one.
#[derive(Debug)]
struct ReceivedRefusal {
    from: PeerName,
    refusal: Refusal,
}

/// The membership of one agent. After each event, call [`Self::update`], and perform the outputs of
/// [`Self::poll_output`].
#[derive(Debug)]
pub struct Gate {
    me: LocalPeer,
    is_enabled: bool,
    lists: Lists,
    has_unstored_lists: bool,
    policies: Option<StoredPolicies>,
    connections: BTreeMap<ConnectionId, Connection>,
    exchange: exchange::Exchange,
    admin: admin_node::AdminState,
    /// This node's request for admission: see [`MembersConfig::request`].
    own_request: Option<MemberRequest>,
    leaving: Option<LeaveRequest>,
    last_refusal: Option<ReceivedRefusal>,
    /// Until when a started agent waits for the lists of a neighbour. `None` once that is over.
    comparing_until: Option<Instant>,
    view: MembersView,
    updates: UpdateSchedule,
    outputs: VecDeque<GateOutput>,
}

impl Gate {
    /// Restores the state. `seed` must differ between starts.
    pub fn new(config: MembersConfig, me: LocalPeer, seed: u64, now: Instant) -> Self {
        // A disabled gate admits every peer, whatever lists and keys the store holds.
        let config = if config.is_enabled { config } else { MembersConfig::default() };
        let lists = Lists::new(Arc::clone(&me.signer), config.saved);
        // The stored lists may be outdated. Only a sole member has no neighbour to compare them with.
        let has_others =
            lists.current().is_none_or(|list| list.members.iter().any(|member| member.key != me.key));
        let comparing_until =
            if lists.is_locked() && has_others { Some(now + COMPARISON_TIMEOUT) } else { None };

        let mut gate = Self {
            is_enabled: config.is_enabled,
            has_unstored_lists: false,
            policies: config.policies.map(|bundle| StoredPolicies { hash: policy_hash(&bundle), bundle }),
            connections: BTreeMap::new(),
            exchange: exchange::Exchange::default(),
            admin: admin_node::AdminState::new(seed, now),
            own_request: config.request,
            leaving: None,
            last_refusal: None,
            comparing_until,
            view: MembersView::default(),
            updates: UpdateSchedule::new(),
            outputs: VecDeque::new(),
            lists,
            me,
        };
        gate.set_admin_signer(config.admin);
        gate.index_lists();
        gate
    }

    /// Returns the state as of the last [`Self::update`].
    pub const fn view(&self) -> &MembersView {
        &self.view
    }

    /// Returns the next thing to do.
    pub fn poll_output(&mut self) -> Option<GateOutput> {
        self.outputs.pop_front()
    }

    /// Returns when to call [`Self::update`] if no event comes first.
    pub const fn poll_timeout(&self) -> Option<Instant> {
        self.updates.timer()
    }

    /// Handles a new connection, whose other end has proved `key`.
    pub fn handle_connection(&mut self, id: ConnectionId, hello: &Hello, key: PeerKey, now: Instant) {
        if !self.is_enabled {
            return;
        }

        let name = hello.name;
        let reads_lists = hello.features.has(Features::MEMBERS);
        let applicant =
            if self.lists.admits(name, &key) { None } else { Some(applicants::Applicant::new(now)) };
        let transfer = exchange::Transfer::new();
        self.connections.insert(id, Connection { name, key, reads_lists, transfer, applicant });

        if let Some(request) = &self.own_request
            && reads_lists
            && !self.is_admitted()
        {
            self.outputs.push_back(GateOutput::Send(id, MembersMessage::Apply(request.clone())));
        }
        self.updates.request();
    }

    /// Handles the end of a connection. `refusal` is the other end's reason, if it has sent one.
    pub fn handle_closed(&mut self, id: ConnectionId, refusal: Option<Refusal>) {
        let Some(connection) = self.connections.remove(&id) else { return };
        self.updates.request();

        if let Some(refusal) = refusal
            && self.is_worth_showing(&refusal, &connection)
        {
            self.last_refusal = Some(ReceivedRefusal { from: connection.name, refusal });
        }
    }

    /// Returns whether the refusal that has ended a connection replaces the last one.
    fn is_worth_showing(&self, refusal: &Refusal, connection: &Connection) -> bool {
        if refusal.code == RefusalCode::NotMember {
            // A member ignores the refusal of an unlisted key.
            return connection.applicant.is_none() || !self.is_admitted();
        }
        // A pending admission must not hide an earlier denial. It is irrelevant once this node is a member.
        let is_denied =
            self.last_refusal.as_ref().is_some_and(|last| last.refusal.code == RefusalCode::NotMember);
        refusal.code == RefusalCode::AdmissionPending && !self.is_admitted() && !is_denied
    }

    /// Handles a message on a connection.
    pub fn handle_message(&mut self, id: ConnectionId, message: MembersMessage, now: Instant) {
        self.updates.request();
        match message {
            MembersMessage::Inventory(inventory) => self.on_inventory(id, inventory),
            MembersMessage::ListRequest { wanted, base } => self.send_list(id, wanted, base, now),
            MembersMessage::List { id: list, base, difference } => self.on_list(id, list, base, &difference),
            MembersMessage::PoliciesRequest => self.send_policies(id, now),
            MembersMessage::Policies(bundle) => self.on_policies(bundle),
            MembersMessage::Apply(request) => self.on_application(id, request),
        }
    }

    /// Handles a message that a member has sent through the mesh.
    pub fn handle_admission(&mut self, from: PeerName, message: AdmissionMessage) {
        self.updates.request();
        match message {
            AdmissionMessage::Request(request) => self.queue_request(from, request),
            AdmissionMessage::Denied { key, denial } if self.admin_node() == Some(from) => {
                self.on_denied(&key, denial);
            }
            // Only the admin node can deny a request.
            AdmissionMessage::Denied { .. } => {}
        }
    }

    /// Asks the admin node to drop this member, and repeats that until the agent stops.
    pub fn leave(&mut self, request: MemberRequest, now: Instant) {
        self.leaving = Some(LeaveRequest { request, next_send: now });
        self.updates.request();
    }

    /// Does what follows from the last events and from the time. Returns whether there are outputs.
    pub fn update(&mut self, mesh: &dyn MeshState, now: Instant) -> bool {
        // A peer that has accepted a link no longer refuses this node.
        self.last_refusal.take_if(|last| mesh.has_link(last.from));
        if self.refusal(mesh) != self.view.refusal.as_ref() {
            self.updates.request();
        }
        self.updates.handle_timeout(now);

        // A step can request another pass, for example by admitting an applicant.
        while self.updates.is_requested() {
            self.updates.clear();
            self.update_comparison(now);
            self.act_as_admin(mesh, now);
            self.store_changed_lists();
            self.publish_view(mesh);
            self.review_applicants(now);
            self.repeat_leave(now);
            self.send_inventories();
            self.request_missing(now);
        }
        !self.outputs.is_empty()
    }

    /// Ends the wait for a neighbour's lists if they have arrived, or if its time is over.
    fn update_comparison(&mut self, now: Instant) {
        let Some(end) = self.comparing_until else { return };
        if end <= now || self.has_lists_of_a_neighbour() {
            self.comparing_until = None;
        } else {
            self.updates.request_at(end);
        }
    }

    /// Sends this member's request to leave, if that is due.
    fn repeat_leave(&mut self, now: Instant) {
        let Some(mut leaving) = self.leaving.take() else { return };
        // Without a list, there is nothing to leave, so the request is dropped.
        let Some(admin_node) = self.admin_node() else { return };

        if leaving.next_send <= now {
            leaving.next_send = now + applicants::REQUEST_INTERVAL;
            self.route(admin_node, AdmissionMessage::Request(leaving.request.clone()));
        }
        self.updates.request_at(leaving.next_send);
        self.leaving = Some(leaving);
    }

    /// Outputs the changed lists for the store, and prepares them for the neighbours. The admin node also
    /// logs the changes.
    fn store_changed_lists(&mut self) {
        if !self.has_unstored_lists {
            return;
        }
        self.has_unstored_lists = false;
        self.outputs.push_back(GateOutput::StoreLists(self.lists.stored().clone()));
        self.last_refusal = None;
        self.index_lists();

        if let Some(before) = &self.view.list
            && let Some(after) = self.lists.current()
            && (self.view.is_admin || self.is_admin())
        {
            log_changes(before, after);
        }
    }

    /// Updates the view, and outputs it if it has changed.
    fn publish_view(&mut self, mesh: &dyn MeshState) {
        let with_other_admin = self.neighbours().filter(|neighbour| neighbour.transfer.has_rejected());
        let journal = &self.lists.stored().journal;
        let view = MembersView {
            admin_key: self.lists.admin_key(),
            list: self.lists.current().cloned(),
            policies: self.policies_in_force().map(|stored| Arc::clone(&stored.bundle)),
            is_comparing: self.comparing_until.is_some(),
            is_admin: self.is_admin(),
            refusal: self.refusal(mesh).cloned(),
            other_admin: with_other_admin.map(|neighbour| neighbour.name).collect(),
            losses: self.lists.current().map(|list| journal.describe(list)).unwrap_or_default(),
            is_restored: journal.is_restored,
            decisions: self.admin.decisions,
        };

        if view != self.view {
            self.outputs.push_back(GateOutput::View(view.clone()));
        }
        self.view = view;
    }

    /// Returns the connections whose keys are admitted.
    fn neighbours(&self) -> impl Iterator<Item = &Connection> {
        self.connections.values().filter(|connection| connection.applicant.is_none())
    }

    /// Returns the last refusal. The admin node talks only to members, so a route to it disproves any
    /// refusal.
    fn refusal(&self, mesh: &dyn MeshState) -> Option<&Refusal> {
        let ReceivedRefusal { refusal, .. } = self.last_refusal.as_ref()?;
        if self.reaches_admin_node(mesh) {
            return None;
        }
        Some(refusal)
    }

    fn reaches_admin_node(&self, mesh: &dyn MeshState) -> bool {
        self.admin_node().is_some_and(|node| mesh.is_reachable(node))
    }

    fn admin_node(&self) -> Option<PeerName> {
        Some(self.lists.current()?.admin_node.value)
    }

    fn named_policies(&self) -> Option<PolicyHash> {
        self.lists.current()?.policies.value
    }

    /// Returns the stored policies if the current list names them.
    fn policies_in_force(&self) -> Option<&StoredPolicies> {
        self.policies.as_ref().filter(|stored| self.named_policies() == Some(stored.hash))
    }

    fn is_admitted(&self) -> bool {
        self.lists.admits(self.me.name, &self.me.key)
    }

    const fn note_changed_lists(&mut self) {
        self.has_unstored_lists = true;
        self.updates.request();
    }

    fn store_policies(&mut self, hash: PolicyHash, bundle: Arc<PolicyBundle>) {
        self.outputs.push_back(GateOutput::StorePolicies(Arc::clone(&bundle)));
        self.policies = Some(StoredPolicies { hash, bundle });
        self.updates.request();
    }

    /// Sends a message through the mesh, or handles it at once if it is for this node.
    fn route(&mut self, to: PeerName, message: AdmissionMessage) {
        if to == self.me.name {
            self.handle_admission(to, message);
        } else {
            self.outputs.push_back(GateOutput::Route(to, message));
        }
    }
}
