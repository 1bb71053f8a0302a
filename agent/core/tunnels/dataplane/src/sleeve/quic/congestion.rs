//! The congestion controller of QUIC connections that carry pods' packets.
//!
//! The pods' flows have their own congestion control: they notice lost packets and slow down. A second
//! controller would react later, and for all flows together. So this one only limits the bytes in flight, for
//! flows that do not slow down:
//!
//! * The limit is high enough for a path with 10 Gb/s and 6 ms.
//! * If more than a quarter of a round trip's bytes were lost, the limit is halved, down to a minimum. If
//!   less than a sixteenth was lost, it is doubled. Flows with congestion control stay below the limit.
//!   Random loss of every tenth packet does not change it.
//! * A congestion mark (ECN) on the connection's own packets reduces the limit by an eighth per round trip.
//!   The pods cannot see the mark, but they notice the packets that are then dropped before they are sent.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

/// Upper bound of the limit, in bytes.
const MAX_IN_FLIGHT: u64 = 8 << 20;
/// Lower bound of the limit, in bytes: about 40 packets.
const MIN_IN_FLIGHT: u64 = 64 << 10;
/// The limit of a new connection, in bytes.
const INITIAL_IN_FLIGHT: u64 = 1 << 20;

/// A round trip that loses more than one in so many bytes halves the limit.
const HEAVY_LOSS_DIVISOR: u64 = 4;
/// A round trip that loses less than one in so many bytes doubles the limit.
const LIGHT_LOSS_DIVISOR: u64 = 16;
/// A round trip with a congestion mark reduces the limit by one part in so many.
const MARK_DIVISOR: u64 = 8;

/// Creates the controller of each connection.
#[derive(Debug)]
pub(super) struct TunnelControllerFactory;

impl ControllerFactory for TunnelControllerFactory {
    fn build(self: Arc<Self>, now: Instant, _mtu: u16) -> Box<dyn Controller> {
        Box::new(TunnelController::new(now))
    }
}

/// Limits the bytes in flight of one connection.
#[derive(Debug, Clone)]
struct TunnelController {
    limit: u64,
    round: RoundTrip,
}

/// The acknowledged and lost bytes of about one round trip.
#[derive(Debug, Clone, Copy)]
struct RoundTrip {
    began: Instant,
    acked: u64,
    lost: u64,
    marked: bool,
}

impl RoundTrip {
    const fn new(now: Instant) -> Self {
        Self { began: now, acked: 0, lost: 0, marked: false }
    }

    fn next_limit(self, before: u64) -> u64 {
        let Self { acked, lost, marked, .. } = self;
        let all = acked + lost;
        let next = if lost > all / HEAVY_LOSS_DIVISOR {
            before / 2
        } else if marked {
            before - before / MARK_DIVISOR
        } else if lost < all / LIGHT_LOSS_DIVISOR {
            before * 2
        } else {
            before
        };
        next.clamp(MIN_IN_FLIGHT, MAX_IN_FLIGHT)
    }
}

impl TunnelController {
    const fn new(now: Instant) -> Self {
        Self { limit: INITIAL_IN_FLIGHT, round: RoundTrip::new(now) }
    }

    fn handle_ack(&mut self, now: Instant, sent: Instant, bytes: u64) {
        // A packet that was sent after the start of the round trip is acknowledged: the round trip is over.
        if sent > self.round.began {
            self.limit = self.round.next_limit(self.limit);
            self.round = RoundTrip::new(now);
        }
        self.round.acked += bytes;
    }
}

impl Controller for TunnelController {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, _app_limited: bool, _rtt: &RttEstimator) {
        self.handle_ack(now, sent, bytes);
    }

    fn on_congestion_event(&mut self, _now: Instant, _sent: Instant, _persistent: bool, lost_bytes: u64) {
        self.round.lost += lost_bytes;
        // quinn reports a congestion mark as an event without lost bytes.
        self.round.marked |= lost_bytes == 0;
    }

    fn on_mtu_update(&mut self, _new_mtu: u16) {}

    fn window(&self) -> u64 {
        self.limit
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        INITIAL_IN_FLIGHT
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests;
