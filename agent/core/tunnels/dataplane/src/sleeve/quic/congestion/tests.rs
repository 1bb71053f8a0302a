use std::time::Duration;

use proptest::prelude::*;

use super::*;

/// Bytes sent in one round trip.
const ROUND: u64 = 1_000_000;

/// Returns the limit after a round trip with `lost` bytes, or with a congestion mark.
fn bound_after(before: u64, lost: u64, marked: bool) -> u64 {
    RoundTrip { acked: ROUND - lost, lost, marked, ..RoundTrip::new(Instant::now()) }.next_limit(before)
}

#[test]
fn heavy_loss_halves_the_limit_and_random_loss_does_not() {
    assert_eq!(bound_after(MAX_IN_FLIGHT, ROUND / 10, false), MAX_IN_FLIGHT);
    assert_eq!(bound_after(MAX_IN_FLIGHT, ROUND / 2, false), MAX_IN_FLIGHT / 2);
    let mut bound = MAX_IN_FLIGHT;
    for _ in 0..20 {
        bound = bound_after(bound, ROUND / 2, false);
    }
    assert_eq!(bound, MIN_IN_FLIGHT);
    for _ in 0..20 {
        bound = bound_after(bound, 0, false);
    }
    assert_eq!(bound, MAX_IN_FLIGHT, "the limit recovers");
}

#[test]
fn congestion_mark_reduces_the_limit_by_an_eighth() {
    assert_eq!(bound_after(1 << 20, 0, true), (1 << 20) - (1 << 17));
}

#[test]
fn round_trip_ends_with_an_acknowledgement_of_its_own_packets() {
    let began = Instant::now();
    let later = began + Duration::from_millis(1);
    let mut controller = TunnelController::new(began);
    controller.on_congestion_event(began, began, false, ROUND);
    controller.handle_ack(later, began, 1500);
    assert_eq!(controller.window(), INITIAL_IN_FLIGHT, "sent before the round began");
    controller.handle_ack(later, later, 1500);
    assert_eq!(controller.window(), INITIAL_IN_FLIGHT / 2);
    assert_eq!((controller.round.acked, controller.round.lost), (1500, 0), "a new round trip");
}

proptest! {
    #[test]
    fn limit_stays_between_its_bounds(rounds in proptest::collection::vec((0..=ROUND, any::<bool>()), 0..50)) {
        let mut bound = INITIAL_IN_FLIGHT;
        for (lost, marked) in rounds {
            bound = bound_after(bound, lost, marked);
            prop_assert!((MIN_IN_FLIGHT..=MAX_IN_FLIGHT).contains(&bound));
        }
    }
}
