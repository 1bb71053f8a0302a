use std::collections::HashSet;
use std::mem::discriminant;

use super::*;

const SHORT: Duration = Duration::from_secs(30);
const LONG: Duration = Duration::from_secs(600);

#[test]
fn thirty_seconds_contain_every_kind_of_fault() {
    for seed in 0..100 {
        let faults = rounds(seed, SHORT).into_iter().flat_map(|round| round.faults);
        let kinds: HashSet<_> = faults.map(|fault| discriminant(&fault)).collect();
        assert_eq!(kinds.len(), deck(&mut SeededRng::new(0)).len(), "seed {seed}");
    }
}

#[test]
fn run_that_ends_with_a_round_repeats_all_up_to_it() {
    let all = rounds(7, LONG);
    for (index, round) in all.iter().enumerate() {
        assert_eq!(rounds(7, round.end), all[..=index]);
    }
    assert!(all.last().unwrap().end >= LONG);
}

#[test]
fn other_seed_gives_other_rounds() {
    assert_ne!(rounds(1, SHORT), rounds(2, SHORT));
}

#[test]
fn first_agent_is_never_ended() {
    let mut faults = (0..100).flat_map(|seed| rounds(seed, LONG)).flat_map(|round| round.faults);
    assert!(!faults.any(|fault| matches!(fault, Fault::Kill { node: 0 } | Fault::Replace { node: 0 })));
}
