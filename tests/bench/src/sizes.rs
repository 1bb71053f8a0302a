//! Compares two setups that differ only in size: a usual one, and one of ten times that.
//!
//! A row's value is that of the larger setup, and its reference is that of the usual one. So a ratio of 10 means linear growth.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use weave_netns::Host;
use weave_netns::measure::{Path, median};
use weave_netns::wait::pause;

use crate::dataplane::{Measurement, take_turns};
use crate::rows::{Goal, Row};

/// The minimum duration of a round. A short action is repeated, and its median counts.
const MIN_ROUND_TIME: Duration = Duration::from_millis(400);
/// An agent reads its flow log at most every 400 ms, and answers eight queries of a peer per second.
const COMMAND_INTERVAL: Duration = Duration::from_millis(450);

pub(crate) struct Sizes<T> {
    pub(crate) usual: T,
    pub(crate) tenfold: T,
    rounds: usize,
    /// The pause before each sample.
    pause: Duration,
}

impl<T> Sizes<T> {
    /// Calls `set_up` with the usual size, and with ten times that.
    pub(crate) fn new(usual: usize, rounds: usize, set_up: impl Fn(usize) -> Result<T>) -> Result<Self> {
        Ok(Self { usual: set_up(usual)?, tenfold: set_up(10 * usual)?, rounds, pause: Duration::ZERO })
    }

    /// Pauses before each sample, for commands that agents would delay if they came without a break.
    pub(crate) fn paced(self) -> Self {
        Self { pause: COMMAND_INTERVAL, ..self }
    }

    /// Compares the milliseconds that `sample` returns. The two setups take turns.
    pub(crate) fn compare(
        &self,
        name: &str,
        max_ratio: f64,
        sample: impl Fn(&T) -> Result<f64>,
    ) -> Result<Row> {
        let mut medians = [Vec::new(), Vec::new()];
        for round in 0..self.rounds {
            let (mut samples, start) = ([Vec::new(), Vec::new()], Instant::now());
            while samples[0].is_empty() || start.elapsed() < MIN_ROUND_TIME {
                for index in [round % 2, (round + 1) % 2] {
                    let setup = [&self.tenfold, &self.usual][index];
                    pause(self.pause);
                    samples[index].push(sample(setup).with_context(|| format!("measuring {name}"))?);
                }
            }
            medians.iter_mut().zip(samples).for_each(|(medians, samples)| medians.push(median(&samples)));
        }
        Ok(Row::paired(name, "ms", Goal::AtMost(max_ratio), &medians[0], &medians[1]))
    }

    /// Compares the duration of `action`.
    pub(crate) fn time(&self, name: &str, max_ratio: f64, action: impl Fn(&T) -> Result<()>) -> Result<Row> {
        self.compare(name, max_ratio, |setup| duration_ms(|| action(setup)))
    }

    /// Returns two rows of new connections per second: the usual setup against `reference`, and the larger against the usual one.
    pub(crate) fn connection_rows(
        &self,
        goals: [(&str, f64); 2],
        reference: Path<'_>,
        path: impl Fn(&T) -> Path<'_>,
    ) -> Result<[Row; 2]> {
        let paths = [reference, path(&self.usual), path(&self.tenfold)];
        let rates = &take_turns(Measurement::Connections, &paths, &[], self.rounds)?[0];
        Ok([0, 1].map(|index| {
            let (name, min_ratio) = goals[index];
            Row::paired(name, "1/s", Goal::AtLeast(min_ratio), &rates[index + 1], &rates[index])
        }))
    }
}

/// Runs `action`, and returns its duration in milliseconds.
pub(crate) fn duration_ms(action: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    action()?;
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

/// Runs `weave` with a line of arguments. Checks that it succeeds, and prints `text` at least `min_count` times.
pub(crate) fn ensure_prints(host: &Host, line: &str, text: &str, min_count: usize) -> Result<()> {
    let printed = host.weave(&Vec::from_iter(line.split(' ')))?;
    let count = printed.matches(text).count();
    ensure!(
        count >= min_count,
        "`weave {line}` prints {text:?} {count} times, not {min_count}: {printed:.2000}"
    );
    Ok(())
}
