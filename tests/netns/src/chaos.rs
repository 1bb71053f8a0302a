//! `make chaos`: five nodes under traffic go through a seeded schedule of faults, and are checked after each round.
//!
//! ```text
//!   round:  inject two faults ─ hold ─ heal ─ check ─ replace lost nodes and pods ─ check
//!   end:    delete all pods ─ reboot all nodes ─ compare each node with its state before the reboot
//! ```
//!
//! The agents run with `--kubernetes`, and get their Nodes and the policy from an [`ApiServer`](crate::api_server::ApiServer).
//! The seed decides the faults. Timing, names of peers and lost packets differ from run to run.
//!
//! [`operator`] mixes faults with commands instead, on a locked mesh.

#![expect(clippy::print_stdout, reason = "a run of ten minutes shows its progress")]

mod checks;
mod cluster;
mod faults;
mod leaks;
pub mod operator;
mod schedule;
mod traffic;

use std::fs::OpenOptions;
use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::lab::{Lab, error_chain};
use crate::wait::pause;
use checks::UnderlayWatch;
use cluster::Cluster;
use schedule::Round;

/// Runs the rounds that start within `duration`. Prints each round, each failed check, and `N passed, N failed`.
///
/// # Errors
/// Returns an error with the command that repeats the run if a check has failed.
pub fn run(lab: &Lab, seed: u64, duration: Duration) -> Result<()> {
    let replay = |end: Duration| format!("make chaos SEED={seed} DURATION={}", end.as_secs());
    println!("{}", replay(duration));
    let mut score = Score::default();
    let finished = play(lab, &schedule::rounds(seed, duration), &mut score);
    score.record("the run reaches its end", finished);
    println!("{} passed, {} failed", score.passed, score.failures.len());
    let first = score.failures.first().copied();
    ensure!(first.is_none(), "to repeat the first failure: {}", replay(first.unwrap_or_default()));
    Ok(())
}

/// The results of the checks so far.
#[derive(Default)]
struct Score {
    passed: usize,
    /// For each failed check, the shortest duration of a run that includes it.
    failures: Vec<Duration>,
    /// The planned end of the present round.
    round_end: Duration,
}

impl Score {
    fn record(&mut self, check: &str, result: Result<()>) {
        match result {
            Ok(()) => self.passed += 1,
            Err(error) => {
                println!("FAILED: {check}\n  because: {}", error_chain(&error));
                self.failures.push(self.round_end);
            }
        }
    }
}

fn play(lab: &Lab, rounds: &[Round], score: &mut Score) -> Result<()> {
    let mut underlay = UnderlayWatch::start(lab)?;
    let mut cluster = Cluster::start(lab).context("starting the cluster")?;
    check_recovered(&cluster, score);
    let start = Instant::now();
    for Round { faults, hold, end } in rounds {
        score.round_end = *end;
        let names: Vec<_> = cluster.nodes.iter().map(|node| node.host.name()).collect();
        announce(
            &cluster,
            &format!("{:4} s: {faults:?} for {hold:?} among {}", start.elapsed().as_secs(), names.join(" ")),
        )?;
        cluster.inject(faults)?;
        pause(*hold);
        score.record("no address is used twice during the faults", cluster.check_unique_addresses());
        cluster.heal(faults)?;
        let healed = Instant::now();
        score.record("all pods talk within 5 s of healing", cluster.check_reachability(healed));
        score.record("the policy holds within 5 s of healing", cluster.check_present_policy(healed));
        score.record("the closed port stays closed during the faults", cluster.check_closed_port(faults));
        cluster.recover()?;
        check_recovered(&cluster, score);
        score.record("no packet leaves the overlay", underlay.check());
        pause(end.saturating_sub(start.elapsed()));
    }
    score.record("the flow cache carries packets", cluster.check_flow_cache());
    announce(&cluster, &format!("{:4} s: reboot, to find leaks", start.elapsed().as_secs()))?;
    for (usage, node) in cluster.drain_and_reboot()?.iter().zip(&cluster.nodes) {
        let (host, name) = (&node.host, node.host.name());
        score.record(&format!("{name} leaks no link, route or rule"), usage.check_kernel(host));
        score.record(&format!("{name} leaks no descriptor"), usage.check_descriptors(host));
        score.record(&format!("{name} leaks no memory"), usage.check_memory(host));
    }
    score.record("no packet leaves the overlay", underlay.check());
    Ok(())
}

/// Checks a cluster that has all its nodes and pods.
fn check_recovered(cluster: &Cluster<'_>, score: &mut Score) {
    let recovered = Instant::now();
    score.record("all pods talk within 5 s of their start", cluster.check_reachability(recovered));
    score.record("the policy holds within 5 s of the pods' start", cluster.check_present_policy(recovered));
    score.record("large packets pass", cluster.check_transfers());
    score.record("no address is used twice", cluster.check_unique_addresses());
    score.record("the agents know their pods' addresses", cluster.check_allocations());
    score.record("the closed port stays closed", cluster.check_closed_port(&[]));
}

/// Prints a line, and adds it to the agents' logs.
fn announce(cluster: &Cluster<'_>, line: &str) -> Result<()> {
    println!("{line}");
    for node in &cluster.nodes {
        OpenOptions::new()
            .append(true)
            .open(node.host.log_file())?
            .write_all(format!("== {line}\n").as_bytes())?;
    }
    Ok(())
}
