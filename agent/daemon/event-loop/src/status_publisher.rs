//! Publishes the agent's state for `weave status`.
//!
//! The event loop calls the publisher after each turn. A caller whose request was answered sees its change in
//! the status at once. All other changes are published at a limited rate. Changes of *figures*, such as
//! round-trip times, have a lower rate. The list of peers is costly, so it is never updated for an address
//! request. With very many links, each update reads only a portion of them.
//!
//! In a large mesh, the published status is *brief*: it lacks the peers and the targets. It is also updated
//! rarely while pods can be attached. The *complete* status is computed only when a caller asks for it
//! ([`weave_status::complete_status`]).

mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{mpsc, watch};
use weave_dataplane::driver::DataplaneStats;
use weave_members::MembersView;
use weave_os::time::unix_time;
use weave_proto::local::status::{
    AbsentPeer, EncryptionStatus, IpamStatus, MethodStatus, NodeStatus, ReceivedTraffic, RouterStatus, Status,
};
use weave_proto::peer::is_large_mesh;
use weave_proto::{Names, PeerName};
use weave_reporting::notes::ProblemKind;
use weave_router::Router;
use weave_status::last_seen::LastSeen;
use weave_status::problems::{Problem, ProblemTracker, Problems};
use weave_status::traffic::TrafficTotal;
use weave_status::{AllocationNamer, StatusReceiver, StatusRequest, StatusSnapshot, encryption, membership};
use weave_topology::LinkLists;

use self::schedule::{Changed, Schedule};

/// Capacity of the queue of requests for the complete status. Further callers wait.
const MAX_REQUESTS: usize = 64;

/// The part of the status that never changes while the agent runs.
#[derive(Debug, Clone)]
pub struct StaticStatus {
    /// The ports that remedies name.
    pub names: &'static Names,
    /// The UDP port of the control plane.
    pub port: u16,
    /// The TCP port on which the agent accepts links.
    pub tcp_port: Option<u16>,
    pub discovery: bool,
    pub conn_limit: Option<u32>,
    /// What is encrypted, and who can join.
    pub encryption: EncryptionStatus,
    pub warnings: Vec<String>,
}

/// Collects the state of all modules and publishes it.
pub struct StatusPublisher {
    /// The first status. Each update takes the peer's name, the version, the start time and the member list
    /// from it.
    base: Status,
    fixed: StaticStatus,
    node: watch::Receiver<NodeStatus>,
    pub(super) notes: watch::Receiver<BTreeMap<ProblemKind, String>>,
    status: watch::Sender<StatusSnapshot>,
    /// Requests for the complete status. Pass each to [`Self::add_request`].
    pub(super) requests: mpsc::Receiver<StatusRequest>,
    request_sender: mpsc::Sender<StatusRequest>,
    /// The callers that get the next complete status.
    callers: Vec<StatusRequest>,
    is_brief: bool,
    schedule: Schedule,
    stats: Option<DataplaneStats>,
    links: LinkLists,
    last_seen: LastSeen,
    deleted_nodes: BTreeSet<PeerName>,
    problems: ProblemTracker,
    vxlan_total: TrafficTotal,
    tunnel_total: TrafficTotal,
    namer: Option<Arc<dyn AllocationNamer>>,
}

impl StatusPublisher {
    /// Returns a publisher and the receiver of its status. `base` is the first status, and `notes` are the
    /// problems that tasks raise.
    pub fn new(
        base: Status,
        fixed: StaticStatus,
        node: watch::Receiver<NodeStatus>,
        notes: watch::Receiver<BTreeMap<ProblemKind, String>>,
    ) -> (Self, StatusReceiver) {
        let (status, reader) = watch::channel(StatusSnapshot::starting(base.clone()));
        let problems = ProblemTracker::new(fixed.names);
        let (request_sender, requests) = mpsc::channel(MAX_REQUESTS);
        let publisher = Self {
            base,
            fixed,
            node,
            notes,
            status,
            requests,
            request_sender,
            callers: Vec::new(),
            is_brief: false,
            schedule: Schedule::new(),
            stats: None,
            links: LinkLists::default(),
            last_seen: LastSeen::default(),
            deleted_nodes: BTreeSet::new(),
            problems,
            vxlan_total: TrafficTotal::default(),
            tunnel_total: TrafficTotal::default(),
            namer: None,
        };
        (publisher, reader)
    }

    #[must_use]
    pub fn with_names(self, namer: Arc<dyn AllocationNamer>) -> Self {
        Self { namer: Some(namer), ..self }
    }

    #[must_use]
    pub fn with_last_seen(self, last_seen: LastSeen) -> Self {
        Self { last_seen, ..self }
    }

    pub(super) fn mark_changed(&mut self) {
        self.schedule.mark(Changed::State);
    }

    pub(super) fn mark_notes_changed(&mut self) {
        self.schedule.mark(Changed::Notes);
    }

    pub(super) fn mark_figures_changed(&mut self) {
        self.schedule.mark(Changed::Figures);
    }

    pub(super) fn set_stats(&mut self, stats: DataplaneStats) {
        self.stats = Some(stats);
        self.mark_changed();
    }

    pub(super) fn set_members(&mut self, view: &MembersView) {
        self.base.membership = membership::status(view).map(Arc::new);
        self.mark_changed();
    }

    pub(super) fn set_deleted_nodes(&mut self, peers: BTreeSet<PeerName>) {
        self.deleted_nodes = peers;
        self.mark_changed();
    }

    pub(super) fn add_request(&mut self, request: StatusRequest) {
        self.callers.push(request);
    }

    pub(super) const fn is_brief(&self) -> bool {
        self.is_brief
    }

    /// Returns the time of the next update, if something has changed since the last one or a caller waits.
    pub(super) fn due(&self) -> Option<Instant> {
        earliest(self.update_due(), self.answer_due())
    }

    /// Returns the time of the next update. `None` if nothing has changed.
    fn update_due(&self) -> Option<Instant> {
        if self.is_brief {
            self.schedule.brief_update_due(&self.node, &self.status)
        } else {
            self.schedule.complete_update_due(&self.links)
        }
    }

    /// Returns when to answer the callers. `None` if no caller waits.
    fn answer_due(&self) -> Option<Instant> {
        if self.callers.is_empty() { None } else { self.schedule.answer_due() }
    }

    /// Publishes the status if an update is due, and answers the callers if that is due. Returns whether it
    /// has published.
    pub(super) fn publish_if_due(&mut self, router: &Router, now: Instant) -> bool {
        let is_due = !self.schedule.has_updated() || self.due().is_some_and(|at| at <= now);
        if is_due {
            self.publish(router, now);
        }
        if self.answer_due().is_some_and(|at| at <= now) {
            self.answer(router, now);
        }
        is_due
    }

    pub(super) fn publish(&mut self, router: &Router, now: Instant) {
        if self.schedule.has_changes() {
            self.links.mark_changed();
        }

        let begun = Instant::now();
        let other_peers = router.topology().peers().count() - 1;
        self.is_brief = is_large_mesh(other_peers);
        let mut document =
            Status { router: self.router_status(router, now), ..self.without_mesh(router, now) };
        if let Some(ipam) = &document.ipam {
            self.last_seen.update(&ipam.shares, unix_time());
            document.router.absent_peers = self.absent_peers(router, ipam);
        }

        let snapshot = if self.is_brief {
            let raised = self.raised(router);
            let found = self.problems.update_brief(&mut document, raised, unix_time());
            StatusSnapshot::brief(document, found, self.request_sender.clone())
        } else {
            let found = self.complete(&mut document, router, now);
            StatusSnapshot::complete(document, found)
        };

        // A problem about dropped packets ends only in a later update, so one must follow even without a
        // change.
        let remaining = if self.problems.awaits_end_of_drops() { Changed::Figures } else { Changed::Nothing };
        self.status.send_replace(snapshot.with_names(self.namer.clone()));
        self.schedule.note_update(now, begun.elapsed(), remaining);
    }

    /// Completes the status that was just published, and sends it to all callers.
    fn answer(&mut self, router: &Router, now: Instant) {
        let begun = Instant::now();
        let mut document = Status::clone(&self.status.borrow());
        self.links.mark_changed();
        self.complete(&mut document, router, now);
        let document = Arc::new(document);
        for caller in self.callers.drain(..) {
            // Sending fails only if the caller has gone.
            let _ = caller.send(Arc::clone(&document));
        }
        self.schedule.note_answer(now, begun.elapsed());
    }

    /// Publishes the current addresses, but keeps the last lists of peers and problems.
    pub(super) fn publish_addresses(&mut self, router: &Router, now: Instant) {
        let mut document = self.without_mesh(router, now);
        let raised = self.raised(router);
        self.status.send_modify(|snapshot| {
            let last = snapshot.make_mut();
            document.router = std::mem::take(&mut last.router);
            document.problems = std::mem::take(&mut last.problems);
            *last = document;
            snapshot.found = self.problems.update_readiness(last, raised);
        });
    }

    /// Returns the router's status without peers and targets.
    fn router_status(&self, router: &Router, now: Instant) -> RouterStatus {
        let mut connections = router.connections(self.node.borrow().mtu, now);
        for connection in &mut connections {
            if let Some(peer) = connection.peer {
                self.add_session(peer, connection.method.as_mut());
            }
        }

        RouterStatus {
            port: self.fixed.port,
            tcp_port: self.fixed.tcp_port,
            nat: router.nat(),
            discovery: self.fixed.discovery,
            conn_limit: self.fixed.conn_limit,
            encryption: self.fixed.encryption,
            plaintext_peers: router.plaintext_peers(),
            targets: Vec::new(),
            peers: Vec::new(),
            absent_peers: Vec::new(),
            terminations: router.terminations(),
            refused: router.refused(),
            connections,
        }
    }

    /// Adds the peers, the targets and the problems, and returns the problems.
    fn complete(&mut self, document: &mut Status, router: &Router, now: Instant) -> Problems {
        let mut peers = router.peers(document.node.mtu, now);
        for peer in &mut peers {
            self.add_session(peer.name, peer.method.as_mut());
        }

        let links_of = |peer| router.topology().links_of(peer);
        self.links.update(&mut peers, links_of);
        // One call reads only a portion of the links. In a large mesh no later update reads the rest, so read
        // a second portion now. Two portions hold the links of the largest mesh.
        if self.is_brief && self.links.is_outdated() {
            self.links.update(&mut peers, links_of);
        }

        document.router.peers = peers;
        document.router.targets = router.targets();
        let raised = self.raised(router);
        self.problems.update(document, raised, unix_time())
    }

    /// Returns the problems that other modules have found.
    fn raised(&self, router: &Router) -> Vec<Problem> {
        let mut raised = Vec::new();
        for text in &self.fixed.warnings {
            raised.push(Problem::new(ProblemKind::Options, text));
        }
        for (&kind, note) in self.notes.borrow().iter() {
            // Each option has its own line in that note, and is a problem of its own.
            if kind == ProblemKind::Options {
                raised.extend(note.lines().map(|line| Problem::new(kind, line)));
            } else {
                raised.push(Problem::new(kind, note));
            }
        }

        let is_locked = membership::is_locked(router.members());
        if let Some(peers) = router.plaintext_peers()
            && let Some(text) = encryption::warning(&peers, is_locked)
        {
            raised.push(Problem::new(ProblemKind::PlaintextPeers, text));
        }
        for text in router.warnings() {
            raised.push(Problem::new(ProblemKind::MeshConflict, text));
        }
        raised
    }

    fn absent_peers(&self, router: &Router, ipam: &IpamStatus) -> Vec<AbsentPeer> {
        let mut absent = Vec::new();
        for share in ipam.shares.iter().filter(|share| !share.reachable) {
            let saved = router.topology().known_peer(share.peer);
            absent.push(AbsentPeer {
                name: share.peer,
                overlay: saved.and_then(|peer| peer.overlay),
                underlay: saved.and_then(|peer| peer.underlay).map(|address| address.ip()),
                last_seen: self.last_seen.of(share.peer),
            });
        }
        absent
    }

    /// Adds the state of the encrypted session to the status of a peer's path.
    fn add_session(&self, peer: PeerName, method: Option<&mut MethodStatus>) {
        if let Some(stats) = &self.stats
            && let Some(method) = method
        {
            method.session = stats.sessions.get(&peer).copied();
        }
    }

    fn received(&mut self, node: &NodeStatus) -> BTreeMap<String, ReceivedTraffic> {
        let mut totals = BTreeMap::from([("vxlan".to_owned(), self.vxlan_total.update(&node.vxlan_peers))]);
        if let Some(stats) = &self.stats {
            totals.insert("tunnel".to_owned(), self.tunnel_total.update(&stats.tunnels.peers));
        }
        totals
    }

    /// Returns the status without the router's part and the problems.
    fn without_mesh(&mut self, router: &Router, now: Instant) -> Status {
        let mut node = self.node.borrow_and_update().clone();
        let attached = router.ipam().allocations().filter(|allocation| allocation.port.is_some());
        let containers: BTreeSet<_> = attached.map(|allocation| &allocation.key.container).collect();
        node.pods = containers.len() as u64;

        let mut ipam = router.ipam_status(now);
        for share in &mut ipam.shares {
            share.node_deleted = !share.reachable && self.deleted_nodes.contains(&share.peer);
        }
        Status {
            ipam: Some(ipam),
            received: self.received(&node),
            node,
            tunnels: self.stats.as_ref().map(|stats| stats.tunnels.clone()),
            ..self.base.clone()
        }
    }
}

/// Returns the earlier of two deadlines.
pub(super) fn earliest(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        _ => first.or(second),
    }
}
