//! The first thirty seconds of `make chaos`, which contain every kind of fault.

use std::time::Duration;

use weave_netns::{chaos, run_in_lab};

const SEED: u64 = 1;

#[test]
fn long_timed_cluster_recovers_from_every_kind_of_fault() {
    run_in_lab(|lab| chaos::run(lab, SEED, Duration::from_secs(30)));
}
