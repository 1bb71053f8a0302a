//! The first thirty seconds of `make chaos`, which contain every kind of fault, and the first rounds of an operator.

use std::time::Duration;

use weave_netns::{chaos, run_in_lab};

const SEED: u64 = 1;
/// In its first three rounds, the hub returns from a snapshot, has a full disk, and is lost.
const OPERATOR_SEED: u64 = 98;

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_cluster_recovers_from_every_kind_of_fault() {
    run_in_lab(|lab| chaos::run(lab, SEED, Duration::from_secs(30)));
}

#[test]
#[ignore = "needs the last release: make test-system STAGE=long"]
fn long_commands_tell_the_truth_on_the_bad_days_of_a_hub() {
    run_in_lab(|lab| chaos::operator::run(lab, OPERATOR_SEED, 3));
}
