//! Measures the time per record, for each step: `cargo bench -p weave-sleeve --bench packets`. Shows the best of
//! several rounds. Compare only results of the same run.

#![expect(
    clippy::print_stdout,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a benchmark prints its results, and may panic"
)]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

mod steps;

use std::time::{Duration, Instant};

use steps::Step;

const ROUNDS: usize = 9;
const MIN_ROUND_TIME: Duration = Duration::from_millis(10);

fn main() {
    for mut step in steps::all() {
        let times = repetitions(&mut step);
        let best = (0..ROUNDS).map(|_| round(&mut step, times)).fold(f64::MAX, f64::min) / times as f64;
        let rate = step.bytes as f64 / best / 1e9;
        let rate = if step.bytes == 0 { String::new() } else { format!("{rate:7.2} GB/s") };
        println!("{:44} {:9.1} ns {rate}", step.name, best * 1e9 / step.records as f64);
    }
}

/// Returns how often to run the step in a round.
fn repetitions(step: &mut Step) -> usize {
    let mut times = 1;
    while round(step, times) < MIN_ROUND_TIME.as_secs_f64() {
        times *= 2;
    }
    times
}

/// Returns the time of a round in seconds.
fn round(step: &mut Step, times: usize) -> f64 {
    let start = Instant::now();
    (0..times).for_each(|_| (step.run)());
    start.elapsed().as_secs_f64()
}
