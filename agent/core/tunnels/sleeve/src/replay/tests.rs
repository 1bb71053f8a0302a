use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

/// Remembers all counters.
#[derive(Default)]
struct Reference {
    seen: BTreeSet<u64>,
}

impl Reference {
    fn mark_received(&mut self, counter: u64) -> Result<(), Replayed> {
        let too_old = self.seen.last().is_some_and(|&newest| newest.saturating_sub(counter) >= REPLAY_WINDOW);
        if too_old || !self.seen.insert(counter) { Err(Replayed) } else { Ok(()) }
    }
}

proptest! {
    #[test]
    fn window_accepts_the_same_counters_as_an_unlimited_one(steps in proptest::collection::vec((-40_000_i64..40_000, 1_usize..80), 1..200)) {
        let (mut window, mut reference) = (ReplayWindow::default(), Reference::default());
        let mut at = 20_000_i64;
        for (step, run) in steps {
            at = (at + step).max(0);
            for counter in (at as u64)..(at as u64 + run as u64) {
                let fresh = window.is_fresh(counter);
                let result = window.mark_received(counter);
                prop_assert_eq!(fresh, result.is_ok());
                prop_assert_eq!(result, reference.mark_received(counter), "counter {}", counter);
            }
        }
    }
}

#[test]
fn window_has_at_least_8192_counters() {
    const { assert!(REPLAY_WINDOW >= 8192) };
    let mut window = ReplayWindow::default();
    window.mark_received(REPLAY_WINDOW).unwrap();
    assert!(window.is_fresh(1));
    assert!(!window.is_fresh(0), "older than the window");
}

#[test]
fn jump_over_the_whole_window_clears_it() {
    let mut window = ReplayWindow::default();
    (0..20_000).for_each(|counter| window.mark_received(counter).unwrap());
    window.mark_received(1 << 40).unwrap();
    let oldest = (1 << 40) - REPLAY_WINDOW + 1;
    (oldest..1 << 40).for_each(|counter| window.mark_received(counter).unwrap());
    assert_eq!(window.mark_received(oldest), Err(Replayed));
}
