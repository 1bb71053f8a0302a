//! Decides when to open and close the QUIC connections for pods' packets.
//!
//! ```text
//!            wanted, and this peer dialled the link
//!   none ────────────────────────────────────────────> dialling ───> up
//!    ^                                                    │           │
//!    ├────── backoff, doubled after each failure ─────────┴── lost ───┤
//!    └── not wanted for UNUSED_LIFETIME, no link for UNLINKED_LIFETIME ──┘
//! ```
//!
//! These are the connections of the method `quic`. One is *wanted* if the overlay's forwarding table requests
//! it, which it does not while a better path works. No connection is kept in reserve, because a handshake is
//! faster than the detection of a failed path. A connection needs a link with the same peer. **The peer that
//! dialled the link also dials the connection**, because this direction is known to work.
//!
//! A connection is *retired* when it is replaced, when its links are gone, or when the cluster secret of one
//! of them is no longer valid. It is closed [`RETIRED_LIFETIME`] later, and meanwhile carries packets if
//! there is no other. The peer that accepted a connection closes it only if it is retired, or if there is no
//! link.
//!
//! `C` is the type of a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weave_proto::{Backoff, PeerKey, PeerName};
use weave_sleeve::keys::Role;
use weave_topology::LinkId;

use crate::LinkEnd;

/// How long a better path is waited for before a connection is dialled. Probes may be answered late if many
/// peers start together on a busy machine.
const DIAL_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of connections that are dialled at the same time. Each needs a TLS handshake, and too many
/// of them can delay the probes of better paths.
const MAX_DIALS: usize = 4;

/// How long a connection that is not wanted stays open. The other peer may select a better path later, and
/// still use the connection.
const UNUSED_LIFETIME: Duration = Duration::from_secs(120);

/// How long a connection stays open without a link. The link may be restored soon.
const UNLINKED_LIFETIME: Duration = Duration::from_secs(5);

/// How long a retired connection still carries packets.
const RETIRED_LIFETIME: Duration = Duration::from_secs(10);

/// The delays after failures.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// If a connection was up for this long, its loss starts a new series of failures.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Maximum number of connections with one peer: one per direction, and retired ones. The oldest is closed
/// first.
const MAX_PER_PEER: usize = 4;

/// A link with a peer that may get a connection.
#[derive(Debug, Clone, Copy)]
pub struct ControlLink {
    /// The peer's address, at which it also accepts the connection.
    pub addr: SocketAddr,
    /// The key that the peer must present again.
    pub key: PeerKey,
    /// Whether this peer dialled the link or accepted it.
    pub role: Role,
    /// When the link came up.
    pub since: Instant,
}

#[derive(Debug)]
struct OpenConnection<C> {
    connection: C,
    role: Role,
    since: Instant,
    /// The links that were up together with the connection, and still are.
    links: BTreeSet<LinkId>,
    /// When the connection is closed. `None` unless it is retired.
    close_at: Option<Instant>,
}

/// How soon a wanted connection is dialled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// No better path can become ready.
    Immediate,
    /// The probes of better paths get some time first.
    Delayed,
}

/// Whether the forwarding table requests a connection with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Demand {
    /// No table has arrived since the peer appeared.
    Unknown,
    Wanted {
        since: Instant,
        urgency: Urgency,
    },
    Unwanted {
        since: Instant,
    },
}

impl Demand {
    /// Returns the demand after a new table. `request` is `None` if the table requests no connection.
    const fn updated(self, request: Option<Urgency>, now: Instant) -> Self {
        match (self, request) {
            (Self::Wanted { since, .. }, Some(urgency)) => Self::Wanted { since, urgency },
            (_, Some(urgency)) => Self::Wanted { since: now, urgency },
            (Self::Unwanted { .. }, None) => self,
            (_, None) => Self::Unwanted { since: now },
        }
    }
}

#[derive(Debug)]
struct PeerConnections<C> {
    links: BTreeMap<LinkId, ControlLink>,
    unlinked_since: Option<Instant>,
    demand: Demand,
    dialling: bool,
    backoff: Backoff,
    retry_at: Option<Instant>,
    /// The failure that has caused the backoff.
    last_error: Option<NoConnection>,
    /// The newest last.
    open: Vec<OpenConnection<C>>,
}

impl<C> Default for PeerConnections<C> {
    fn default() -> Self {
        Self {
            links: BTreeMap::new(),
            unlinked_since: None,
            demand: Demand::Unknown,
            dialling: false,
            backoff: RETRY_DELAYS,
            retry_at: None,
            last_error: None,
            open: Vec::new(),
        }
    }
}

/// An action that the data plane must perform.
#[derive(Debug, PartialEq, Eq)]
pub enum QuicAction<C> {
    /// Dial a connection to this address, to the peer with this key.
    Dial(SocketAddr, PeerKey),
    /// Close a connection, with a reason.
    Close(C, CloseReason),
}

/// Why this peer closes a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the text of each reason explains it")]
pub enum CloseReason {
    Unlinked,
    Replaced,
    Unwanted,
}

impl CloseReason {
    /// Returns the text for the log and for the other peer.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unlinked => "the link is down",
            Self::Replaced => "the connection was replaced",
            Self::Unwanted => "a better path is alive",
        }
    }
}

/// Why there is no connection with a peer. `weave status` shows the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each reason explains it")]
pub enum NoConnection {
    #[error("there is no link with the peer, which a connection needs")]
    NoLink,
    #[error("no connection is opened while a better path is alive")]
    Unwanted,
    #[error("cannot open the connection: {0}")]
    DialFailed(String),
    #[error("cannot open the connection: the connection was lost: {0}")]
    Lost(String),
    #[error("the connection is being opened")]
    Dialling,
    #[error("the peer dialled the link, but has not opened the connection")]
    AwaitsPeer,
    #[error("the connection will be opened soon")]
    AwaitsTurn,
    #[error("the connection waits for the probes of better paths")]
    AwaitsProbes,
}

/// The connections with all peers.
#[derive(Debug)]
pub struct QuicConnector<C> {
    peers: BTreeMap<PeerName, PeerConnections<C>>,
}

impl<C> Default for QuicConnector<C> {
    fn default() -> Self {
        Self { peers: BTreeMap::new() }
    }
}

impl<C> QuicConnector<C> {
    /// Handles a new link with a peer.
    pub fn link_up(&mut self, id: LinkId, peer: PeerName, link: ControlLink) {
        let state = self.peers.entry(peer).or_default();
        // The peer may have opened the connection before this peer knew the link.
        for open in state.open.iter_mut().filter(|open| open.links.is_empty()) {
            open.links.insert(id);
        }
        state.links.insert(id, link);
        state.unlinked_since = None;
        // With a new link, a connection may succeed at once.
        state.backoff.reset();
        state.retry_at = None;
    }

    /// Handles the loss of a link.
    pub fn link_down(&mut self, id: LinkId, end: LinkEnd, now: Instant) {
        for state in self.peers.values_mut() {
            if state.links.remove(&id).is_none() {
                continue;
            }
            if state.links.is_empty() {
                state.unlinked_since = Some(now);
            }
            for open in &mut state.open {
                let had_link = open.links.remove(&id);
                if had_link && (end == LinkEnd::SecretWithdrawn || open.links.is_empty()) {
                    open.retire(now);
                }
            }
        }
    }

    /// Replaces the list of peers that need a connection.
    pub fn set_wanted(&mut self, wanted: &BTreeMap<PeerName, Urgency>, now: Instant) {
        for &peer in wanted.keys() {
            self.peers.entry(peer).or_default();
        }
        for (peer, state) in &mut self.peers {
            state.demand = state.demand.updated(wanted.get(peer).copied(), now);
        }
    }

    /// Adds a connection in which this peer has `role`. It retires the earlier ones of the same direction.
    pub fn opened(&mut self, peer: PeerName, role: Role, connection: C, now: Instant) {
        let state = self.peers.entry(peer).or_default();
        if state.links.is_empty() {
            state.unlinked_since.get_or_insert(now);
        }
        if role == Role::Initiator {
            state.dialling = false;
            state.last_error = None;
        }

        for open in state.open.iter_mut().filter(|open| open.role == role) {
            open.retire(now);
        }
        let links = state.links.keys().copied().collect();
        state.open.push(OpenConnection { connection, role, since: now, links, close_at: None });

        let excess = state.open.len().saturating_sub(MAX_PER_PEER);
        for open in &mut state.open[..excess] {
            open.close_at = Some(now);
        }
    }

    /// Handles a failed attempt to dial.
    pub fn failed(&mut self, peer: PeerName, reason: String, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        state.dialling = false;
        state.fail(NoConnection::DialFailed(reason), now);
    }

    /// Handles the loss of the connection for which `is_lost` returns true.
    pub fn lost(&mut self, is_lost: impl Fn(&C) -> bool, reason: &str, now: Instant) {
        for state in self.peers.values_mut() {
            let Some(at) = state.open.iter().position(|open| is_lost(&open.connection)) else { continue };
            let lost = state.open.remove(at);
            // Only the loss of a connection that this peer would dial again counts as a failure.
            if lost.is_retired() || lost.role == Role::Responder {
                continue;
            }
            if now >= lost.since + STABLE_AFTER {
                state.backoff.reset();
            }
            state.fail(NoConnection::Lost(reason.to_owned()), now);
        }
    }

    /// Drops all connections. The links and the demand stay.
    pub fn clear(&mut self) {
        for state in self.peers.values_mut() {
            state.open.clear();
        }
    }

    /// Returns the connections to dial and to close now.
    pub fn poll_actions(&mut self, now: Instant) -> Vec<QuicAction<C>> {
        let mut actions = Vec::new();
        let mut dialling = self.peers.values().filter(|state| state.dialling).count();
        for state in self.peers.values_mut() {
            state.close_due(&mut actions, now);
            if dialling < MAX_DIALS
                && let Some(link) = state.link_to_dial(now)
            {
                state.dialling = true;
                dialling += 1;
                actions.push(QuicAction::Dial(link.addr, link.key));
            }
        }
        self.peers.retain(|_, state| !state.is_obsolete());
        actions
    }

    /// Returns the connection to send to a peer on.
    pub fn connection_to(&self, peer: PeerName) -> Option<&C> {
        let open = &self.peers.get(&peer)?.open;
        let best = open.iter().rev().find(|open| !open.is_retired()).or_else(|| open.last());
        best.map(|open| &open.connection)
    }

    /// Returns why there is no connection with a peer.
    pub fn unavailable_reason(&self, peer: PeerName) -> NoConnection {
        let Some(state) = self.peers.get(&peer).filter(|state| !state.links.is_empty()) else {
            return NoConnection::NoLink;
        };
        let Demand::Wanted { urgency, .. } = state.demand else { return NoConnection::Unwanted };
        if let Some(error) = &state.last_error {
            return error.clone();
        }

        if state.dialling {
            NoConnection::Dialling
        } else if state.links.values().all(|link| link.role == Role::Responder) {
            NoConnection::AwaitsPeer
        } else if urgency == Urgency::Immediate {
            NoConnection::AwaitsTurn
        } else {
            NoConnection::AwaitsProbes
        }
    }
}

impl<C> OpenConnection<C> {
    const fn is_retired(&self) -> bool {
        self.close_at.is_some()
    }

    fn retire(&mut self, now: Instant) {
        self.close_at.get_or_insert(now + RETIRED_LIFETIME);
    }
}

impl<C> PeerConnections<C> {
    /// Removes the connections that must be closed now, and adds an action for each.
    fn close_due(&mut self, actions: &mut Vec<QuicAction<C>>, now: Instant) {
        for open in std::mem::take(&mut self.open) {
            match self.close_reason(&open, now) {
                Some(reason) => actions.push(QuicAction::Close(open.connection, reason)),
                None => self.open.push(open),
            }
        }
    }

    /// Returns why a connection must be closed now. `None` if it stays open.
    fn close_reason(&self, open: &OpenConnection<C>, now: Instant) -> Option<CloseReason> {
        if self.unlinked_since.is_some_and(|since| now >= since + UNLINKED_LIFETIME) {
            return Some(CloseReason::Unlinked);
        }
        if open.close_at.is_some_and(|at| now >= at) {
            return Some(CloseReason::Replaced);
        }
        if let Demand::Unwanted { since } = self.demand
            && open.role == Role::Initiator
            && now >= since + UNUSED_LIFETIME
        {
            return Some(CloseReason::Unwanted);
        }
        None
    }

    /// Returns the link whose peer must be dialled now.
    fn link_to_dial(&self, now: Instant) -> Option<ControlLink> {
        let Demand::Wanted { since, urgency } = self.demand else { return None };
        let is_up = self.open.iter().any(|open| !open.is_retired());
        if is_up || self.dialling || self.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        let link = self.links.values().rev().find(|link| link.role == Role::Initiator)?;
        let is_due = urgency == Urgency::Immediate || now >= link.since.max(since) + DIAL_DELAY;
        if is_due { Some(*link) } else { None }
    }

    fn fail(&mut self, reason: NoConnection, now: Instant) {
        self.retry_at = Some(now + self.backoff.next_delay());
        self.last_error = Some(reason);
    }

    fn is_obsolete(&self) -> bool {
        let is_wanted = matches!(self.demand, Demand::Wanted { .. });
        self.links.is_empty() && self.open.is_empty() && !is_wanted && !self.dialling
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the simulated time needs a start")]
mod tests {
    use super::*;

    const PEER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 7]);
    const LINK: LinkId = LinkId(1);
    const OTHER: LinkId = LinkId(2);

    fn secs(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn link(role: Role, since: Instant) -> ControlLink {
        let addr = SocketAddr::from(([192, 0, 2, 1], 6783));
        ControlLink { addr, key: PeerKey([7; 32]), role, since }
    }

    /// Returns a connector with a link that this peer dialled, and whose peer needs a connection.
    fn wanting() -> (QuicConnector<u32>, Instant) {
        let (mut connector, now) = (QuicConnector::default(), Instant::now());
        connector.link_up(LINK, PEER, link(Role::Initiator, now));
        connector.set_wanted(&BTreeMap::from([(PEER, Urgency::Immediate)]), now);
        (connector, now)
    }

    fn dials(actions: &[QuicAction<u32>]) -> usize {
        actions.iter().filter(|action| matches!(action, QuicAction::Dial(..))).count()
    }

    fn closed(actions: &[QuicAction<u32>]) -> Vec<u32> {
        let to_close = |action: &QuicAction<u32>| match action {
            QuicAction::Close(connection, _) => Some(*connection),
            QuicAction::Dial(..) => None,
        };
        actions.iter().filter_map(to_close).collect()
    }

    #[test]
    fn connection_is_dialled_only_after_waiting_for_a_better_path() {
        let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
        connector.link_up(LINK, PEER, link(Role::Initiator, now));
        assert_eq!(connector.poll_actions(now + secs(100)), []);
        connector.set_wanted(&BTreeMap::from([(PEER, Urgency::Delayed)]), now);
        assert_eq!(connector.poll_actions(now), []);
        assert!(connector.unavailable_reason(PEER).to_string().contains("waits for the probes"));
        assert_eq!(dials(&connector.poll_actions(now + DIAL_DELAY)), 1);
        assert!(connector.unavailable_reason(PEER).to_string().contains("is being opened"));
        // One attempt at a time.
        assert_eq!(connector.poll_actions(now + secs(100)), []);
    }

    #[test]
    fn dial_delay_starts_when_wanted_and_parallel_dials_are_limited() {
        let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
        let peers: Vec<PeerName> = (0..10).map(|last| PeerName::from_bits([2, 0, 0, 0, 0, last])).collect();
        for (&peer, id) in peers.iter().zip(10..) {
            connector.link_up(LinkId(id), peer, link(Role::Initiator, now));
        }
        // The delay starts when the connection is wanted, not when the link comes up.
        let missed = now + secs(100);
        let wanted: BTreeMap<PeerName, Urgency> =
            peers.iter().map(|&peer| (peer, Urgency::Delayed)).collect();
        connector.set_wanted(&wanted, missed);
        assert_eq!(connector.poll_actions(missed), []);
        connector.set_wanted(&wanted, missed + secs(1));
        assert_eq!(dials(&connector.poll_actions(missed + DIAL_DELAY)), MAX_DIALS);
        assert_eq!(dials(&connector.poll_actions(missed + DIAL_DELAY)), 0);
        connector.opened(peers[0], Role::Initiator, 1, missed + DIAL_DELAY);
        connector.failed(peers[1], "no answer".to_owned(), missed + DIAL_DELAY);
        assert_eq!(dials(&connector.poll_actions(missed + DIAL_DELAY)), 2);
    }

    #[test]
    fn only_the_peer_that_dialled_the_link_dials_the_connection() {
        let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
        connector.link_up(LINK, PEER, link(Role::Responder, now));
        connector.set_wanted(&BTreeMap::from([(PEER, Urgency::Immediate)]), now);
        assert_eq!(connector.poll_actions(now + secs(100)), []);
        connector.opened(PEER, Role::Responder, 1, now);
        assert_eq!(connector.connection_to(PEER), Some(&1));
        // The peer that dialled the connection closes it.
        connector.set_wanted(&BTreeMap::new(), now);
        assert_eq!(connector.poll_actions(now + UNUSED_LIFETIME * 2), []);
        assert_eq!(connector.connection_to(PEER), Some(&1));
    }

    #[test]
    fn unwanted_connection_is_closed_after_its_lifetime() {
        let (mut connector, now) = wanting();
        connector.poll_actions(now);
        connector.opened(PEER, Role::Initiator, 1, now);
        connector.set_wanted(&BTreeMap::new(), now);
        assert_eq!(connector.poll_actions(now + UNUSED_LIFETIME - secs(1)), []);
        connector.set_wanted(&BTreeMap::from([(PEER, Urgency::Delayed)]), now + UNUSED_LIFETIME - secs(1));
        connector.set_wanted(&BTreeMap::new(), now + UNUSED_LIFETIME);
        assert_eq!(connector.poll_actions(now + UNUSED_LIFETIME + secs(1)), []);
        assert_eq!(closed(&connector.poll_actions(now + UNUSED_LIFETIME * 2)), [1]);
        assert_eq!(connector.connection_to(PEER), None);
    }

    #[test]
    fn backoff_doubles_per_failure_and_a_stable_connection_resets_it() {
        let (mut connector, mut now) = wanting();
        let mut pauses = Vec::new();
        for _ in 0..9 {
            let failed = now;
            while dials(&connector.poll_actions(now)) == 0 {
                now += secs(1);
            }
            pauses.push((now - failed).as_secs());
            connector.failed(PEER, "no answer".to_owned(), now);
        }
        assert_eq!(pauses, [0, 1, 2, 4, 8, 16, 32, 60, 60]);
        assert!(connector.unavailable_reason(PEER).to_string().contains("no answer"));
        now += secs(60);
        assert_eq!(dials(&connector.poll_actions(now)), 1);
        connector.opened(PEER, Role::Initiator, 1, now);
        connector.lost(|&connection| connection == 1, "silence", now + STABLE_AFTER);
        assert_eq!(connector.connection_to(PEER), None);
        assert_eq!(dials(&connector.poll_actions(now + STABLE_AFTER + secs(1))), 1);
    }

    #[test]
    fn connection_is_replaced_with_a_new_link_and_closed_without_links() {
        let (mut connector, now) = wanting();
        connector.poll_actions(now);
        connector.opened(PEER, Role::Initiator, 1, now);
        connector.link_down(LINK, LinkEnd::Closed, now);
        assert_eq!(connector.poll_actions(now + secs(1)), []);
        connector.link_up(OTHER, PEER, link(Role::Initiator, now + secs(2)));
        assert_eq!(dials(&connector.poll_actions(now + secs(2))), 1);
        assert_eq!(connector.connection_to(PEER), Some(&1));
        connector.opened(PEER, Role::Initiator, 2, now + secs(3));
        assert_eq!(closed(&connector.poll_actions(now + RETIRED_LIFETIME)), [1]);
        assert_eq!(connector.poll_actions(now + secs(100)), []);
        connector.link_down(OTHER, LinkEnd::Closed, now + secs(100));
        assert_eq!(closed(&connector.poll_actions(now + secs(100) + UNLINKED_LIFETIME)), [2]);
    }

    #[test]
    fn connection_that_precedes_its_link_belongs_to_it() {
        let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
        connector.opened(PEER, Role::Responder, 1, now);
        connector.link_up(LINK, PEER, link(Role::Responder, now));
        connector.link_up(OTHER, PEER, link(Role::Responder, now));
        assert_eq!(connector.poll_actions(now + secs(100)), []);
        connector.link_down(LINK, LinkEnd::Closed, now + secs(100));
        assert_eq!(closed(&connector.poll_actions(now + secs(100) + RETIRED_LIFETIME)), [1]);
    }

    #[test]
    fn connection_without_link_is_closed_soon() {
        let (mut connector, now) = (QuicConnector::<u32>::default(), Instant::now());
        connector.opened(PEER, Role::Responder, 1, now);
        assert_eq!(closed(&connector.poll_actions(now + UNLINKED_LIFETIME)), [1]);
    }

    #[test]
    fn withdrawn_secret_replaces_the_connection() {
        let (mut connector, now) = wanting();
        connector.poll_actions(now);
        connector.opened(PEER, Role::Initiator, 1, now);
        connector.link_up(OTHER, PEER, link(Role::Initiator, now));
        connector.link_down(LINK, LinkEnd::SecretWithdrawn, now);
        assert_eq!(dials(&connector.poll_actions(now)), 1);
        assert_eq!(connector.connection_to(PEER), Some(&1));
        connector.opened(PEER, Role::Initiator, 2, now + secs(1));
        assert_eq!(connector.connection_to(PEER), Some(&2));
        assert_eq!(closed(&connector.poll_actions(now + RETIRED_LIFETIME)), [1]);
        assert_eq!(connector.connection_to(PEER), Some(&2));
    }

    #[test]
    fn number_of_connections_per_peer_is_limited() {
        let (mut connector, now) = (QuicConnector::default(), Instant::now());
        connector.link_up(LINK, PEER, link(Role::Responder, now));
        (0..20).for_each(|connection| connector.opened(PEER, Role::Responder, connection, now));
        assert_eq!(closed(&connector.poll_actions(now)).len(), 20 - MAX_PER_PEER);
        assert_eq!(connector.connection_to(PEER), Some(&19));
    }
}
