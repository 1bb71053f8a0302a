//! The handshakes on one channel: when the next one starts, and how far the running one is.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_control_plane::UnlinkedPeer;
use weave_proto::peer::{HandshakeStep, MeshHandshake};
use weave_proto::{Backoff, PeerKey, PeerName};
use weave_sleeve::keys::Role;

use crate::address::RemoteAddress;
use crate::environment::{Environment, HandshakeOffer, Tls, Verified};
use crate::links::KeyLink;
use crate::negotiation::{NegotiatedSession, OfferParams, SessionEnds, SessionInputs};
use crate::sessions::{SILENCE_TIMEOUT, Sessions};

/// The times between attempts through the mesh. A handshake takes some round trips.
const MESH_RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The times between attempts on a link. It loses no message, so an early retry would only discard a slow attempt.
const LINK_RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));

/// How long a responder waits before it requests its first handshake through the mesh.
const RESPONDER_DELAY: Duration = Duration::from_millis(200);

/// Minimum time between two handshakes of one peer that are answered.
const MIN_ANSWER_INTERVAL: Duration = Duration::from_millis(200);

/// Minimum time between a started handshake and the next one that the peer requests.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// Replaces [`MIN_RESTART_INTERVAL`] while the peer has not answered the first flight. It exceeds
/// [`MIN_ANSWER_INTERVAL`].
const UNANSWERED_TIMEOUT: Duration = Duration::from_millis(250);

/// Asks the initiator for a handshake. It belongs to no attempt, so the receiver ignores that field.
const REQUEST: MeshHandshake = MeshHandshake { attempt: 0, step: HandshakeStep::Request };

/// The peer at the other end of a channel.
pub(super) enum Counterpart {
    Linked { link: KeyLink, key: PeerKey },
    Unlinked(UnlinkedPeer),
}

impl Counterpart {
    pub(super) const fn name(&self) -> PeerName {
        match self {
            Self::Linked { link, .. } => link.peer,
            Self::Unlinked(unlinked) => unlinked.name,
        }
    }

    /// Returns whether the peer has kept its key, and is not known to have restarted.
    pub(super) fn is_same_agent(&self, new: &UnlinkedPeer) -> bool {
        matches!(self, Self::Unlinked(old) if old.key == new.key && old.distant_uid == new.distant_uid)
    }

    const fn key(&self) -> PeerKey {
        match self {
            Self::Linked { key, .. } => *key,
            Self::Unlinked(unlinked) => unlinked.key,
        }
    }

    const fn retry_delays(&self) -> Backoff {
        match self {
            Self::Linked { .. } => LINK_RETRY_DELAYS,
            Self::Unlinked(_) => MESH_RETRY_DELAYS,
        }
    }

    /// Returns the source address of VXLAN packets to send in a handshake. A link has its own message for that.
    fn vxlan_source(&self, env: &mut impl Environment) -> Option<IpAddr> {
        let Self::Unlinked(unlinked) = self else { return None };
        env.vxlan_source(unlinked.underlay?)
    }

    /// Returns where the peer receives records, if it offers this port.
    fn remote(&self, port: Option<u16>) -> RemoteAddress {
        match self {
            Self::Linked { link, .. } => link.remote(port),
            Self::Unlinked(UnlinkedPeer { underlay: Some(address), awaits_introduction: false, .. })
                if port.is_some() =>
            {
                RemoteAddress::new(*address, port)
            }
            // The peer's address is unknown or behind NAT, or it receives nothing over UDP. So only relays can
            // reach it.
            Self::Unlinked(_) => RemoteAddress::UNKNOWN,
        }
    }
}

/// What a received message has led to.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) answer: Option<MeshHandshake>,
    pub(crate) completed: Option<Completed>,
}

/// The result of a handshake.
pub(crate) struct Completed {
    pub(crate) session: NegotiatedSession,
    /// The source address of the peer's VXLAN packets, if it has sent one.
    pub(crate) vxlan_source: Option<IpAddr>,
}

pub(crate) struct PeerHandshake<T: Tls> {
    pub(super) counterpart: Counterpart,
    /// This node's role. The initiator starts the handshakes.
    role: Role,
    /// Boxed, so that moving this entry leaves no copy of its secrets behind.
    running: Option<Box<Attempt<T>>>,
    session: Option<OpenedSession<T::Certificate>>,
    /// The source address of VXLAN packets that was sent in the last handshake.
    vxlan_source: Option<IpAddr>,
    /// When to start or request a handshake. `None` while the session needs no renewal.
    pub(super) next_start: Option<Instant>,
    backoff: Backoff,
    /// When a handshake was last begun or answered.
    last_start: Option<Instant>,
    /// Why the last handshake failed, as the log and the status show it.
    pub(super) last_error: Option<String>,
}

/// The session that was opened after the last handshake.
struct OpenedSession<C> {
    own_index: u32,
    /// The peer's certificate. It is checked again when the secrets change.
    certificate: C,
}

struct Attempt<T> {
    /// A random number, by which the flights of different attempts are told apart.
    id: u64,
    flights_received: u8,
    flights_sent: u8,
    params: OfferParams,
    own: HandshakeOffer,
    tls: T,
}

impl<T: Tls> PeerHandshake<T> {
    pub(super) fn on_link(link: KeyLink, key: PeerKey, now: Instant) -> Self {
        let role = link.role.other();
        // The responder requests nothing, because the initiator's first flight is already on its way.
        let first_start = if role == Role::Initiator { Some(now) } else { None };
        Self::new(Counterpart::Linked { link, key }, role, first_start)
    }

    pub(super) fn through_mesh(me: PeerName, unlinked: UnlinkedPeer, now: Instant) -> Self {
        let role = if me < unlinked.name { Role::Initiator } else { Role::Responder };
        let is_distant = unlinked.distant_uid.is_some();
        let wait = if role == Role::Initiator || is_distant { Duration::ZERO } else { RESPONDER_DELAY };
        Self::new(Counterpart::Unlinked(unlinked), role, Some(now + wait))
    }

    const fn new(counterpart: Counterpart, role: Role, next_start: Option<Instant>) -> Self {
        Self {
            backoff: counterpart.retry_delays(),
            counterpart,
            role,
            running: None,
            session: None,
            vxlan_source: None,
            next_start,
            last_start: None,
            last_error: None,
        }
    }

    pub(super) fn on_demand(&mut self, now: Instant) {
        if self.last_start.is_none_or(|last| now >= last + SILENCE_TIMEOUT) {
            self.next_start.get_or_insert(now);
        }
    }

    pub(super) fn reset(&mut self, now: Instant) {
        self.running = None;
        self.session = None;
        self.make_due(now);
    }

    /// Forgets the session if a withdrawn secret has admitted its peer. Returns true if it has.
    pub(super) fn drop_untrusted(&mut self, env: &impl Environment<Tls = T>, now: Instant) -> bool {
        let untrusted = self.session.take_if(|session| !env.is_trusted(&session.certificate));
        // With the new secrets, a handshake that failed before may succeed.
        if self.session.is_none() || self.last_error.is_some() {
            self.make_due(now);
        }
        untrusted.is_some()
    }

    pub(super) fn update_source(&mut self, env: &mut impl Environment, now: Instant) {
        if self.session.is_none() {
            return;
        }
        let source = self.counterpart.vxlan_source(env);
        if source.is_some() && source != self.vxlan_source {
            self.vxlan_source = source;
            self.next_start = Some(now);
        }
    }

    pub(super) fn schedule_renewal(&mut self, sessions: &Sessions, now: Instant) {
        let session = self.session.as_ref().and_then(|opened| sessions.get(opened.own_index));
        if session.is_some_and(|session| session.needs_renewal(now)) {
            self.next_start.get_or_insert(now);
        }
    }

    /// Returns the first flight of a new handshake, or the request for one.
    pub(super) fn start_or_request(
        &mut self,
        env: &mut impl Environment<Tls = T>,
        sessions: &Sessions,
        now: Instant,
    ) -> Option<MeshHandshake> {
        self.next_start = Some(now + self.backoff.next_delay());
        if self.role == Role::Responder {
            return Some(REQUEST);
        }
        let id = u64::from(env.random()) << u32::BITS | u64::from(env.random());
        self.replace_attempt(id, env, sessions, now);
        self.next_flight()
    }

    /// Handles a message of the peer.
    pub(crate) fn handle_message(
        &mut self,
        message: &MeshHandshake,
        env: &mut impl Environment<Tls = T>,
        sessions: &Sessions,
        now: Instant,
    ) -> Progress {
        match (self.role, &message.step) {
            (Role::Initiator, HandshakeStep::Request) => {
                self.on_request(now);
                Progress::default()
            }
            (Role::Initiator, HandshakeStep::Flight { dialer: false, number, tls }) => {
                self.handle_flight(message.attempt, *number, tls)
            }
            (Role::Responder, HandshakeStep::Flight { dialer: true, number, tls }) => {
                let next_answer = self.last_start.map_or(now, |last| last + MIN_ANSWER_INTERVAL);
                match *number {
                    0 if now >= next_answer => self.replace_attempt(message.attempt, env, sessions, now),
                    // The initiator would wait for the answer until its next retry.
                    0 => self.start_no_later_than(next_answer),
                    _ => {}
                }
                self.handle_flight(message.attempt, *number, tls)
            }
            // The sender has claimed the wrong role.
            (Role::Initiator | Role::Responder, _) => Progress::default(),
        }
    }

    /// Handles a request for a handshake. The time between attempts keeps growing, because a request does not
    /// make success more likely.
    fn on_request(&mut self, now: Instant) {
        // After a restart, the peer drops flights until the mesh has told it of this node.
        let is_unanswered = self.running.as_ref().is_some_and(|running| running.flights_received == 0);
        let wait = if is_unanswered { UNANSWERED_TIMEOUT } else { MIN_RESTART_INTERVAL };
        self.start_no_later_than(self.last_start.map_or(now, |last| now.max(last + wait)));
    }

    fn start_no_later_than(&mut self, latest: Instant) {
        self.next_start = Some(self.next_start.map_or(latest, |next| next.min(latest)));
    }

    /// Makes the next handshake due at once, whatever has failed before.
    const fn make_due(&mut self, now: Instant) {
        self.next_start = Some(now);
        self.backoff = self.counterpart.retry_delays();
    }

    /// Replaces the running handshake, unless TLS could not be set up.
    fn replace_attempt(
        &mut self,
        id: u64,
        env: &mut impl Environment<Tls = T>,
        sessions: &Sessions,
        now: Instant,
    ) {
        let Some(params) = env.offer_params() else { return };
        self.last_start = Some(now);
        let mut index = env.random();
        while sessions.contains(index) {
            index = env.random();
        }
        let own =
            HandshakeOffer { records: params.offer(index), vxlan_source: self.counterpart.vxlan_source(env) };
        match env.start_tls(self.role, &own) {
            Ok(tls) => {
                let attempt = Attempt { id, flights_received: 0, flights_sent: 0, params, own, tls };
                self.running = Some(Box::new(attempt));
            }
            Err(error) => self.fail(error),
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
        Some(MeshHandshake { attempt: running.id, step })
    }

    /// Ends the running handshake. Logs the error unless the last handshake had the same one.
    fn fail(&mut self, error: String) {
        self.running = None;
        if self.last_error.as_ref() != Some(&error) {
            tracing::warn!(peer = %self.counterpart.name(), why = error, "cannot negotiate keys");
        }
        self.last_error = Some(error);
    }

    /// Handles the next flight of the running handshake. Ignores all others.
    fn handle_flight(&mut self, attempt: u64, number: u8, flight: &[u8]) -> Progress {
        let Some(running) = &mut self.running else { return Progress::default() };
        if running.id != attempt || running.flights_received != number {
            return Progress::default();
        }
        // Empty flights do not advance TLS, so the peer can send any number of them.
        running.flights_received = running.flights_received.saturating_add(1);

        let is_complete = running.tls.read_flight(flight);
        // If reading failed, the answer is an alert.
        let answer = self.next_flight();
        let result = is_complete.and_then(|is_complete| match self.running.take_if(|_| is_complete) {
            Some(attempt) => self.complete(*attempt).map(Some),
            None => Ok(None),
        });
        let completed = result.unwrap_or_else(|error| {
            self.fail(error);
            None
        });
        Progress { answer, completed }
    }

    /// Derives the session of a finished handshake.
    fn complete(&mut self, attempt: Attempt<T>) -> Result<Completed, String> {
        let Attempt { params, own, tls, .. } = attempt;
        let Verified { offer, certificate, export } = tls.finish(self.counterpart.key())?;
        let own_index = own.records.index;
        let remote = self.counterpart.remote(offer.records.udp_port());
        let ends = SessionEnds { peer: self.counterpart.name(), remote, role: self.role, own_index };
        let session = ends
            .session(&offer.records, SessionInputs { params, export })
            .map_err(|error| error.to_string())?;

        self.session = Some(OpenedSession { own_index, certificate });
        self.next_start = None;
        self.backoff = self.counterpart.retry_delays();
        self.last_error = None;
        self.vxlan_source = own.vxlan_source;
        Ok(Completed { session, vxlan_source: offer.vxlan_source })
    }
}
