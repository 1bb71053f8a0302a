//! The QUIC connections for pods' packets with one peer, and when to dial or close one.
//!
//! A connection is *wanted* while the forwarding table requests it, and needs a *link*, which is a control
//! connection with the same peer. A *retired* connection is closed soon, and until then carries packets only
//! if there is no other. `C` is the type of a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::Backoff;
use weave_sleeve::keys::Role;
use weave_topology::LinkId;

use super::{CloseReason, ControlLink, NoConnection, QuicAction, Urgency};
use crate::LinkEnd;

/// How long a better path is waited for before a connection is dialled. Probes may be answered late if many
/// peers start together on a busy machine.
pub(super) const DIAL_DELAY: Duration = Duration::from_secs(5);

/// How long a connection that is not wanted stays open. The other peer may select a better path later, and
/// still use the connection.
pub(super) const UNUSED_LIFETIME: Duration = Duration::from_secs(120);

/// How long a connection stays open without a link. The link may be restored soon.
pub(super) const UNLINKED_LIFETIME: Duration = Duration::from_secs(5);

/// How long a retired connection still carries packets.
pub(super) const RETIRED_LIFETIME: Duration = Duration::from_secs(10);

/// The delays after failures.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// If a connection was up for this long, its loss starts a new series of failures.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Maximum number of connections with one peer: one per direction, and retired ones. The oldest is closed
/// first.
pub(super) const MAX_PER_PEER: usize = 4;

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

impl<C> OpenConnection<C> {
    const fn is_retired(&self) -> bool {
        self.close_at.is_some()
    }

    fn retire(&mut self, now: Instant) {
        self.close_at.get_or_insert(now + RETIRED_LIFETIME);
    }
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
pub(super) struct PeerConnections<C> {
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

impl<C> PeerConnections<C> {
    pub(super) fn on_link_up(&mut self, id: LinkId, link: ControlLink) {
        // The peer may have opened the connection before this peer knew the link.
        for open in self.open.iter_mut().filter(|open| open.links.is_empty()) {
            open.links.insert(id);
        }
        self.links.insert(id, link);
        self.unlinked_since = None;

        // With a new link, a connection may succeed at once.
        self.backoff.reset();
        self.retry_at = None;
    }

    /// Retires the connections that have depended on a link. Does nothing if the link leads to another peer.
    pub(super) fn on_link_down(&mut self, id: LinkId, end: LinkEnd, now: Instant) {
        if self.links.remove(&id).is_none() {
            return;
        }
        if self.links.is_empty() {
            self.unlinked_since = Some(now);
        }
        for open in &mut self.open {
            let had_link = open.links.remove(&id);
            // The withdrawn secret may also have admitted the connection, so its other links do not keep it.
            if had_link && (end == LinkEnd::SecretWithdrawn || open.links.is_empty()) {
                open.retire(now);
            }
        }
    }

    /// Notes what a new forwarding table requests. `None` if it requests no connection.
    pub(super) const fn set_request(&mut self, request: Option<Urgency>, now: Instant) {
        self.demand = self.demand.updated(request, now);
    }

    pub(super) const fn is_dialling(&self) -> bool {
        self.dialling
    }

    pub(super) const fn on_dial_started(&mut self) {
        self.dialling = true;
    }

    pub(super) fn on_dial_failed(&mut self, reason: String, now: Instant) {
        self.dialling = false;
        self.back_off(NoConnection::DialFailed(reason), now);
    }

    /// Adds a connection in which this peer has `role`, and retires the earlier ones of the same direction.
    pub(super) fn on_opened(&mut self, role: Role, connection: C, now: Instant) {
        if self.links.is_empty() {
            self.unlinked_since.get_or_insert(now);
        }
        if role == Role::Initiator {
            self.dialling = false;
            self.last_error = None;
        }

        for open in self.open.iter_mut().filter(|open| open.role == role) {
            open.retire(now);
        }
        let links = self.links.keys().copied().collect();
        self.open.push(OpenConnection { connection, role, since: now, links, close_at: None });

        let excess = self.open.len().saturating_sub(MAX_PER_PEER);
        for open in &mut self.open[..excess] {
            open.close_at = Some(now);
        }
    }

    /// Removes the connection for which `is_lost` returns true, if it is one with this peer.
    pub(super) fn on_lost(&mut self, is_lost: impl Fn(&C) -> bool, reason: &str, now: Instant) {
        let Some(at) = self.open.iter().position(|open| is_lost(&open.connection)) else { return };
        let lost = self.open.remove(at);

        // Only the loss of a connection that this peer would dial again counts as a failure.
        if lost.is_retired() || lost.role == Role::Responder {
            return;
        }
        if now >= lost.since + STABLE_AFTER {
            self.backoff.reset();
        }
        self.back_off(NoConnection::Lost(reason.to_owned()), now);
    }

    pub(super) fn drop_connections(&mut self) {
        self.open.clear();
    }

    /// Returns the newest connection that is not retired, or else the newest one.
    pub(super) fn best_connection(&self) -> Option<&C> {
        let current = self.open.iter().rfind(|open| !open.is_retired());
        let best = current.or_else(|| self.open.last())?;
        Some(&best.connection)
    }

    /// Returns why there is no connection. It has a meaning only if [`Self::best_connection`] is `None`.
    pub(super) fn unavailable_reason(&self) -> NoConnection {
        if self.links.is_empty() {
            return NoConnection::NoLink;
        }
        let Demand::Wanted { urgency, .. } = self.demand else { return NoConnection::Unwanted };
        if let Some(error) = &self.last_error {
            return error.clone();
        }

        if self.dialling {
            NoConnection::Dialling
        } else if self.links.values().all(|link| link.role == Role::Responder) {
            NoConnection::AwaitsPeer
        } else if urgency == Urgency::Immediate {
            NoConnection::AwaitsTurn
        } else {
            NoConnection::AwaitsProbes
        }
    }

    /// Removes the connections that must be closed now, and returns an action for each.
    pub(super) fn close_due(&mut self, now: Instant) -> Vec<QuicAction<C>> {
        let mut actions = Vec::new();
        for open in std::mem::take(&mut self.open) {
            match self.close_reason(&open, now) {
                Some(reason) => actions.push(QuicAction::Close(open.connection, reason)),
                None => self.open.push(open),
            }
        }
        actions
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
    pub(super) fn link_to_dial(&self, now: Instant) -> Option<ControlLink> {
        let Demand::Wanted { since, urgency } = self.demand else { return None };
        let is_up = self.open.iter().any(|open| !open.is_retired());
        if is_up || self.dialling || self.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        // Only the peer that dialled a link dials the connection, because that direction is known to work.
        let link = self.links.values().rfind(|link| link.role == Role::Initiator)?;
        let is_due = urgency == Urgency::Immediate || now >= link.since.max(since) + DIAL_DELAY;
        if is_due { Some(*link) } else { None }
    }

    /// Notes a failure, and postpones the next attempt to dial.
    fn back_off(&mut self, reason: NoConnection, now: Instant) {
        self.retry_at = Some(now + self.backoff.next_delay());
        self.last_error = Some(reason);
    }

    /// Returns whether nothing is left to remember about the peer.
    pub(super) fn is_obsolete(&self) -> bool {
        let is_wanted = matches!(self.demand, Demand::Wanted { .. });
        self.links.is_empty() && self.open.is_empty() && !is_wanted && !self.dialling
    }
}
