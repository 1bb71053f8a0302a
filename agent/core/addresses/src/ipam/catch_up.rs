//! Tracks what a peer waits for after it has started or joined: a neighbour's state, and routes to the
//! owners.

use std::time::{Duration, Instant};

use crate::donation::MeshCounts;

/// How long a peer waits after its start for a neighbour's state, before it gives out addresses. Its store
/// may be an old copy, or it may have been removed.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a new peer waits for routes through the mesh before it asks for addresses. The ring arrives
/// before these routes. Without the wait, every new peer would ask the first peer that it connected to, and
/// cut that peer's share into small pieces.
const ROUTES_TIMEOUT: Duration = Duration::from_millis(500);

/// A new peer stops waiting for routes when at most this many owners are out of reach for each one in reach.
const MAX_ABSENT_PER_PRESENT: u128 = 4;

/// The waits of a peer whose knowledge of the mesh may be incomplete. They are independent of each other.
#[derive(Debug, Clone, Default)]
pub(super) struct CatchUp {
    /// The end of the wait for a neighbour's state.
    state_until: Option<Instant>,
    /// The end of the wait for routes.
    routes_until: Option<Instant>,
    /// Whether the ring is not compared with a neighbour's yet. This has no timeout.
    is_ring_in_doubt: bool,
}

impl CatchUp {
    /// Notes that this peer's ring comes from a store, and may be outdated.
    pub(super) const fn doubt_ring(&mut self) {
        self.is_ring_in_doubt = true;
    }

    /// Notes that a neighbour has no later ring than this peer.
    pub(super) const fn confirm_ring(&mut self) {
        self.is_ring_in_doubt = false;
    }

    pub(super) const fn may_have_old_ring(&self) -> bool {
        self.is_ring_in_doubt
    }

    /// Starts to wait for a neighbour's state: see [`CATCH_UP_TIMEOUT`].
    pub(super) fn await_state(&mut self, now: Instant) {
        self.state_until = Some(now + CATCH_UP_TIMEOUT);
    }

    /// Starts to wait for routes to the owners: see [`ROUTES_TIMEOUT`].
    pub(super) fn await_routes(&mut self, now: Instant) {
        self.routes_until = Some(now + ROUTES_TIMEOUT);
    }

    /// Ends the wait for a neighbour's state.
    pub(super) const fn on_neighbour_state(&mut self) {
        self.state_until = None;
    }

    /// Ends the waits that have timed out, and the wait for routes if enough owners are in reach.
    pub(super) fn update(&mut self, mesh: MeshCounts, now: Instant) {
        let reaches_enough = mesh.absent <= MAX_ABSENT_PER_PRESENT * mesh.present.max(1);
        self.state_until.take_if(|until| *until <= now);
        self.routes_until.take_if(|until| *until <= now || reaches_enough);
    }

    /// Returns when the wait for a neighbour's state ends. `None` if this peer does not wait.
    pub(super) const fn state_deadline(&self) -> Option<Instant> {
        self.state_until
    }

    /// Returns when the wait for routes ends. `None` if this peer does not wait.
    pub(super) const fn routes_deadline(&self) -> Option<Instant> {
        self.routes_until
    }

    pub(super) const fn awaits_state(&self) -> bool {
        self.state_until.is_some()
    }

    pub(super) const fn awaits_routes(&self) -> bool {
        self.routes_until.is_some()
    }
}
