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
//! of them is no longer valid. It is closed `RETIRED_LIFETIME` later, and meanwhile carries packets if
//! there is no other. The peer that accepted a connection closes it only if it is retired, or if there is no
//! link.
//!
//! `C` is the type of a connection.

mod peer;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use weave_proto::{PeerKey, PeerName};
use weave_sleeve::keys::Role;
use weave_topology::LinkId;

use self::peer::PeerConnections;
use crate::LinkEnd;

/// Maximum number of connections that are dialled at the same time. Each needs a TLS handshake, and too many
/// of them can delay the probes of better paths.
const MAX_DIALS: usize = 4;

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

/// How soon a wanted connection is dialled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// No better path can become ready.
    Immediate,
    /// The probes of better paths get some time first.
    Delayed,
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
        self.peers.entry(peer).or_default().on_link_up(id, link);
    }

    /// Handles the loss of a link.
    pub fn link_down(&mut self, id: LinkId, end: LinkEnd, now: Instant) {
        for state in self.peers.values_mut() {
            state.on_link_down(id, end, now);
        }
    }

    /// Replaces the list of peers that need a connection.
    pub fn set_wanted(&mut self, wanted: &BTreeMap<PeerName, Urgency>, now: Instant) {
        for &peer in wanted.keys() {
            self.peers.entry(peer).or_default();
        }
        for (peer, state) in &mut self.peers {
            state.set_request(wanted.get(peer).copied(), now);
        }
    }

    /// Adds a connection in which this peer has `role`. It retires the earlier ones of the same direction.
    pub fn on_opened(&mut self, peer: PeerName, role: Role, connection: C, now: Instant) {
        self.peers.entry(peer).or_default().on_opened(role, connection, now);
    }

    /// Handles a failed attempt to dial. `reason` is a text for the operator.
    pub fn on_dial_failed(&mut self, peer: PeerName, reason: String, now: Instant) {
        if let Some(state) = self.peers.get_mut(&peer) {
            state.on_dial_failed(reason, now);
        }
    }

    /// Handles the loss of the connection for which `is_lost` returns true. `reason` is a text for the
    /// operator.
    pub fn on_lost(&mut self, is_lost: impl Fn(&C) -> bool, reason: &str, now: Instant) {
        for state in self.peers.values_mut() {
            state.on_lost(&is_lost, reason, now);
        }
    }

    /// Drops all connections. It causes no [`QuicAction::Close`], and the wanted ones are dialled again.
    pub fn clear(&mut self) {
        for state in self.peers.values_mut() {
            state.drop_connections();
        }
    }

    /// Returns the connections to dial and to close now.
    pub fn poll_actions(&mut self, now: Instant) -> Vec<QuicAction<C>> {
        let mut actions = Vec::new();
        let mut dials = self.peers.values().filter(|state| state.is_dialling()).count();
        for state in self.peers.values_mut() {
            actions.extend(state.close_due(now));
            if dials < MAX_DIALS
                && let Some(link) = state.link_to_dial(now)
            {
                state.on_dial_started();
                dials += 1;
                actions.push(QuicAction::Dial(link.addr, link.key));
            }
        }
        self.peers.retain(|_, state| !state.is_obsolete());
        actions
    }

    /// Returns the connection to send to a peer on.
    pub fn connection_to(&self, peer: PeerName) -> Option<&C> {
        self.peers.get(&peer)?.best_connection()
    }

    /// Returns why there is no connection with a peer.
    pub fn unavailable_reason(&self, peer: PeerName) -> NoConnection {
        self.peers.get(&peer).map_or(NoConnection::NoLink, PeerConnections::unavailable_reason)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the simulated time needs a start")]
mod tests;
