//! `make chaos OPERATORS=1`: an operator runs a locked fleet through its bad days.
//!
//! ```text
//!   round:  begin a fault ─ (command ─ check) × 2 ─ end the fault ─ check ─ repeat failed commands ─ check
//! ```
//!
//! `schedule` computes the rounds from a seed. `commands` types the commands, and `model` holds what their answers have claimed.
//! `checks` compares that with the nodes' status and with the packets of `probes`:
//!
//! 1. A confirmed change is in force or named as lost. A refused one has changed nothing.
//! 2. No protection ends on a node whose status shows no problem.
//! 3. Containers talk and start on the nodes that the fault does not involve.
//! 4. The fleet heals by commands on the hub.
//!
//! The timeouts only end a run that is stuck, so many fleets can share a busy machine.

mod checks;
mod commands;
mod faults;
mod fleet;
mod model;
mod probes;
mod schedule;

use anyhow::{Context as _, Result};

use crate::lab::Lab;
use fleet::Fleet;
use schedule::Round;

pub use schedule::ROUNDS;

/// Runs the first `rounds` rounds of a seed, and prints each step.
///
/// # Errors
/// Returns the first failed check, with the command that repeats the run.
pub fn run(lab: &Lab, seed: u64, rounds: usize) -> Result<()> {
    let schedule = schedule::from_seed(seed);
    let mut fleet = Fleet::start(lab, seed, schedule.has_public_site).context("starting the fleet")?;
    fleet.settle().context("checking the new fleet")?;
    fleet.back_up()?;
    for (index, round) in schedule.rounds.iter().take(rounds).enumerate() {
        let result = play(&mut fleet, round);
        if result.is_err() {
            fleet.log_statuses();
        }
        result.with_context(|| format!("round {} of `make chaos OPERATORS=1 SEED={seed}`", index + 1))?;
    }
    Ok(())
}

fn play(fleet: &mut Fleet<'_>, round: &Round) -> Result<()> {
    fleet.take_missing_snapshots()?;
    fleet.begin_fault(round.fault)?;
    for command in &round.commands {
        fleet.perform(command)?;
        fleet.check_uninvolved()?;
    }
    fleet.end_fault()?;
    fleet.settle()?;
    fleet.repeat_failed_commands()?;
    fleet.check_healed()
}
