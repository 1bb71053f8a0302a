//! Negotiates keys with peers without a link, by TLS over messages through the mesh.
//!
//! ```text
//!   lower name:   no keys ── start ──> handshake ── last flight received ──> completed
//!                    ^                    │                                      │
//!                    └── timeout, or new request from the peer ──────────────────┴── secret withdrawn
//!   higher name:  no keys ── request ──> handshake ── third flight received ──> completed
//! ```
//!
//! A *flight* is the TLS messages that one side sends before it waits for the other. In the handshake, each
//! side also sends an *offer*: its session parameters, among them the *own index*, the number by which that
//! side identifies the session.
//!
//! The peer with the lower name starts the handshake. The other one can request it. Lost messages are not
//! repeated. Instead, a peer without keys starts or requests a new handshake, at growing intervals. A
//! requested handshake starts at once. So a peer that has lost its keys, for example after a crash, soon has
//! new ones.
//!
//! In a large mesh, a peer without a link (a *distant* peer) starts a handshake only if it has traffic. So
//! this node does not wait for that peer: it starts or requests a handshake at once if the peer's agent has
//! restarted, or if packets wait because the session receives nothing.
//!
//! Other peers cannot cause much work. Only known peers without a link get a handshake, one at a time and at
//! a limited rate.
//!
//! TLS authenticates the peer: the key in its certificate must be the key in the peer's advertisement.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_peer::{
    HandshakeError, HandshakeState, MeshOffer, MeshTls, MeshTrust, PeerCertificate, VerifiedPeer,
};
use weave_proto::peer::{HandshakeStep, MeshHandshake};
use weave_proto::{Backoff, PeerName};
use weave_router::UnlinkedPeer;
use weave_sessions::sessions::SILENCE_TIMEOUT;
use weave_sleeve::keys::Role;

/// The times between attempts. A handshake takes some round trips through the mesh.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How long the peer with the higher name waits before it requests a handshake.
const RESPONDER_DELAY: Duration = Duration::from_millis(200);

/// Minimum time between two handshakes of one peer that are answered.
const MIN_ANSWER_INTERVAL: Duration = Duration::from_millis(200);

/// Minimum time between a started handshake and the next one that the peer requests.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// Replaces [`MIN_RESTART_INTERVAL`] while the peer has not answered the first flight. It exceeds
/// [`MIN_ANSWER_INTERVAL`].
const UNANSWERED_TIMEOUT: Duration = Duration::from_millis(250);

/// Maximum number of handshakes that start at once. Each takes a millisecond, and a mesh may have hundreds of
/// peers.
const MAX_STARTS: usize = 32;

/// Asks the initiator for a handshake. It belongs to no attempt, so the receiver ignores that field.
const REQUEST: MeshHandshake = MeshHandshake { attempt: 0, step: HandshakeStep::Request };

/// A message to send through the mesh, and its receiver.
pub(super) type MeshMessage = (PeerName, MeshHandshake);

pub(super) struct CompletedHandshake {
    pub(super) unlinked: UnlinkedPeer,
    pub(super) role: Role,
    /// This peer's offer.
    pub(super) own: MeshOffer,
    pub(super) verified: VerifiedPeer,
}

/// What a received message has led to.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) answer: Option<MeshMessage>,
    pub(super) completed: Option<CompletedHandshake>,
}

/// The handshakes with all peers without a link.
pub(super) struct MeshHandshakes {
    me: PeerName,
    trust: MeshTrust,
    peers: BTreeMap<PeerName, PeerHandshake>,
}

struct PeerHandshake {
    unlinked: UnlinkedPeer,
    /// This node's role. The peer with the lower name is the initiator, and starts the handshakes.
    role: Role,
    running: Option<HandshakeAttempt>,
    session: Option<OpenedSession>,
    /// The source address of VXLAN packets that was sent in the last handshake.
    vxlan_source: Option<IpAddr>,
    /// When to start or request a handshake. `None` while the session needs no renewal.
    next_start: Option<Instant>,
    backoff: Backoff,
    /// When a handshake was last begun or answered.
    last_start: Option<Instant>,
    /// Why the last handshake failed, as the log and the status show it.
    last_error: Option<String>,
}

/// The session that was opened after the last handshake.
struct OpenedSession {
    own_index: u32,
    /// The peer's certificate. It is checked again when the secrets change.
    certificate: PeerCertificate,
}

struct HandshakeAttempt {
    /// A random number, by which the flights of different attempts are told apart.
    attempt: u64,
    flights_received: u8,
    flights_sent: u8,
    tls: MeshTls,
}

impl MeshHandshakes {
    pub(super) const fn new(me: PeerName, trust: MeshTrust) -> Self {
        Self { me, trust, peers: BTreeMap::new() }
    }

    /// Replaces the list of peers. Returns the own indices of the sessions with removed and restarted peers.
    pub(super) fn set_peers(&mut self, unlinked: Vec<UnlinkedPeer>, now: Instant) -> Vec<u32> {
        // The entries that are not taken over stay here, and their sessions end.
        let mut before = std::mem::take(&mut self.peers);
        for unlinked in unlinked {
            let entry = match before.entry(unlinked.name) {
                Entry::Occupied(old) if is_same_agent(&old.get().unlinked, &unlinked) => {
                    PeerHandshake { unlinked, ..old.remove() }
                }
                Entry::Occupied(_) | Entry::Vacant(_) => self.new_entry(unlinked, now),
            };
            self.peers.insert(entry.unlinked.name, entry);
        }
        before.into_values().filter_map(|entry| entry.session).map(|session| session.own_index).collect()
    }

    fn new_entry(&self, unlinked: UnlinkedPeer, now: Instant) -> PeerHandshake {
        let role = if self.me < unlinked.name { Role::Initiator } else { Role::Responder };
        let is_distant = unlinked.distant_uid.is_some();
        let wait = if role == Role::Initiator || is_distant { Duration::ZERO } else { RESPONDER_DELAY };
        PeerHandshake {
            unlinked,
            role,
            running: None,
            session: None,
            vxlan_source: None,
            next_start: Some(now + wait),
            backoff: RETRY_DELAYS,
            last_start: None,
            last_error: None,
        }
    }

    /// Returns the names of all peers without a link.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerName> {
        self.peers.keys().copied()
    }

    /// Returns why the last handshake with a peer failed.
    pub(super) fn last_error(&self, peer: PeerName) -> Option<&str> {
        self.peers.get(&peer)?.last_error.as_deref()
    }

    pub(super) fn contains(&self, peer: PeerName) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Returns the neighbours that may relay to a peer without a link.
    pub(super) fn relays(&self, peer: PeerName) -> &[PeerName] {
        self.peers.get(&peer).map_or(&[], |entry| &entry.unlinked.relays)
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.peers.values().filter_map(|entry| entry.next_start).min()
    }

    pub(super) fn on_session_opened(&mut self, peer: PeerName, own_index: u32, certificate: PeerCertificate) {
        if let Some(entry) = self.peers.get_mut(&peer) {
            entry.session = Some(OpenedSession { own_index, certificate });
        }
    }

    /// Repeats the handshake with a peer whose session receives nothing, unless the session is new.
    pub(super) fn renew(&mut self, peer: PeerName, now: Instant) {
        let Some(entry) = self.peers.get_mut(&peer) else { return };
        if entry.last_start.is_none_or(|last| now >= last + SILENCE_TIMEOUT) {
            entry.next_start.get_or_insert(now);
        }
    }

    /// Starts all handshakes again, after the engine has lost its keys.
    pub(super) fn reset(&mut self, now: Instant) {
        for entry in self.peers.values_mut() {
            entry.running = None;
            entry.session = None;
            entry.make_due(now);
        }
    }

    /// Waits until the secrets have changed. Cancel-safe.
    pub(super) async fn trust_changed(&mut self) {
        self.trust.changed().await;
    }

    /// Forgets the sessions whose peer was admitted by a withdrawn secret, and returns their own indices.
    pub(super) fn drop_untrusted(&mut self, now: Instant) -> Vec<u32> {
        let mut gone = Vec::new();
        for entry in self.peers.values_mut() {
            let untrusted = entry.session.take_if(|session| !self.trust.is_trusted(&session.certificate));
            if let Some(session) = untrusted {
                gone.push(session.own_index);
            }
            // With the new secrets, a handshake that failed before may succeed.
            if entry.session.is_none() {
                entry.make_due(now);
            }
        }
        gone
    }

    /// Repeats the handshake with each peer towards which this node's VXLAN source address has changed,
    /// because the handshake carries that address. `source` returns the address from which the kernel sends
    /// to a given destination.
    pub(super) fn update_sources(&mut self, mut source: impl FnMut(IpAddr) -> Option<IpAddr>, now: Instant) {
        for entry in self.peers.values_mut().filter(|entry| entry.session.is_some()) {
            let addr = entry.unlinked.underlay.and_then(&mut source);
            if addr.is_some() && addr != entry.vxlan_source {
                entry.vxlan_source = addr;
                entry.next_start = Some(now);
            }
        }
    }

    /// Returns the messages that start or request the handshakes that are due. `offer` makes this peer's
    /// offer.
    pub(super) fn poll(
        &mut self,
        mut offer: impl FnMut(&UnlinkedPeer) -> MeshOffer,
        now: Instant,
    ) -> Vec<MeshMessage> {
        let due = self.peers.iter_mut().filter(|(_, entry)| entry.next_start.is_some_and(|next| next <= now));
        let mut messages = Vec::new();
        for (&peer, entry) in due.take(MAX_STARTS) {
            entry.next_start = Some(now + entry.backoff.next_delay());
            let message = match entry.role {
                Role::Initiator => entry.start(self.trust.connect(offer(&entry.unlinked)), now),
                Role::Responder => Some(REQUEST),
            };
            if let Some(message) = message {
                messages.push((peer, message));
            }
        }
        messages
    }

    /// Handles a message of a peer. `offer` makes this peer's offer.
    pub(super) fn handle_message(
        &mut self,
        from: PeerName,
        message: &MeshHandshake,
        offer: impl FnOnce(&UnlinkedPeer) -> MeshOffer,
        now: Instant,
    ) -> Progress {
        let Some(entry) = self.peers.get_mut(&from) else {
            tracing::debug!(peer = %from, "ignoring a handshake of an unknown peer");
            return Progress::default();
        };
        match (entry.role, &message.step) {
            (Role::Initiator, HandshakeStep::Request) => {
                entry.on_request(now);
                Progress::default()
            }
            (Role::Initiator, HandshakeStep::Flight { dialer: false, number, tls }) => {
                entry.handle_flight(message.attempt, *number, tls)
            }
            (Role::Responder, HandshakeStep::Flight { dialer: true, number, tls }) => {
                let is_first_flight = *number == 0;
                if is_first_flight && entry.may_answer(now) {
                    entry.replace_attempt(message.attempt, self.trust.accept(offer(&entry.unlinked)), now);
                }
                entry.handle_flight(message.attempt, *number, tls)
            }
            // The sender has claimed the wrong role.
            (Role::Initiator | Role::Responder, _) => Progress::default(),
        }
    }
}

impl PeerHandshake {
    /// Handles a request for a handshake. The time between attempts keeps growing, because a request does not
    /// make success more likely.
    fn on_request(&mut self, now: Instant) {
        // After a restart, the peer drops flights until the mesh has told it of this node.
        let is_unanswered = self.running.as_ref().is_some_and(|running| running.flights_received == 0);
        let wait = if is_unanswered { UNANSWERED_TIMEOUT } else { MIN_RESTART_INTERVAL };
        let soonest = self.last_start.map_or(now, |last| now.max(last + wait));
        if self.next_start.is_none_or(|next| next > soonest) {
            self.next_start = Some(soonest);
        }
    }

    /// Makes the next handshake due at once, whatever has failed before.
    const fn make_due(&mut self, now: Instant) {
        self.next_start = Some(now);
        self.backoff = RETRY_DELAYS;
    }

    /// Returns whether the last answered handshake is long enough ago to answer another.
    fn may_answer(&self, now: Instant) -> bool {
        self.last_start.is_none_or(|last| now >= last + MIN_ANSWER_INTERVAL)
    }

    /// Starts a handshake as the initiator, and returns its first flight.
    fn start(&mut self, tls: Result<MeshTls, HandshakeError>, now: Instant) -> Option<MeshHandshake> {
        let attempt = u64::from_ne_bytes(weave_os::random::random_bytes());
        self.replace_attempt(attempt, tls, now);
        self.next_flight()
    }

    /// Replaces the running handshake, unless TLS could not be set up.
    fn replace_attempt(&mut self, attempt: u64, tls: Result<MeshTls, HandshakeError>, now: Instant) {
        self.last_start = Some(now);
        match tls {
            Ok(tls) => {
                self.running = Some(HandshakeAttempt { attempt, flights_received: 0, flights_sent: 0, tls })
            }
            Err(error) => self.fail(&error),
        }
    }

    /// Returns the next TLS flight of the running handshake.
    fn next_flight(&mut self) -> Option<MeshHandshake> {
        let running = self.running.as_mut()?;
        let tls = running.tls.write_flight();
        if tls.is_empty() {
            return None;
        }
        let dialer = self.role == Role::Initiator;
        let step = HandshakeStep::Flight { dialer, number: running.flights_sent, tls };
        running.flights_sent = running.flights_sent.saturating_add(1);
        Some(MeshHandshake { attempt: running.attempt, step })
    }

    /// Ends the running handshake. Logs the error unless the last handshake had the same one.
    fn fail(&mut self, error: &HandshakeError) {
        self.running = None;
        let text = error.to_string();
        if self.last_error.as_ref() != Some(&text) {
            tracing::warn!(peer = %self.unlinked.name, why = text, "cannot negotiate keys through the mesh");
        }
        self.last_error = Some(text);
    }

    /// Handles the next flight of the running handshake. Ignores all others.
    fn handle_flight(&mut self, attempt: u64, number: u8, flight: &[u8]) -> Progress {
        let Some(running) = &mut self.running else { return Progress::default() };
        if running.attempt != attempt || running.flights_received != number {
            return Progress::default();
        }
        // Empty flights do not advance TLS, so the peer can send any number of them.
        running.flights_received = running.flights_received.saturating_add(1);

        let state = running.tls.read_flight(flight);
        // If reading failed, the answer is an alert.
        let answer = self.next_flight().map(|message| (self.unlinked.name, message));
        let completed = match state {
            Ok(HandshakeState::NeedsFlight) => None,
            Ok(HandshakeState::Complete) => self.complete(),
            Err(error) => {
                self.fail(&error);
                None
            }
        };
        Progress { answer, completed }
    }

    /// Ends the running handshake. It fails unless the peer's certificate has the advertised key.
    fn complete(&mut self) -> Option<CompletedHandshake> {
        let tls = self.running.take()?.tls;
        let own = tls.own().clone();
        let verified = match tls.finish(self.unlinked.key) {
            Ok(verified) => verified,
            Err(error) => {
                self.fail(&error);
                return None;
            }
        };

        self.next_start = None;
        self.backoff = RETRY_DELAYS;
        self.last_error = None;
        self.vxlan_source = own.vxlan_source;
        Some(CompletedHandshake { unlinked: self.unlinked.clone(), role: self.role, own, verified })
    }
}

/// Returns whether the peer has kept its key, and is not known to have restarted.
fn is_same_agent(old: &UnlinkedPeer, new: &UnlinkedPeer) -> bool {
    old.key == new.key && old.distant_uid == new.distant_uid
}

#[cfg(test)]
mod tests;
