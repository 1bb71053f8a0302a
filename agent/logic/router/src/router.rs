//! The router: passes events to the topology, the allocator (`ipam`) and the overlay, and joins their outputs in one queue.
//!
//! The agent's event loop calls it. Most handlers pass their event to one of these three *modules*, and call `run_until_idle`,
//! which turns outputs of one module into events of another. Work that takes time for each peer waits until `poll_output`. That
//! method *publishes* the changes: it passes them to the overlay, and outputs the state that the kernel must have.

mod directories;
mod directory;
mod ipam_gossip;
mod ipv6;
mod keys;
mod labels;
mod lockout;
mod members;
mod outside;
mod own_addresses;
mod publish;
mod queries;
mod reachable;
mod rejections;
mod removals;
mod settings;
mod status;
mod unpublished;
mod unstored;

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use weave_ipam::{Answer, Ipam, Mode, ReachablePeer, Request, RequestError, RequestId};
use weave_members::{ConnectionId, Gate};
use weave_paths::{Method, Overlay, Path, ProbeReply, TransportEvent};
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::directory::Entries;
use weave_proto::peer::{
    Digest, DirectoryMessage, Features, IpamUnicast, Message, PodAddress, Refusal, RefusalCode, RoutedBody,
    SpaceMessage, Summary,
};
use weave_proto::{Cidr, PeerName};
use weave_topology::{DialId, LinkId, LinkUp, LookupError, PortState, Reason, Target, Topology};

use self::directories::Directories;
use self::directory::Mesh;
use self::ipam_gossip::IpamGossip;
pub use self::outside::{Roster, RosterStep};
use self::own_addresses::OwnAddresses;
use self::publish::Published;
use self::queries::Queries;
pub use self::queries::Question;
use self::reachable::ReachablePeers;
use self::rejections::RejectionCounters;
use self::removals::Removals;
use self::unpublished::Unpublished;
use self::unstored::Unstored;
use crate::api::{Config, Notice, Output, StoreOp};

/// The id of the router's own request for the node's address. Callers use ids from 1.
const EXPOSE_REQUEST: RequestId = RequestId(0);

/// Topology, allocator and overlay joined. After every call with a time, take outputs from [`Self::poll_output`] until there
/// are none. Call [`Self::handle_timeout`] at the time that [`Self::poll_timeout`] returns.
pub struct Router {
    me: PeerName,
    /// The range that the peers share.
    range: Cidr,
    /// The configured list of founders, or empty.
    seeds: BTreeSet<PeerName>,
    topology: Topology,
    ipam: Ipam,
    overlay: Overlay,
    gate: Gate,
    queries: Queries,
    own_addresses: OwnAddresses,
    ipv6: ipv6::Ipv6State,
    outside: outside::OutsidePeers,
    lockout: lockout::Lockout,
    directories: Directories,
    /// The unanswered requests that give addresses away.
    address_requests: BTreeSet<RequestId>,
    published: Published,
    unpublished: Unpublished,
    outputs: VecDeque<Output>,
    unstored: Unstored,
    ipam_gossip: IpamGossip,
    reachable: ReachablePeers,
    removals: Removals,
    ring_rivals: keys::RingRivals,
    refused: RejectionCounters,
    /// Number of established links that have ended.
    terminations: u64,
}

#[expect(missing_docs, reason = "the names explain the other methods")]
impl Router {
    /// Creates a router from its configuration and stored state.
    ///
    /// # Errors
    /// Returns an error if the stored state contradicts the configuration.
    pub fn new(mut config: Config, seed: u64, now: Instant) -> Result<Self, weave_ipam::RestoreError> {
        let me = config.topology.name;
        config.topology.features = features(&config);
        let known = config.topology.known.iter().map(|peer| peer.name).collect();
        let resumes_tcp = has_needed_tcp(&config);
        let overlay = weave_paths::Config {
            own_features: config.topology.features,
            encryption: config.encryption,
            saved_paths: config.paths,
        };
        let range = config.ipam.range;
        let seeds = match &config.ipam.mode {
            Mode::Seed(seeds) => seeds.clone(),
            Mode::Consensus { .. } | Mode::Decided(_) | Mode::Observer | Mode::Join(_) => BTreeSet::new(),
        };
        let ipam = Ipam::new(config.ipam, config.restored, seed, now)?;
        let mut router = Self {
            gate: Gate::new(config.members, members::local_peer(&config.topology), seed, now),
            directories: Directories::new(me, &config.topology.signer, now),
            me,
            range,
            seeds,
            topology: Topology::new(config.topology, seed, now),
            ipam,
            overlay: Overlay::new(overlay, seed),
            queries: Queries::default(),
            own_addresses: OwnAddresses::default(),
            ipv6: ipv6::Ipv6State::default(),
            outside: outside::OutsidePeers::restore(config.outside),
            lockout: lockout::Lockout::restore(config.trust, now),
            address_requests: BTreeSet::new(),
            published: Published::default(),
            unpublished: Unpublished::new(now),
            outputs: VecDeque::new(),
            unstored: Unstored::default(),
            ipam_gossip: IpamGossip::default(),
            reachable: ReachablePeers::new(known),
            removals: Removals::default(),
            ring_rivals: keys::RingRivals::default(),
            refused: RejectionCounters::default(),
            terminations: 0,
        };
        if resumes_tcp {
            router.topology.resume_tcp(now);
        }
        router.update_outside_peer(me);
        router.pass_outside_peers(now);
        router.request_own_address(now);
        router.run_until_idle(now);
        Ok(router)
    }

    /// Handles a new link. Both ends have sent their hello.
    pub fn handle_link_up(&mut self, up: LinkUp, now: Instant) {
        self.directories.add_link(up.link);
        self.gate.handle_connection(ConnectionId(up.link.0), &up.hello, up.key, now);
        self.topology.handle_link_up(up, now);
        self.run_until_idle(now);
    }

    pub fn handle_link_down(&mut self, link: LinkId, reason: Reason, now: Instant) {
        if let Some(peer) = self.topology.peer_of(link) {
            self.terminations += 1;
            if reason.refused == Some(RefusalCode::Goodbye) {
                self.overlay_for_event(now).handle_agent_stopping(peer, now);
            }
        }
        let refusal = reason.refused.map(|code| Refusal { code, text: reason.text.clone() });
        self.gate.handle_closed(ConnectionId(link.0), refusal);
        self.topology.handle_link_down(link, reason, now);
        self.forget_link(link, now);
        self.run_until_idle(now);
    }

    /// Handles a failed connection attempt.
    pub fn handle_dial_failed(&mut self, dial: DialId, reason: Reason, now: Instant) {
        self.topology.handle_dial_failed(dial, reason, now);
        self.run_until_idle(now);
    }

    /// Handles an inbound connection that was refused.
    pub fn handle_inbound_refused(&mut self, addr: SocketAddr, reason: Reason, now: Instant) {
        self.topology.handle_inbound_refused(addr, reason, now);
        self.run_until_idle(now);
    }

    /// Handles the result of a link's port test.
    pub fn handle_port_test(&mut self, link: LinkId, state: PortState, now: Instant) {
        self.topology.handle_port_test(link, state, now);
        self.run_until_idle(now);
    }

    /// Handles the result of a name lookup.
    pub fn handle_resolved(
        &mut self,
        target: &Target,
        found: Result<Vec<SocketAddr>, LookupError>,
        now: Instant,
    ) {
        self.topology.handle_resolved(target, found, now);
        self.run_until_idle(now);
    }

    pub fn handle_message(&mut self, link: LinkId, message: Message, now: Instant) {
        match (message, self.topology.peer_of(link)) {
            (Message::Members(message), _) => self.gate.handle_message(ConnectionId(link.0), message, now),
            (Message::Ipam(state), Some(from)) => self.on_ipam_state(from, *state, now),
            (Message::Donations(donations), Some(from)) => self.on_donations(from, &donations, now),
            (Message::Directory(message), Some(from)) => {
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                let result = self.directories.names.handle_message(mesh, link, message, now);
                self.count_rejected(from, result);
            }
            (Message::Labels(message), Some(from)) => {
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                if matches!(message, DirectoryMessage::Listing(_)) {
                    self.unpublished.note_listings();
                }
                let result = self.directories.labels.handle_message(mesh, link, message, now);
                self.count_rejected(from, result);
            }
            (Message::Settings(message), Some(from)) => {
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                if matches!(message, DirectoryMessage::Listing(_)) {
                    self.unpublished.note_listings();
                }
                let result = self.directories.settings.handle_message(mesh, link, message, now);
                self.count_rejected(from, result);
            }
            // The link has ended, or is not accepted yet.
            (
                Message::Ipam(_)
                | Message::Donations(_)
                | Message::Directory(_)
                | Message::Labels(_)
                | Message::Settings(_),
                None,
            ) => {}
            (message, from) => {
                if let Message::Digest(Digest { ipam, .. }) | Message::Summary(Summary { ipam, .. }) = message
                    && let Some(from) = from
                {
                    self.ipam.handle_digest(ipam, now);
                    if ipam == self.ipam.digest() {
                        self.ring_rivals.on_same_ring(from);
                    }
                }
                let result = self.topology.handle_message(link, message, now);
                self.count_rejected(from.unwrap_or(self.me), result);
            }
        }
        self.run_until_idle(now);
    }

    /// Handles a transport that is up or down.
    pub fn handle_transport(&mut self, event: TransportEvent, now: Instant) {
        self.overlay_for_event(now).handle_transport(event, now);
    }

    pub fn handle_probe_reply(&mut self, reply: ProbeReply, now: Instant) {
        self.overlay_for_event(now).handle_reply(reply, now);
    }

    /// Handles the source address of the VXLAN packets that a peer without a link sends to this node.
    pub fn handle_vxlan_source(&mut self, peer: PeerName, addr: IpAddr, now: Instant) {
        // A handshake through the mesh can end after a link has come up. Its source may be for another address of this node.
        if self.topology.link_to(peer).is_none() {
            self.overlay_for_event(now).handle_vxlan_source(peer, addr, now);
        }
    }

    /// Handles the new address from which a peer's encrypted packets come.
    pub fn handle_roamed(&mut self, peer: PeerName, addr: IpAddr, now: Instant) {
        self.topology.handle_roamed(peer, addr, now);
        self.run_until_idle(now);
    }

    /// Handles the list of peers to which pods have sent packets since the last call.
    pub fn handle_traffic(&mut self, peers: &[PeerName], now: Instant) {
        self.overlay_for_event(now).handle_traffic(peers, now);
        if self.topology.handle_traffic(peers, now) {
            self.run_until_idle(now);
        }
    }

    /// Handles a probe that the peer has marked as urgent, because its packets to this node may be lost.
    pub fn handle_urgent_probe(&mut self, peer: PeerName, now: Instant) {
        self.overlay_for_event(now).handle_urgent_probe(peer, now);
    }

    /// Handles a probe or a key confirmation that a peer has sent directly, across a NAT or by TCP.
    pub fn handle_contact(&mut self, peer: PeerName, method: Method, now: Instant) {
        self.overlay_for_event(now).handle_contact(peer, method, now);
    }

    /// Handles the list of peers to which this node has relayed packets since the last call.
    pub fn handle_relay_traffic(&mut self, peers: &[PeerName], now: Instant) {
        self.overlay_for_event(now).handle_relay_traffic(peers, now);
    }

    /// Returns the overlay to handle an event. [`Self::poll_output`] publishes the effects.
    const fn overlay_for_event(&mut self, now: Instant) -> &mut Overlay {
        self.unpublished.note_event(now);
        &mut self.overlay
    }

    /// Sends a message of the data plane on a link: a [`SessionOffer`](weave_proto::peer::SessionOffer) or a
    /// [`VxlanSource`](weave_proto::peer::VxlanSource).
    pub fn send_on_link(&mut self, link: LinkId, message: Message) {
        if self.topology.peer_of(link).is_some() {
            self.outputs.push_back(Output::Send { link, message });
        } else {
            self.topology.send_when_admitted(link, message);
        }
    }

    /// Sends a message to another peer through the mesh. It is lost if there is no route.
    pub fn send_routed(&mut self, to: PeerName, body: RoutedBody, now: Instant) {
        self.topology.send_routed(to, body);
        self.run_until_idle(now);
    }

    /// Announces new pods of this node to all peers. Skips those that the peers would ignore: with an invalid name, or an
    /// address that this peer does not own.
    pub fn announce_pods(&mut self, mut pods: Vec<PodAddress>, now: Instant) {
        pods.retain(|pod| pod.has_valid_names() && self.is_owner(self.me, pod));
        self.topology.announce_pods(&pods);
        self.run_until_idle(now);
    }

    /// Sets the names and groups of this node. They must be valid.
    pub fn set_entries(&mut self, entries: Entries, now: Instant) {
        self.directories.names.set_own(&mut Mesh::new(&self.topology, &mut self.outputs), entries);
        self.run_until_idle(now);
    }

    pub fn handle_request(&mut self, id: RequestId, request: Request, now: Instant) {
        if matches!(request, Request::Allocate { .. } | Request::Claim { .. } | Request::Leave) {
            self.address_requests.insert(id);
            if self.topology.duplicate_identity(now).is_some() {
                self.refuse_address_requests(now);
                return self.run_until_idle(now);
            }
        }
        self.ipam.handle_request(id, request, now);
        self.run_until_idle(now);
    }

    /// Cancels a request whose caller has gone.
    pub fn handle_cancel(&mut self, id: RequestId, now: Instant) {
        self.address_requests.remove(&id);
        self.ipam.handle_cancel(id, now);
        self.run_until_idle(now);
    }

    /// Adds targets. With `replace`, removes all others.
    pub fn connect(&mut self, targets: Vec<Target>, replace: bool, now: Instant) {
        self.topology.connect(targets, replace, now);
        self.run_until_idle(now);
    }

    /// Makes the next `connect` dial these targets even in a large mesh. See [`Topology::insist`].
    pub fn insist(&mut self, targets: &[Target]) {
        self.topology.insist(targets);
    }

    pub fn forget(&mut self, targets: &[Target], now: Instant) {
        self.topology.forget(targets, now);
        self.run_until_idle(now);
    }

    /// Handles all timers that have expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        // Probes are sent many times per second, and do not concern the other modules.
        self.overlay_for_event(now).handle_timeout(now);
        let is_other_timer_due = self.next_timeout_besides_probes().is_some_and(|(at, _)| at <= now);
        if !is_other_timer_due {
            return;
        }
        if self.own_addresses.next_request().is_some_and(|at| at <= now) {
            self.request_own_address(now);
            self.unpublished.note_other();
        }
        self.topology.handle_timeout(now);
        self.ipam.handle_timeout(now);
        self.queries.handle_timeout(now);
        self.check_unconfirmed_peers(now);
        self.run_until_idle(now);
    }

    /// Returns the next output. The allocator's peers and the published state are updated here, once for many events,
    /// because that takes time for each peer.
    pub fn poll_output(&mut self) -> Option<Output> {
        loop {
            if let Some(output) = self.unstored.next_output(&mut self.outputs, self.me) {
                return Some(output);
            }
            // The queue is empty. If an event has happened, the next steps turn its changes into further outputs.
            let Some(now) = self.unpublished.last_event() else {
                return self.unstored.take_due(self.topology.is_large(), self.unpublished.last_publication());
            };
            if self.reachable.is_up_to_date() {
                self.publish(now);
            } else {
                self.update_ipam_peers(now);
            }
        }
    }

    /// Returns the time of the next [`Self::handle_timeout`], and its purpose.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let probes = self.overlay.poll_timeout().map(|at| (at, "probe the paths to a peer"));
        let peers =
            self.unpublished.due(self.topology.is_large()).map(|at| (at, "publish changes of other peers"));
        let store = self.unstored.deadline().map(|at| (at, "store changes of other peers"));
        [probes, peers, store, self.next_timeout_besides_probes()]
            .into_iter()
            .flatten()
            .min_by_key(|&(at, _)| at)
    }

    /// Returns the next timer of all modules except the overlay.
    fn next_timeout_besides_probes(&self) -> Option<(Instant, &'static str)> {
        let expose = self.own_addresses.next_request().map(|at| (at, "request the node's own address"));
        let gossip = self.next_ipam_send().map(|at| (at, "send the allocator's state"));
        let queries = self.queries.poll_timeout().map(|at| (at, "repeat or expire a query"));
        let roster =
            self.outside.next_check().map(|at| (at, "ask whether the cluster has saved new addresses"));
        let timers = [
            self.topology.poll_timeout(),
            self.ipam.poll_timeout(),
            expose,
            gossip,
            queries,
            self.directories.poll_timeout(),
            roster,
            self.gate.poll_timeout().map(|at| (at, "exchange member lists, or decide about a new node")),
            self.lockout.next_check().map(|at| (at, "look for peers with a withdrawn secret")),
        ];
        timers.into_iter().flatten().min_by_key(|&(at, _)| at)
    }

    /// Forgets what was to be exchanged on a link that has ended.
    fn forget_link(&mut self, link: LinkId, now: Instant) {
        self.ipam_gossip.drop_link(link);
        self.gate.handle_closed(ConnectionId(link.0), None);
        self.directories.drop_link(link, now);
    }

    /// Returns the links in use with all neighbours.
    fn all_links(&self) -> Vec<LinkId> {
        self.topology.links().map(|(_, link)| link).collect()
    }

    fn is_owner(&self, peer: PeerName, pod: &PodAddress) -> bool {
        self.ipam.owner_of(pod.address.into()) == Some(peer)
    }

    fn request_own_address(&mut self, now: Instant) {
        if self.topology.duplicate_identity(now).is_some() {
            self.own_addresses.on_refused(now);
            return;
        }
        self.own_addresses.on_requested();
        let request = Request::Allocate { key: AttachmentKey::expose(), port: None };
        self.ipam.handle_request(EXPOSE_REQUEST, request, now);
    }

    /// Refuses all open requests that give addresses away if another agent has this identity, because it owns the same ranges.
    fn refuse_address_requests(&mut self, now: Instant) {
        let Some(other) = self.topology.duplicate_identity(now) else { return };
        for request in std::mem::take(&mut self.address_requests) {
            self.ipam.handle_cancel(request, now);
            let result = Err(RequestError::DuplicateIdentity(other.to_owned()));
            self.outputs.push_back(Output::Reply { request, result });
        }
    }

    /// Counts a rejected message by its reason. The link stays up.
    fn count_rejected<E: ToString>(&mut self, from: PeerName, result: Result<(), E>) {
        let Err(error) = result else { return };
        let reason = error.to_string();
        tracing::debug!(peer = %from, reason, "message rejected");
        self.refused.count(from, reason);
    }

    /// Handles the outputs of all modules, which may be events for other modules, until there are none.
    fn run_until_idle(&mut self, now: Instant) {
        loop {
            // The topology first. It may contain a message that the allocator has just sent, which must come after the
            // `Persist` it depends on and before the allocator's next output.
            if let Some(output) = self.topology.poll_output() {
                self.on_topology(output, now);
            } else if let Some(output) = self.ipam.poll_output() {
                self.on_ipam(output, now);
            } else if let Some(output) = self.queries.poll_output() {
                self.on_query(output, now);
            } else if !self.update_gate(now) && !self.sync_modules(now) {
                break;
            }
        }
        self.send_ipam_changes(now);
        self.list_ipv6_range();
        let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
        self.directories.sync(mesh, now);
        self.unpublished.note_event(now);
        if self.ipam.removed().is_some() && self.removals.note_own() {
            self.outputs.push_back(Output::Rejoin);
        }
    }

    /// Informs the topology of changes in the allocator. Returns whether there were any.
    fn sync_modules(&mut self, now: Instant) -> bool {
        self.topology.set_ipam_digest(self.ipam.digest());
        self.update_ring_keys();
        let has_forgotten_peers = self.apply_removals(now);
        let has_new_info = self.update_local_info(now);
        let has_asked = self.check_unsaved_addresses(now);
        let has_returned = self
            .topology
            .maybe_cut_off_until()
            .is_some_and(|until| self.ipam.handle_possible_absence(until, now));
        has_forgotten_peers || has_new_info || has_asked || has_returned
    }

    /// Passes what the allocator knows about this peer to the topology. Returns whether it has changed.
    fn update_local_info(&mut self, now: Instant) -> bool {
        let universe = self.ipam.universe_id();
        let founders = self.ipam.expected_founders();
        let Some(info) = self.own_addresses.take_changed_info(universe, founders) else { return false };
        self.topology.set_local_info(info, now);
        true
    }

    /// Passes the changed peers to the allocator and the directory, and notes them for the next publication.
    fn update_ipam_peers(&mut self, now: Instant) {
        let mut has_changed = false;
        for name in self.reachable.take_outdated() {
            let peer = self.topology.peer(name).filter(|peer| peer.reachable && name != self.me);
            let reachable = peer.map(|peer| ReachablePeer { free: peer.advertisement.free });
            has_changed |= self.reachable.update(name, reachable);
            self.unpublished.note_peer(name);
            self.update_outside_peer(name);
            self.review_lockout(name);
            let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
            self.directories.update_peer(mesh, name, now);
        }
        let has_new_outside = self.pass_outside_peers(now);
        if has_changed {
            self.ipam.set_expected_peers(self.topology.expected_peers());
            self.ipam.handle_peers(self.reachable.all().clone(), now);
        }
        if has_changed || has_new_outside {
            self.run_until_idle(now);
        }
    }

    /// Forgets the peers that were removed for good. A reachable one is kept until it has learned of its removal and leaves.
    /// Returns whether a peer was forgotten.
    fn apply_removals(&mut self, now: Instant) -> bool {
        let new = self.removals.take_new(self.ipam.digest(), || {
            let mut removed = self.ipam.removed_peers();
            // This peer itself always counts as reachable.
            removed.retain(|&peer| !self.topology.is_reachable(peer));
            removed
        });
        if new.is_empty() {
            return false;
        }
        for &peer in &new {
            self.topology.remove_peer(peer, "this peer was removed from the mesh for good", now);
        }
        self.persist(StoreOp::ForgetPeers(new));
        self.unpublished.note_other();
        true
    }

    fn on_topology(&mut self, output: weave_topology::Output, now: Instant) {
        use weave_topology::Output as Event;
        match output {
            Event::Hello(hello) => self.outputs.push_back(Output::Hello(hello)),
            Event::Send { link, message } => self.send_for_topology(link, message),
            Event::Dial { dial, addr } => self.outputs.push_back(Output::Dial { dial, addr }),
            Event::DialTcp { dial, target } => self.outputs.push_back(Output::DialTcp { dial, target }),
            Event::Punch(punch) => self.outputs.push_back(Output::Punch(punch)),
            Event::Watch(link, watch) => self.outputs.push_back(Output::Watch(link, watch)),
            Event::Resolve(target) => self.outputs.push_back(Output::Resolve(target)),
            Event::Close { link, refusal } => {
                self.forget_link(link, now);
                self.outputs.push_back(Output::Close { link, refusal });
            }
            Event::PersistTargets(targets) => {
                self.persist(StoreOp::Targets(targets));
                self.unpublished.note_other();
            }
            Event::PersistPeers(mut peers) => {
                // A neighbour that does not know of a removal yet may still send the removed peer's advertisement.
                peers.retain(|peer| !self.removals.is_forgotten(peer.name));
                self.persist(StoreOp::Peers(peers));
            }
            Event::PeersGivenUp(peers) => self.on_peers_given_up(peers),
            Event::PeersChanged(peers) => {
                self.reachable.invalidate(peers);
                self.removals.invalidate();
            }
            Event::KeyForgotten(peer) => self.on_key_forgotten(peer),
            Event::LinksChanged => self.unpublished.note_other(),
            Event::IpamDiffers { link } => self.on_ipam_differs(link, now),
            // Another agent with this identity may give away the same addresses. The sender asks another peer.
            Event::Space(IpamUnicast { body: SpaceMessage::SpaceRequest { .. }, .. })
                if self.topology.duplicate_identity(now).is_some() => {}
            Event::Space(message) => self.on_space_message(message.src, message.body, now),
            Event::Handshake { from, message } => self.on_handshake(from, message, now),
            Event::RosterCheck { from, check } => self.on_roster_check(from, check, now),
            Event::Admission { from, message } => self.gate.handle_admission(from, message),
            Event::Query(message) => self.queries.handle_message(message.src, message.body, now),
            Event::Offer { link, from, offer } => {
                self.outputs.push_back(Output::Offer { link, peer: from, offer });
            }
            Event::Terms { from, terms } => {
                self.overlay.handle_terms(from, terms, now);
                self.unpublished.note_other();
            }
            Event::VxlanSource { from, addr } => {
                self.overlay.handle_vxlan_source(from, addr, now);
                self.unpublished.note_other();
            }
            Event::Ipv6Range { from, range } => self.on_ipv6_range(from, range),
            Event::PodAddresses { src, pods } => self.on_pod_addresses(src, pods),
            Event::Notify(notice) => {
                if matches!(notice, weave_topology::Notice::DuplicateIdentity(_)) {
                    self.refuse_address_requests(now);
                }
                self.outputs.push_back(Output::Notify(Notice::Topology(notice)));
            }
        }
    }

    fn send_for_topology(&mut self, link: LinkId, message: Message) {
        // Member lists are compared together with the advertisements, so they wake no idle link.
        if matches!(message, Message::Summary(_)) {
            self.gate.repeat_inventory(ConnectionId(link.0));
        }
        self.outputs.push_back(Output::Send { link, message });
    }

    fn on_pod_addresses(&mut self, src: PeerName, mut pods: Vec<PodAddress>) {
        // A member must not claim the addresses of other nodes' pods.
        pods.retain(|pod| self.is_owner(src, pod));
        if !pods.is_empty() {
            self.outputs.push_back(Output::PodAddresses(pods));
        }
    }

    fn on_space_message(&mut self, from: PeerName, message: SpaceMessage, now: Instant) {
        if let SpaceMessage::SpaceGranted { state, .. } = &message
            && let refused @ Err(_) = self.check_signers(&keys::signers(state), now)
        {
            return self.count_rejected(from, refused);
        }
        let result = self.ipam.handle_directed(from, message, now);
        self.count_rejected(from, result);
    }

    /// Forgets peers that have been unreachable for so long that the topology no longer dials them.
    fn on_peers_given_up(&mut self, mut peers: Vec<PeerName>) {
        // Keep the paths to owners of addresses, because their pods may still run.
        let ranges = self.ipam.ranges();
        peers.retain(|peer| !ranges.contains_key(peer));
        self.topology.forget_peers(&peers);
        if !peers.is_empty() {
            self.reachable.invalidate(peers.iter().copied());
            self.persist(StoreOp::ForgetPeers(peers));
        }
    }

    fn on_ipam(&mut self, output: weave_ipam::Output, now: Instant) {
        use weave_ipam::Output as Event;
        match output {
            Event::Persist(ops) => {
                self.outputs.push_back(Output::Persist(ops.into_iter().map(StoreOp::Ipam).collect()));
            }
            Event::Gossip { received_from, .. } => self.ipam_gossip.mark_changed(received_from),
            Event::GossipTo { peer, .. } => self.ipam_gossip.mark_behind(peer),
            Event::Directed { to, body } => {
                // Without a route the message is lost, and the allocator asks another peer later.
                let message = IpamUnicast { src: self.me, dst: to, hops_left: IpamUnicast::MAX_HOPS, body };
                let _ = self.topology.send_unicast(message, Message::Directed);
            }
            Event::Reply { request: EXPOSE_REQUEST, result } => {
                match result {
                    Ok(Answer::Allocated { allocation, .. }) => {
                        self.own_addresses.on_assigned(allocation.address)
                    }
                    Ok(_) | Err(_) => self.own_addresses.on_refused(now),
                }
                self.unpublished.note_other();
            }
            Event::Reply { request, result } => {
                self.address_requests.remove(&request);
                if result.as_ref().is_ok_and(changes_node_addresses) {
                    self.unpublished.note_other();
                }
                self.outputs.push_back(Output::Reply { request, result });
            }
            Event::RangesChanged => {
                self.unpublished.note_ranges();
                // Labels count only for the addresses of the peer that lists them.
                if !self.directories.labels.listings().is_empty() {
                    self.outputs.push_back(Output::LabelsChanged);
                }
            }
            Event::Lost(allocations) => {
                if allocations.iter().any(|lost| lost.key == AttachmentKey::expose()) {
                    self.own_addresses.on_lost(now);
                }
                self.outputs.push_back(Output::Lost(allocations));
            }
            Event::FreeHint(free) => self.own_addresses.set_free(free),
            Event::Notify(notice) => {
                if matches!(notice, weave_ipam::Notice::OwnRanges(_)) {
                    self.unpublished.note_urgent();
                }
                self.outputs.push_back(Output::Notify(Notice::Ipam(notice)));
            }
        }
    }

    fn persist(&mut self, op: StoreOp) {
        self.outputs.push_back(Output::Persist(vec![op]));
    }
}

/// Returns whether the last run seems to have dialled TCP, which carries only the method `quic`.
fn has_needed_tcp(config: &Config) -> bool {
    let by_quic = config.paths.iter().filter(|saved| saved.path == Some(Path::direct(Method::Quic)));
    let peers: BTreeSet<_> = by_quic.map(|saved| saved.peer).collect();
    // A hub has such paths, too, but to peers that use TCP themselves.
    config
        .topology
        .known
        .iter()
        .any(|peer| peers.contains(&peer.name) && !peer.features.has(Features::USES_TCP))
}

/// Returns the features of the data plane, and those that follow from the configuration.
fn features(config: &Config) -> Features {
    let mut features = config.topology.features.with(Features::REQUIRED);
    if config.members.is_enabled {
        features = features.with(Features::MEMBERS);
    }
    let works_without_link = if config.encryption.required {
        features = features.with(Features::ENCRYPT);
        // With trusted subnets, two peers must agree whether to encrypt. Only a link carries that message.
        features.has(Features::SLEEVE) && config.encryption.trusted.is_empty()
    } else {
        features.has(Features::FASTDP)
    };
    // A sparse peer has only a few links in a large mesh.
    let is_sparse = works_without_link && config.topology.discovery && config.topology.conn_limit.is_some();
    if is_sparse { features.with(Features::SPARSE) } else { features }
}

fn changes_node_addresses(answer: &Answer) -> bool {
    match answer {
        Answer::Allocated { allocation, .. } => allocation.key.is_reserved(),
        Answer::Freed(allocations) => allocations.iter().any(|allocation| allocation.key.is_reserved()),
        Answer::Found(_) | Answer::Removed { .. } => false,
    }
}
