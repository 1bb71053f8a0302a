//! The congestion controller of QUIC connections that carry pods' packets over TCP.
//!
//! TCP never drops a packet. What the path cannot carry waits in the kernel, in a proxy or in a router, and
//! every later packet waits behind it. So this controller limits the bytes in flight by the delay that they
//! cause. Packets beyond the limit wait in the backlog, where each queue has its turn, or are dropped there.
//! The pods' flows then slow down.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

/// The limit shrinks while a round trip takes this much longer than the shortest one, and grows otherwise.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(8);
/// Upper bound of the limit, in bytes. It is enough for 300 Mb/s around half the earth.
const MAX_IN_FLIGHT: u64 = 4 << 20;
/// Lower bound of the limit, in bytes: some datagrams.
const MIN_IN_FLIGHT: u64 = 64 << 10;

/// A round trip with too much delay reduces the limit by one part in so many.
const DECREASE_DIVISOR: u64 = 8;
/// Any other round trip that uses more than half of the limit raises it by one part in so many.
const INCREASE_DIVISOR: u64 = 4;

/// Creates the controller of each connection.
#[derive(Debug)]
pub(super) struct DelayControllerFactory;

impl ControllerFactory for DelayControllerFactory {
    fn build(self: Arc<Self>, now: Instant, _mtu: u16) -> Box<dyn Controller> {
        Box::new(DelayController::new(now))
    }
}

#[derive(Debug, Clone)]
struct DelayController {
    limit: u64,
    /// When the limit was last examined. That happens once per round trip.
    round_began: Instant,
    /// The bytes that were acknowledged in this round.
    acked: u64,
    /// The shortest round trip time in this round. `Duration::MAX` before its first acknowledgement.
    shortest_trip: Duration,
}

impl DelayController {
    const fn new(now: Instant) -> Self {
        Self { limit: MIN_IN_FLIGHT, round_began: now, acked: 0, shortest_trip: Duration::MAX }
    }

    /// Handles the acknowledgement of `bytes`. `idle_trip` is the round trip time without any queue.
    fn handle_ack(&mut self, sent: Instant, bytes: u64, idle_trip: Duration, now: Instant) {
        self.acked += bytes;
        self.shortest_trip = self.shortest_trip.min(now.saturating_duration_since(sent));
        // A round ends when a packet that was sent during it is acknowledged.
        if sent <= self.round_began {
            return;
        }
        let limit = if self.shortest_trip > idle_trip + MAX_QUEUE_DELAY {
            self.limit - self.limit / DECREASE_DIVISOR
        } else if self.acked > self.limit / 2 {
            self.limit + self.limit / INCREASE_DIVISOR
        } else {
            // A limit that is not used says nothing about the path.
            self.limit
        };
        *self = Self { limit: limit.clamp(MIN_IN_FLIGHT, MAX_IN_FLIGHT), ..Self::new(now) };
    }
}

impl Controller for DelayController {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, _app_limited: bool, rtt: &RttEstimator) {
        self.handle_ack(sent, bytes, rtt.min(), now);
    }

    /// Does nothing, because TCP hides the loss on the path.
    fn on_congestion_event(&mut self, _now: Instant, _sent: Instant, _persistent: bool, _lost_bytes: u64) {}

    fn on_mtu_update(&mut self, _new_mtu: u16) {}

    fn window(&self) -> u64 {
        self.limit
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        MIN_IN_FLIGHT
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends as much as the limit allows over a path of 100 Mb/s with an endless queue, one round trip after
    /// the other.
    #[test]
    fn limit_fills_the_path_but_not_its_queue() {
        const BYTES_PER_SECOND: f64 = 12.5e6;
        for idle_trip in [1, 20, 100].map(Duration::from_millis) {
            let mut now = Instant::now();
            let mut controller = DelayController::new(now);
            let (mut bytes, mut time, mut longest) = (0, Duration::ZERO, Duration::ZERO);
            for round in 0..200 {
                let trip = idle_trip.max(Duration::from_secs_f64(controller.limit as f64 / BYTES_PER_SECOND));
                if round >= 50 {
                    (bytes, time, longest) = (bytes + controller.limit, time + trip, longest.max(trip));
                }
                let sent = now + Duration::from_micros(1);
                now = sent + trip;
                controller.handle_ack(sent, controller.limit, idle_trip, now);
            }
            assert!(bytes as f64 / time.as_secs_f64() > 0.9 * BYTES_PER_SECOND, "{idle_trip:?}");
            assert!(longest < idle_trip + Duration::from_millis(40), "{idle_trip:?}: {longest:?}");
        }
    }
}
