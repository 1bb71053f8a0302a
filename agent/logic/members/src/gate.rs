//! Connects the lists of one agent with its connections.
//!
//! * `exchange` fetches newer lists and the policies from neighbours.
//! * `applicants` forwards the requests of unlisted keys, and refuses their connections after a few seconds.
//! * `admin_node` signs the operator's changes, which count once they are stored, and decides the requests.
//!
//! A handler only notes its event. [`Gate::update`] then does what follows from it, and stores each list
//! before it offers it.

mod admin_node;
mod api;
mod applicants;
mod exchange;

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_proto::peer::members::{MemberRequest, PolicyBundle, PolicyHash};
use weave_proto::peer::{AdmissionMessage, Features, Hello, MembersMessage, Refusal, RefusalCode};
use weave_proto::{PeerKey, PeerName};

pub use self::api::{
    ConnectionId, GateOutput, LocalPeer, MembersCommand, MembersConfig, MembersView, MeshState, Proposal,
};
use crate::differences;
use crate::lists::{Lists, policy_hash};

/// How long an agent waits for a neighbour's lists after its start. The second of two peers dials after 2 s.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Connection {
    name: PeerName,
    key: PeerKey,
    /// False for an agent of 0.2.0.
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

/// The membership of one agent. After each event, call [`Self::update`], and perform the outputs of
/// [`Self::poll_output`].
#[derive(Debug)]
pub struct Gate {
    me: LocalPeer,
    is_enabled: bool,
    lists: Lists,
    has_unstored_lists: bool,
    policies: Option<(PolicyHash, Arc<PolicyBundle>)>,
    connections: BTreeMap<ConnectionId, Connection>,
    exchange: exchange::Exchange,
    admin: admin_node::AdminState,
    own_request: Option<MemberRequest>,
    leaving: Option<LeaveRequest>,
    /// The last peer that has not admitted this one, and its reason.
    refused_by: Option<(PeerName, Refusal)>,
    /// Until when a started agent waits for the lists of a neighbour. `None` once that is over.
    comparing_until: Option<Instant>,
    view: MembersView,
    needs_update: bool,
    next_update: Option<Instant>,
    outputs: VecDeque<GateOutput>,
}

impl Gate {
    /// Restores the state. `seed` must differ between starts.
    pub fn new(config: MembersConfig, me: LocalPeer, seed: u64, now: Instant) -> Self {
        let config = if config.is_enabled { config } else { MembersConfig::default() };
        let lists = Lists::new(Arc::clone(&me.signer), config.saved);
        let has_others =
            lists.current().is_none_or(|list| list.members.iter().any(|member| member.key != me.key));
        let comparing_until =
            if lists.is_locked() && has_others { Some(now + COMPARISON_TIMEOUT) } else { None };

        let mut gate = Self {
            is_enabled: config.is_enabled,
            has_unstored_lists: false,
            policies: config.policies.map(|bundle| (policy_hash(&bundle), bundle)),
            connections: BTreeMap::new(),
            exchange: exchange::Exchange::default(),
            admin: admin_node::AdminState::new(seed, now),
            own_request: config.request,
            leaving: None,
            refused_by: None,
            comparing_until,
            view: MembersView::default(),
            needs_update: true,
            next_update: None,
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
        self.next_update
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
        self.needs_update = true;
    }

    /// Handles the end of a connection. `refusal` is the other end's reason, if it has sent one.
    pub fn handle_closed(&mut self, id: ConnectionId, refusal: Option<Refusal>) {
        let Some(connection) = self.connections.remove(&id) else { return };
        self.needs_update = true;

        let Some(refusal) = refusal else { return };
        // A member ignores the refusal of an unlisted key.
        let is_credible = connection.applicant.is_none() || !self.is_admitted();
        if !is_credible {
            return;
        }

        let has_final = self.refused_by.as_ref().is_some_and(|(_, last)| last.code == RefusalCode::NotMember);
        let is_waiting = refusal.code == RefusalCode::AdmissionPending && !self.is_admitted();
        if refusal.code == RefusalCode::NotMember || (is_waiting && !has_final) {
            self.refused_by = Some((connection.name, refusal));
        }
    }

    /// Handles a message on a connection.
    pub fn handle_message(&mut self, id: ConnectionId, message: MembersMessage, now: Instant) {
        self.needs_update = true;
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
        self.needs_update = true;
        match message {
            AdmissionMessage::Request(request) => self.queue_request(from, request),
            AdmissionMessage::Denied { key, denial } if self.admin_node() == Some(from) => {
                self.on_denied(&key, denial);
            }
            AdmissionMessage::Denied { .. } => {}
        }
    }

    /// Asks the admin node to drop this member, and repeats that until the agent stops.
    pub fn leave(&mut self, request: MemberRequest, now: Instant) {
        self.leaving = Some(LeaveRequest { request, next_send: now });
        self.needs_update = true;
    }

    /// Does what follows from the last events and from the time. Returns whether there are outputs.
    pub fn update(&mut self, mesh: &dyn MeshState, now: Instant) -> bool {
        self.refused_by.take_if(|(peer, _)| mesh.has_link(*peer));
        self.needs_update |= self.next_update.is_some_and(|at| at <= now);
        self.needs_update |= self.refusal(mesh) != self.view.refusal.as_ref();

        while take(&mut self.needs_update) {
            if self.comparing_until.is_some_and(|end| end <= now || self.has_lists_of_a_neighbour()) {
                self.comparing_until = None;
            }
            self.next_update = self.comparing_until;

            self.act_as_admin(mesh, now);
            if take(&mut self.has_unstored_lists) {
                self.store_lists();
            }
            self.publish_view(mesh);
            self.review_applicants(now);
            self.repeat_leave(now);
            self.send_inventories();
            self.request_missing(now);
        }
        !self.outputs.is_empty()
    }

    /// Sends this member's request to leave, if that is due.
    fn repeat_leave(&mut self, now: Instant) {
        let Some(mut leaving) = self.leaving.take() else { return };
        let Some(admin_node) = self.admin_node() else { return };

        if leaving.next_send <= now {
            leaving.next_send = now + applicants::REQUEST_INTERVAL;
            self.route(admin_node, AdmissionMessage::Request(leaving.request.clone()));
        }
        self.update_at(leaving.next_send);
        self.leaving = Some(leaving);
    }

    /// Outputs the changed lists for the store, and prepares them for the neighbours. The admin node also
    /// logs the changes.
    fn store_lists(&mut self) {
        self.outputs.push_back(GateOutput::StoreLists(self.lists.stored().clone()));
        self.refused_by = None;
        self.index_lists();

        if let Some(before) = &self.view.list
            && let Some(after) = self.lists.current()
            && (self.view.is_admin || self.is_admin())
        {
            differences::log(before, after);
        }
    }

    /// Updates the view, and outputs it if it has changed.
    fn publish_view(&mut self, mesh: &dyn MeshState) {
        let policies = match &self.policies {
            Some((hash, bundle)) if self.named_policies() == Some(*hash) => Some(Arc::clone(bundle)),
            Some(_) | None => None,
        };
        let with_other_admin = self.neighbours().filter(|neighbour| neighbour.transfer.has_rejected());
        let journal = &self.lists.stored().journal;
        let view = MembersView {
            admin_key: self.lists.admin_key(),
            list: self.lists.current().cloned(),
            policies,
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
        let (_, refusal) = self.refused_by.as_ref()?;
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

    fn is_admitted(&self) -> bool {
        self.lists.admits(self.me.name, &self.me.key)
    }

    const fn note_changed_lists(&mut self) {
        self.has_unstored_lists = true;
        self.needs_update = true;
    }

    fn store_policies(&mut self, hash: PolicyHash, bundle: Arc<PolicyBundle>) {
        self.outputs.push_back(GateOutput::StorePolicies(Arc::clone(&bundle)));
        self.policies = Some((hash, bundle));
        self.needs_update = true;
    }

    fn route(&mut self, to: PeerName, message: AdmissionMessage) {
        if to == self.me.name {
            self.handle_admission(to, message);
        } else {
            self.outputs.push_back(GateOutput::Route(to, message));
        }
    }

    fn update_at(&mut self, at: Instant) {
        self.next_update = Some(self.next_update.map_or(at, |next| next.min(at)));
    }
}
