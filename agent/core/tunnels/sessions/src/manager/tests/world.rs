//! Two agents with real session managers and epochs, and a network between them that delays and loses messages.
//!
//! The world also plays an attacker who records all packets, and copies the memory of both agents every second.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use weave_control_plane::UnlinkedPeer;
use weave_proto::peer::{MeshHandshake, Message};
use weave_proto::{PeerKey, PeerName, PeerUid};
use weave_sleeve::keys::{Role, Suite};
use weave_sleeve::session::{Output, Session as Epochs};
use weave_topology::LinkId;

use super::tls::{Credentials, ModelTls};
use crate::environment::{Environment, HandshakeOffer};
use crate::links::KeyLink;
use crate::manager::{NewLink, SessionManager, SessionOutput};
use crate::negotiation::OfferParams;
use crate::sessions::SessionCounts;
use crate::{Channel, LinkEnd};

pub(super) const PARAMS: OfferParams =
    OfferParams { suites: Suite::offered(true), queues: 1, port: Some(6785) };
pub(super) const NAMES: [PeerName; 2] =
    [PeerName::from_bits([2, 0, 0, 0, 0, 1]), PeerName::from_bits([2, 0, 0, 0, 0, 2])];
const STEP: Duration = Duration::from_millis(200);
const STEPS_PER_SECOND: u64 = 5;

/// How control messages travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Control {
    Link,
    /// A link with an agent that has no encrypted tunnels.
    LinkWithoutTunnels,
    Mesh,
}

/// The keys of a session, in place of the packet threads.
struct OpenSession {
    epochs: Epochs,
    secret: [u8; 32],
    remote_index: u32,
    receiving_epochs: BTreeSet<u64>,
    opened: Instant,
    sealed_records: u64,
    opened_records: u64,
}

impl OpenSession {
    fn apply_outputs(&mut self) {
        while let Some(output) = self.epochs.poll_output() {
            match output {
                Output::Open(keys) => drop(self.receiving_epochs.insert(keys.epoch)),
                Output::Forget(epoch) => drop(self.receiving_epochs.remove(&epoch)),
                Output::Seal(_) => {}
            }
        }
    }
}

pub(super) struct Node {
    rng: StdRng,
    pub(super) key: u8,
    /// The accepted mesh secrets. The first one signs.
    pub(super) secrets: Vec<u8>,
    /// The last byte of the VXLAN source address.
    pub(super) source: u8,
    engine: BTreeMap<u32, OpenSession>,
    /// How many sessions it has opened.
    pub(super) opened: usize,
    pub(super) peer_source: Option<IpAddr>,
}

impl Environment for Node {
    type Tls = ModelTls;

    fn random(&mut self) -> u32 {
        self.rng.random()
    }

    fn offer_params(&self) -> Option<OfferParams> {
        Some(PARAMS)
    }

    fn vxlan_source(&mut self, _: IpAddr) -> Option<IpAddr> {
        Some([192, 0, 2, self.source].into())
    }

    fn session_counts(&self, index: u32) -> Option<SessionCounts> {
        let OpenSession { epochs, sealed_records, opened_records, .. } = self.engine.get(&index)?;
        Some(SessionCounts {
            sealed_records: *sealed_records,
            opened_records: *opened_records,
            sending_epoch: epochs.sending_epoch(),
            confirmed_epoch: epochs.confirmed_epoch(),
            ..SessionCounts::default()
        })
    }

    fn start_tls(&self, role: Role, own: &HandshakeOffer) -> Result<ModelTls, String> {
        let source = own.vxlan_source.map_or(0, |_| self.source);
        let own = Credentials { key: self.key, secret: self.secrets[0], index: own.records.index, source };
        Ok(ModelTls::new(role, own, self.secrets.clone()))
    }

    fn is_trusted(&self, certificate: &u8) -> bool {
        self.secrets.contains(certificate)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Packet,
    Request,
    /// A reply or a key confirmation.
    OtherProbe,
}

enum InFlight {
    OnLink(LinkId, Message),
    ThroughMesh(MeshHandshake),
    Record { index: u32, secret: [u8; 32], epoch: u64, confirmed: u8, content: Content },
}

/// What the network and the pods do at present.
#[derive(Clone, Copy, Default)]
pub(super) struct Conditions {
    /// Which agents' pods send five packets per second.
    pub(super) sends: [bool; 2],
    /// The seconds between two probes of the first agent. `None` on an idle path through a relay.
    pub(super) probe_interval: Option<u64>,
    pub(super) lost_messages: f64,
    pub(super) lost_records: f64,
    pub(super) max_delay_ms: u64,
}

/// What the attacker and the pods have seen.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The greatest age of a packet that a copy of memory has revealed.
    pub(super) revealed_past: Duration,
    /// The longest time for which a copy of memory has revealed later packets.
    pub(super) revealed_future: Duration,
    pub(super) delivered: u64,
    /// Packets that had no session, or that their receiver could not decrypt.
    pub(super) dropped: u64,
    /// The control messages that were sent for keys.
    pub(super) messages: usize,
}

pub(super) struct World {
    pub(super) managers: [SessionManager<ModelTls>; 2],
    pub(super) nodes: [Node; 2],
    pub(super) now: Instant,
    pub(super) conditions: Conditions,
    pub(super) findings: Findings,
    /// Each bit says whether one of the next control messages is lost, the lowest bit first.
    pub(super) lose_next: u32,
    pub(super) rng: StdRng,
    steps: u64,
    link: Option<LinkId>,
    links: u64,
    /// By the time of arrival and a serial number, with the receiver.
    in_flight: BTreeMap<(Instant, u64), (usize, InFlight)>,
    sent: u64,
    /// When the last message on the link arrives at each agent.
    link_busy_until: [Instant; 2],
    /// When the first packet was sent with a secret, by a sender and in an epoch.
    recording: BTreeMap<([u8; 32], usize, u64), Instant>,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let nodes = [1, 2].map(|key| Node {
            rng: StdRng::seed_from_u64(rng.random()),
            key,
            secrets: vec![1],
            source: key,
            engine: BTreeMap::new(),
            opened: 0,
            peer_source: None,
        });
        let now = Instant::now();
        Self {
            managers: NAMES.map(SessionManager::new),
            nodes,
            now,
            conditions: Conditions::default(),
            findings: Findings::default(),
            lose_next: 0,
            rng,
            steps: 0,
            link: None,
            links: 0,
            in_flight: BTreeMap::new(),
            sent: 0,
            link_busy_until: [now; 2],
            recording: BTreeMap::new(),
        }
    }

    /// Returns two agents that have just got their first session.
    pub(super) fn connected(seed: u64, control: Control) -> Self {
        let mut world = Self::new(seed);
        world.connect(control);
        world.run(Duration::from_secs(2));
        assert_eq!(world.opened(), [1, 1]);
        world
    }

    pub(super) fn opened(&self) -> [usize; 2] {
        [self.nodes[0].opened, self.nodes[1].opened]
    }

    pub(super) fn open_now(&self) -> [usize; 2] {
        [self.nodes[0].engine.len(), self.nodes[1].engine.len()]
    }

    /// Passes an input to an agent, and performs its outputs.
    pub(super) fn input(
        &mut self,
        at: usize,
        input: impl FnOnce(&mut SessionManager<ModelTls>, &mut Node, Instant),
    ) {
        input(&mut self.managers[at], &mut self.nodes[at], self.now);
        while let Some(output) = self.managers[at].poll_output() {
            self.perform(at, output);
        }
    }

    /// Replaces the way in which control messages travel.
    pub(super) fn connect(&mut self, control: Control) {
        self.disconnect();
        if control == Control::Mesh {
            return [0, 1].into_iter().for_each(|at| self.list_unlinked(at, None));
        }
        self.links += 1;
        let id = LinkId(self.links);
        self.link = Some(id);
        let dialer = self.rng.random_range(0..2);
        for at in [0, 1] {
            let role = if at == dialer { Role::Initiator } else { Role::Responder };
            let link =
                KeyLink { peer: NAMES[1 - at], role, address: [192, 0, 2, 9].into(), udp_port: Some(6783) };
            let new = NewLink { id, link, key: peer_key(at), has_tunnels: control == Control::Link };
            self.input(at, |manager, node, now| manager.handle_link_up(new, node, now));
        }
    }

    pub(super) fn list_unlinked(&mut self, at: usize, distant_uid: Option<PeerUid>) {
        let peer = UnlinkedPeer {
            name: NAMES[1 - at],
            key: peer_key(at),
            underlay: Some([192, 0, 2, 9].into()),
            awaits_introduction: false,
            relays: Vec::new(),
            distant_uid,
        };
        self.input(at, |manager, node, now| manager.handle_unlinked_peers(vec![peer], node, now));
    }

    /// Lets both agents notice that no control message reaches the other.
    pub(super) fn disconnect(&mut self) {
        let link = self.link.take();
        for at in [0, 1] {
            self.input(at, |manager, node, now| {
                if let Some(link) = link {
                    manager.handle_link_down(link, LinkEnd::Closed, now);
                }
                manager.handle_unlinked_peers(Vec::new(), node, now);
            });
        }
    }

    pub(super) fn restart(&mut self, at: usize, control: Control) {
        self.managers[at] = SessionManager::new(NAMES[at]);
        self.nodes[at].engine.clear();
        if control == Control::Mesh {
            // In a small mesh, the other agent may not notice the restart.
            self.list_unlinked(at, None);
        } else {
            self.connect(control);
        }
    }

    pub(super) fn lose_device(&mut self, at: usize) {
        self.nodes[at].engine.clear();
        self.input(at, SessionManager::handle_keys_lost);
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.step();
        }
    }

    fn step(&mut self) {
        let step_end = self.now + STEP;
        while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= step_end) {
            let ((arrival, _), (to, content)) = entry.remove_entry();
            self.now = self.now.max(arrival);
            self.deliver(to, content);
        }
        self.now = step_end;
        self.steps += 1;

        let is_full_second = self.steps.is_multiple_of(STEPS_PER_SECOND);
        for at in [0, 1] {
            let manager = &self.managers[at];
            let is_handshake_due = manager.next_handshake().is_some_and(|due| due <= self.now);
            if is_full_second || is_handshake_due || manager.open_sessions().has_unconfirmed() {
                self.tick(at);
            }
            if self.conditions.sends[at] {
                self.send_to_peer(at, Content::Packet);
            }
        }
        if is_full_second {
            self.copy_memory();
        }
        let probe_interval = self.conditions.probe_interval;
        if probe_interval.is_some_and(|seconds| self.steps.is_multiple_of(seconds * STEPS_PER_SECOND)) {
            self.send_to_peer(0, Content::Request);
        }
    }

    fn tick(&mut self, at: usize) {
        for session in self.nodes[at].engine.values_mut() {
            session.epochs.handle_timeout(self.now);
            session.apply_outputs();
        }
        self.input(at, SessionManager::handle_tick);
    }

    fn perform(&mut self, at: usize, output: SessionOutput) {
        match output {
            SessionOutput::SendOnLink(link, message) => {
                self.send_message(at, InFlight::OnLink(link, message))
            }
            SessionOutput::SendThroughMesh(_, message) => {
                self.send_message(at, InFlight::ThroughMesh(message))
            }
            SessionOutput::Open { session, .. } => {
                let mut open = OpenSession {
                    epochs: Epochs::new(session.settings.config, &session.secret[..], self.now),
                    secret: **session.secret,
                    remote_index: session.settings.config.remote_index,
                    receiving_epochs: BTreeSet::new(),
                    opened: self.now,
                    sealed_records: 0,
                    opened_records: 0,
                };
                open.apply_outputs();
                self.nodes[at].engine.insert(session.settings.index, open);
                self.nodes[at].opened += 1;
            }
            SessionOutput::Close(index) => drop(self.nodes[at].engine.remove(&index)),
            SessionOutput::Confirm(index) => self.send_record(at, index, Content::OtherProbe),
            SessionOutput::VxlanSource(_, source) => self.nodes[at].peer_source = Some(source),
        }
    }

    fn arrival(&mut self) -> Instant {
        self.now + Duration::from_millis(self.rng.random_range(0..=self.conditions.max_delay_ms))
    }

    fn queue(&mut self, arrival: Instant, to: usize, content: InFlight) {
        self.sent += 1;
        self.in_flight.insert((arrival, self.sent), (to, content));
    }

    fn send_message(&mut self, from: usize, message: InFlight) {
        self.findings.messages += 1;
        let is_lost = self.lose_next & 1 == 1 || self.rng.random_bool(self.conditions.lost_messages);
        self.lose_next >>= 1;
        let (to, mut arrival) = (1 - from, self.arrival());
        if matches!(message, InFlight::OnLink(..)) {
            arrival = arrival.max(self.link_busy_until[to]);
            self.link_busy_until[to] = arrival;
        }
        if !is_lost {
            self.queue(arrival, to, message);
        }
    }

    fn send_to_peer(&mut self, from: usize, content: Content) {
        match self.managers[from].session_for(NAMES[1 - from]) {
            Some((index, _)) => self.send_record(from, index, content),
            None => self.findings.dropped += u64::from(content == Content::Packet),
        }
    }

    fn send_record(&mut self, from: usize, index: u32, content: Content) {
        let session = self.nodes[from].engine.get_mut(&index).expect("the manager uses only open sessions");
        let (secret, epoch) = (session.secret, session.epochs.sending_epoch());
        if content == Content::Packet {
            session.sealed_records += 1;
            self.recording.entry((secret, from, epoch)).or_insert(self.now);
            self.findings.revealed_future = self.findings.revealed_future.max(self.now - session.opened);
        }
        let confirmed = session.epochs.opened_epoch();
        let record = InFlight::Record { index: session.remote_index, secret, epoch, confirmed, content };
        if !self.rng.random_bool(self.conditions.lost_records) {
            let arrival = self.arrival();
            self.queue(arrival, 1 - from, record);
        }
    }

    fn deliver(&mut self, to: usize, content: InFlight) {
        let peer = NAMES[1 - to];
        match content {
            InFlight::OnLink(link, Message::Handshake(message)) => self.input(to, |manager, node, now| {
                manager.handle_handshake(Channel::Link(link), &message, node, now);
            }),
            InFlight::OnLink(..) => {}
            InFlight::ThroughMesh(message) => self.input(to, |manager, node, now| {
                manager.handle_handshake(Channel::Mesh(peer), &message, node, now);
            }),
            InFlight::Record { index, secret, epoch, confirmed, content } => {
                let session = self.nodes[to].engine.get_mut(&index);
                let has_key = |session: &&mut OpenSession| {
                    session.secret == secret && session.receiving_epochs.contains(&epoch)
                };
                let Some(session) = session.filter(has_key) else {
                    self.findings.dropped += u64::from(content == Content::Packet);
                    return;
                };
                session.opened_records += 1;
                session.epochs.handle_opened(epoch as u8, self.now);
                session.epochs.handle_confirmed(confirmed);
                session.apply_outputs();
                self.on_record(to, index, content);
            }
        }
    }

    fn on_record(&mut self, at: usize, index: u32, content: Content) {
        if content == Content::Packet {
            self.findings.delivered += 1;
            return;
        }
        if content == Content::Request {
            self.send_record(at, index, Content::OtherProbe);
        }
        self.input(at, |manager, _, now| {
            manager.handle_probe(index, false, now);
        });
    }

    /// Finds the oldest recorded packet that the memory of either agent decrypts.
    fn copy_memory(&mut self) {
        let mut readable = Vec::new();
        for (at, node) in self.nodes.iter().enumerate() {
            for OpenSession { secret, epochs, receiving_epochs, .. } in node.engine.values() {
                let oldest_received = receiving_epochs.first().copied().unwrap_or(0);
                for (sender, epoch) in [(at, epochs.sending_epoch()), (1 - at, oldest_received)] {
                    readable
                        .extend(self.recording.range((*secret, sender, epoch)..=(*secret, sender, u64::MAX)));
                }
            }
        }
        if let Some(oldest) = readable.into_iter().map(|(_, &sent)| sent).min() {
            self.findings.revealed_past = self.findings.revealed_past.max(self.now - oldest);
        }
    }
}

/// Returns the key that an agent expects of its peer.
fn peer_key(at: usize) -> PeerKey {
    PeerKey([2 - at as u8; 32])
}
