use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;

#[test]
fn delay_doubles_up_to_the_maximum_with_jitter() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut backoff = Backoff::default();
    let mut expected = MIN_DELAY;
    for _ in 0..40 {
        let delay = backoff.next(&mut rng);
        assert!(delay >= expected.mul_f64(1.0 - JITTER) && delay <= expected.mul_f64(1.0 + JITTER));
        expected = (expected * 2).min(MAX_DELAY);
    }
}

#[test]
fn reset_starts_again_at_the_minimum() {
    let mut rng = StdRng::seed_from_u64(2);
    let mut backoff = Backoff::default();
    backoff.next_max(&mut rng);
    backoff.reset();
    assert!(backoff.next(&mut rng) <= MIN_DELAY.mul_f64(1.0 + JITTER));
}

#[test]
fn delay_stays_at_the_maximum_after_next_max() {
    let mut rng = StdRng::seed_from_u64(3);
    let mut backoff = Backoff::default();
    backoff.next_max(&mut rng);
    assert!(backoff.next(&mut rng) >= MAX_DELAY.mul_f64(1.0 - JITTER));
}
