//! The control plane: passes events to the topology, the allocator (`ipam`) and the overlay, and joins their outputs
//! in one queue.
//!
//! The agent's event loop calls it. Most handlers pass their event to one of these three *modules*, and call
//! `run_until_idle`, which turns outputs of one module into events of another. Work that takes time for each
//! peer waits until `poll_output`. That method *publishes* the changes: it passes them to the overlay, and
//! outputs the state that the kernel must have.

mod containers;
mod data_plane;
mod directories;
mod directory;
mod exits;
mod features;
mod ipam_gossip;
mod ipam_outputs;
mod ipv6;
mod keys;
mod labels;
mod lockout;
mod members;
mod mesh_size;
mod messages;
mod method_status;
mod nicknames;
mod outside;
mod own_addresses;
mod publish;
mod queries;
mod reachable;
mod rejections;
mod removals;
mod replicated;
mod requests;
mod roster_checks;
mod settings;
mod signers;
mod snapshot;
mod status;
mod timers;
mod topology_outputs;
mod unlinked;
mod unpublished;
mod unstored;
mod warnings;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Instant;

use weave_ipam::{Ipam, Mode, ReachablePeer, RequestId};
use weave_members::{ConnectionId, Gate};
use weave_paths::Overlay;
use weave_proto::peer::directory::Entries;
use weave_proto::peer::{Message, PodAddress, Refusal, RefusalCode, RoutedBody};
use weave_proto::{Cidr, Ipv6Prefix, PeerName};
use weave_topology::{DialId, LinkId, LinkUp, LookupError, PortState, Reason, Target, Topology};

pub use self::containers::PeerContainers;
use self::directories::Directories;
use self::directory::Mesh;
use self::ipam_gossip::IpamGossip;
use self::mesh_size::MeshSize;
pub use self::outside::{Roster, RosterStep};
use self::own_addresses::OwnAddresses;
use self::publish::Published;
pub use self::queries::Question;
use self::queries::{Queries, QueryOutput};
use self::reachable::ReachablePeers;
use self::rejections::RejectionCounters;
use self::removals::Removals;
use self::unpublished::Unpublished;
use self::unstored::Unstored;
use crate::api::{Config, Output, StoreOp};
use crate::node::UnlinkedPeer;

/// Topology, allocator and overlay joined. After every call with a time, take outputs from
/// [`Self::poll_output`] until there are none. Call [`Self::handle_timeout`] at the time that
/// [`Self::poll_timeout`] returns.
pub struct ControlPlane {
    me: PeerName,
    /// The range that the peers share.
    range: Cidr,
    /// The configured list of founders, or empty.
    seeds: BTreeSet<PeerName>,
    /// Knows the peers and their links, and decides which to dial.
    topology: Topology,
    ipam: Ipam,
    /// Selects the path of the pods' packets to each peer.
    overlay: Overlay,
    /// Keeps the member list of a locked mesh, and decides which connections it admits.
    gate: Gate,
    queries: Queries,
    own_addresses: OwnAddresses,
    ipv6_prefix: Option<Ipv6Prefix>,
    /// The machines that belong to the mesh, but not to its Kubernetes cluster.
    outside: outside::OutsidePeers,
    roster_checks: roster_checks::RosterChecks,
    /// The peers whose cluster secret may no longer be accepted.
    lockout: lockout::Lockout,
    /// The names, labels and settings of all peers.
    directories: Directories,
    /// The unanswered requests that give addresses away.
    address_requests: BTreeSet<RequestId>,
    /// The results of the last publication, with which the next one is compared.
    published: Published,
    /// The peers without a link, as the data plane knows them.
    unlinked: BTreeMap<PeerName, UnlinkedPeer>,
    /// The changes for the next publication.
    unpublished: Unpublished,
    outputs: VecDeque<Output>,
    /// The changes of the store that wait until an output depends on them.
    unstored: Unstored,
    ipam_gossip: IpamGossip,
    reachable: ReachablePeers,
    removals: Removals,
    ring_rivals: keys::RingRivals,
    rejections: RejectionCounters,
    /// Number of established links that have ended.
    terminations: u64,
}

/// An output of a module, which the control plane passes to another module or to its own queue.
enum ModuleOutput {
    Topology(weave_topology::Output),
    Ipam(weave_ipam::Output),
    Query(QueryOutput),
}

impl ControlPlane {
    /// Creates a control plane from its configuration and stored state. `seed` initializes its random numbers.
    ///
    /// # Errors
    /// Returns an error if the stored state contradicts the configuration.
    pub fn new(mut config: Config, seed: u64, now: Instant) -> Result<Self, weave_ipam::RestoreError> {
        let me = config.topology.name;
        config.topology.features = features::advertised(&config);
        let known = config.topology.known.iter().map(|peer| peer.name).collect();
        let resumes_tcp = features::has_needed_tcp(&config);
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

        let mut control_plane = Self {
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
            ipv6_prefix: None,
            outside: outside::OutsidePeers::restore(config.outside),
            roster_checks: roster_checks::RosterChecks::default(),
            lockout: lockout::Lockout::restore(config.trust, now),
            address_requests: BTreeSet::new(),
            published: Published::default(),
            unlinked: BTreeMap::new(),
            unpublished: Unpublished::new(now),
            outputs: VecDeque::new(),
            unstored: Unstored::default(),
            ipam_gossip: IpamGossip::default(),
            reachable: ReachablePeers::new(known),
            removals: Removals::default(),
            ring_rivals: keys::RingRivals::default(),
            rejections: RejectionCounters::default(),
            terminations: 0,
        };

        if resumes_tcp {
            control_plane.topology.resume_tcp(now);
        }
        control_plane.update_outside_peer(me);
        control_plane.pass_outside_peers(now);
        control_plane.request_own_address(now);
        control_plane.run_until_idle(now);
        Ok(control_plane)
    }

    /// Handles a new link. Both ends have sent their hello.
    pub fn handle_link_up(&mut self, up: LinkUp, now: Instant) {
        self.directories.add_link(up.link);
        self.gate.handle_connection(ConnectionId(up.link.0), &up.hello, up.key, now);
        self.topology.handle_link_up(up, now);
        self.run_until_idle(now);
    }

    /// Handles the end of a link, or of a connection that waited to become one.
    pub fn handle_link_down(&mut self, link: LinkId, reason: Reason, now: Instant) {
        if let Some(peer) = self.topology.peer_of(link) {
            self.terminations += 1;
            if reason.refusal_code() == Some(RefusalCode::Goodbye) {
                self.overlay_for_event(now).handle_agent_stopping(peer, now);
            }
        }

        let refusal = reason.refusal_code().map(|code| Refusal { code, text: reason.text.clone() });
        self.topology.handle_link_down(link, reason, now);
        self.forget_link(link, refusal, now);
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

    /// Sends a message of the data plane on a link: a step of a handshake, or the source address of VXLAN
    /// packets. If the connection still waits for admission, so does the message.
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

    /// Announces new pods of this node to all peers. Skips those that the peers would ignore: with an invalid
    /// name, or an address that this peer does not own.
    pub fn announce_pods(&mut self, mut pods: Vec<PodAddress>, now: Instant) {
        pods.retain(|pod| pod.has_valid_names() && self.is_owner(self.me, pod));
        self.topology.announce_pods(&pods);
        self.run_until_idle(now);
    }

    /// Sets the multicast groups of this node. They must be valid.
    pub fn set_entries(&mut self, entries: Entries, now: Instant) {
        self.directories.names.set_own(&mut Mesh::new(&self.topology, &mut self.outputs), entries);
        self.update_old_listings();
        self.run_until_idle(now);
    }

    /// Adds targets to dial.
    pub fn add_targets(&mut self, targets: Vec<Target>, now: Instant) {
        self.topology.add_targets(targets, now);
        self.run_until_idle(now);
    }

    /// Sets the targets to dial, and removes all others.
    pub fn replace_targets(&mut self, targets: Vec<Target>, now: Instant) {
        self.topology.replace_targets(targets, now);
        self.run_until_idle(now);
    }

    /// Has these targets dialled even in a large mesh, where a peer dials only a sample. Call it before
    /// adding them. See [`Topology::exempt_from_sample`].
    pub fn exempt_from_sample(&mut self, targets: &[Target]) {
        self.topology.exempt_from_sample(targets);
    }

    /// Removes targets. Their links stay up.
    pub fn forget(&mut self, targets: &[Target], now: Instant) {
        self.topology.remove_targets(targets, now);
        self.run_until_idle(now);
    }

    /// Returns the next output. The allocator's peers and the published state are updated here, once for many
    /// events, because that takes time for each peer.
    pub fn poll_output(&mut self) -> Option<Output> {
        loop {
            if let Some(output) = self.unstored.next_output(&mut self.outputs, self.me) {
                return Some(output);
            }

            let now = self.unpublished.latest_time();
            if !self.unpublished.has_event() {
                return self.unstored.take_due(MeshSize::of(&self.topology), now);
            }
            // Both steps may queue outputs. Publishing comes last, and clears the event.
            if self.reachable.is_up_to_date() {
                self.publish(now);
            } else {
                self.update_changed_peers(now);
            }
        }
    }

    /// Forgets what was to be exchanged on a link that has ended. The gate may show the `refusal` in the
    /// status.
    fn forget_link(&mut self, link: LinkId, refusal: Option<Refusal>, now: Instant) {
        self.ipam_gossip.drop_link(link);
        self.gate.handle_closed(ConnectionId(link.0), refusal);
        self.directories.drop_link(link, now);
    }

    /// Returns the links in use with all neighbours.
    fn all_links(&self) -> Vec<LinkId> {
        self.topology.links().map(|(_, link)| link).collect()
    }

    fn is_owner(&self, peer: PeerName, pod: &PodAddress) -> bool {
        self.ipam.owner_of(pod.address.into()) == Some(peer)
    }

    /// Counts a message if the result says that it was rejected.
    fn note_if_rejected<E: Display>(&mut self, from: PeerName, result: Result<(), E>) {
        if let Err(error) = result {
            self.note_rejected(from, &error);
        }
    }

    /// Counts a rejected message by its reason. The link stays up.
    fn note_rejected(&mut self, from: PeerName, error: &dyn Display) {
        let reason = error.to_string();
        tracing::debug!(peer = %from, reason, "message rejected");
        self.rejections.count(from, reason);
    }

    /// Handles the outputs of all modules, which may be events for other modules, until there are none.
    fn run_until_idle(&mut self, now: Instant) {
        loop {
            while let Some(output) = self.poll_modules() {
                self.on_module_output(output, now);
            }
            // The gate's outputs are handled before the modules learn of each other's changes.
            let had_gate_outputs = self.update_gate(now);
            if had_gate_outputs {
                continue;
            }
            let has_changed = self.sync_modules(now);
            if !has_changed {
                break;
            }
        }
        self.finish_event(now);
    }

    fn poll_modules(&mut self) -> Option<ModuleOutput> {
        // The topology first. It may contain a message that the allocator has just sent, which must come
        // after the `Persist` it depends on and before the allocator's next output.
        if let Some(output) = self.topology.poll_output() {
            return Some(ModuleOutput::Topology(output));
        }
        if let Some(output) = self.ipam.poll_output() {
            return Some(ModuleOutput::Ipam(output));
        }
        self.queries.poll_output().map(ModuleOutput::Query)
    }

    fn on_module_output(&mut self, output: ModuleOutput, now: Instant) {
        match output {
            ModuleOutput::Topology(output) => self.on_topology(output, now),
            ModuleOutput::Ipam(output) => self.on_ipam(output, now),
            ModuleOutput::Query(output) => self.on_query(output, now),
        }
    }

    /// Queues what is sent once per event, after all outputs of the modules.
    fn finish_event(&mut self, now: Instant) {
        self.send_ipam_changes(now);
        self.update_listed_ipv6_range();
        let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
        self.directories.sync(mesh, now);
        self.unpublished.note_event(now);
        self.rejoin_if_removed();
    }

    /// Informs the topology and the allocator of each other's changes. Returns whether they may have new
    /// outputs.
    fn sync_modules(&mut self, now: Instant) -> bool {
        self.topology.set_ipam_digest(self.ipam.digest());
        self.update_ring_keys();
        let has_forgotten_peers = self.apply_removals(now);
        let has_new_info = self.update_local_info(now);
        let has_asked = self.check_unsaved_addresses(now);
        let has_returned = match self.topology.maybe_cut_off_until() {
            Some(until) => self.ipam.handle_possible_absence(until, now),
            None => false,
        };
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
    fn update_changed_peers(&mut self, now: Instant) {
        let mut has_changed = false;
        for name in self.reachable.take_outdated() {
            let reachable = self.reachable_peer(name);
            has_changed |= self.reachable.update(name, reachable);

            self.unpublished.note_peer(name);
            self.update_outside_peer(name);
            self.review_lockout(name);
            let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
            self.directories.update_peer(mesh, name, now);
        }

        let has_new_outside = self.pass_outside_peers(now);
        if has_changed {
            self.follow_older_peers();
            self.ipam.set_expected_peers(self.topology.expected_peers());
            self.ipam.handle_peers(self.reachable.all().clone(), now);
        }
        if has_changed || has_new_outside {
            self.run_until_idle(now);
        }
    }

    /// Returns what the allocator must know of another peer. `None` unless links lead to it.
    fn reachable_peer(&self, name: PeerName) -> Option<ReachablePeer> {
        let peer = self.topology.peer(name)?;
        if name == self.me || !peer.reachable {
            return None;
        }
        Some(ReachablePeer { free: peer.advertisement.free })
    }

    fn persist(&mut self, op: StoreOp) {
        self.outputs.push_back(Output::Persist(vec![op]));
    }
}
