//! `make chaos`: runs [`weave_netns::chaos`]. The arguments are the duration in seconds, the number of operators and,
//! optionally, the seed.

#![expect(clippy::print_stdout, reason = "a command-line program")]

use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use weave_netns::chaos::{self, operator};
use weave_netns::lab::{Lab, error_chain};
use weave_netns::settings::Settings;

const USAGE: &str = "usage: chaos DURATION OPERATORS [SEED]";

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{}", error_chain(&error));
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let number = |position, name| {
        let parse =
            |text: String| text.parse::<u64>().with_context(|| format!("{name}={text} is not a number"));
        std::env::args().nth(position).map(parse).transpose()
    };
    let duration = Duration::from_secs(number(1, "DURATION")?.context(USAGE)?);
    let operators = number(2, "OPERATORS")?.context(USAGE)?;
    let chosen_seed = number(3, "SEED")?;
    let seed = chosen_seed.unwrap_or(UNIX_EPOCH.elapsed()?.as_secs());
    let settings = Settings::read()?;
    weave_netns::require_root("sudo make chaos")?;
    settings.binary("weave")?;
    settings.binary("weave-net")?;
    if operators == 0 {
        return run_seed(&settings, seed, |lab| chaos::run(lab, seed, duration));
    }
    // Runs that start a second apart get other seeds.
    let seeds = chosen_seed.map_or(seed * 1000..u64::MAX, |seed| seed..seed + operators);
    run_operators(&settings, operators, seeds, duration)
}

/// Runs several fleets side by side. Each operator takes the next seed until `duration` has passed.
fn run_operators(settings: &Settings, operators: u64, seeds: Range<u64>, duration: Duration) -> Result<()> {
    let start = Instant::now();
    let next_seed = AtomicU64::new(seeds.start);
    let (sender, results) = mpsc::channel();
    let work = || {
        while start.elapsed() < duration {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if !seeds.contains(&seed) {
                return;
            }
            let result = run_seed(settings, seed, |lab| operator::run(lab, seed, operator::ROUNDS));
            match &result {
                Ok(()) => println!("seed {seed} has passed"),
                Err(error) => println!("seed {seed} has FAILED: {}", error_chain(error)),
            }
            let _ = sender.send((seed, result.is_ok()));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..operators {
            scope.spawn(work);
        }
    });
    let results = Vec::from_iter(results.try_iter());
    let failed = Vec::from_iter(results.iter().filter(|(_, has_passed)| !has_passed).map(|(seed, _)| seed));
    println!("{} passed, {} failed", results.len() - failed.len(), failed.len());
    ensure!(failed.is_empty(), "these seeds have failed: {failed:?}");
    Ok(())
}

/// Runs `play` in a lab of its own, and saves the agents' logs if it fails.
fn run_seed(settings: &Settings, seed: u64, play: impl FnOnce(&Lab) -> Result<()>) -> Result<()> {
    let mut lab = Lab::new(settings)?;
    let result = play(&lab);
    if result.is_err() {
        let file = settings.binaries.with_file_name(format!("chaos-{seed}.log"));
        let logs: String =
            lab.hosts().iter().map(|host| format!("==== {}\n{}", host.name(), host.log())).collect();
        std::fs::write(&file, logs).with_context(|| format!("writing {}", file.display()))?;
        println!("The agents' logs are in {}.", file.display());
    }
    let removed = lab.tear_down();
    result.and(removed)
}
