//! Counts the instructions per record with callgrind, for each step: `make bench-instructions`. Unlike times, the
//! numbers do not depend on the machine's load. So small changes become visible.
//!
//! Each step runs in two processes, with few and with many repetitions. Only the difference counts, so the costs of the
//! process itself are excluded. Valgrind does not support VAES and AVX-512, so the cipher takes more instructions than
//! in reality. The step "AES-128: only encrypt" shows how many.
//!
//! The run fails if a step exceeds its budget.

#![expect(
    clippy::print_stdout,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a benchmark prints its results, and may panic"
)]
#![expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

mod steps;

use std::process::{Command, ExitCode};

/// Repetitions in the two processes.
const FEW: usize = 20;
const MANY: usize = 120;

/// With this argument, the program runs a single step. It calls itself so under callgrind.
const ONLY: &str = "--only";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [ONLY, step, times] = arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        let mut step = steps::all().remove(step.parse().unwrap());
        (0..times.parse().unwrap()).for_each(|_| (step.run)());
        return ExitCode::SUCCESS;
    }
    let mut is_within_budgets = true;
    println!("{:44} {:>12} {:>12} {:>8}", "step", "instructions", "per byte", "budget");
    for (index, step) in steps::all().iter().enumerate() {
        let Some(instructions) = instructions(index, step.records) else {
            println!("cannot run callgrind; install valgrind");
            return ExitCode::FAILURE;
        };
        let budget = BUDGETS.iter().find(|(name, _)| *name == step.name).unwrap().1;
        is_within_budgets &= instructions <= budget;
        let exceeded = if instructions <= budget { "" } else { "EXCEEDED" };
        println!(
            "{:44} {instructions:12} {:>12} {budget:8} {exceeded}",
            step.name,
            per_byte(instructions, step)
        );
    }
    if is_within_budgets { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn per_byte(instructions: u64, step: &steps::Step) -> String {
    let bytes = step.bytes / step.records;
    if bytes == 0 { String::new() } else { format!("{:.2}", instructions as f64 / bytes as f64) }
}

/// Returns the instructions per record of a step, or `None` if callgrind does not run.
fn instructions(index: usize, records: usize) -> Option<u64> {
    let (few, many) = (instructions_of_process(index, FEW)?, instructions_of_process(index, MANY)?);
    Some((many - few) / ((MANY - FEW) * records) as u64)
}

fn instructions_of_process(index: usize, times: usize) -> Option<u64> {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(std::env::current_exe().ok()?)
        .args([ONLY, &index.to_string(), &times.to_string()])
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    let (_, number) = text.lines().find_map(|line| line.split_once("Collected :"))?;
    number.trim().parse().ok()
}

/// Maximum instructions per record: about a tenth more than measured when the step was last changed.
const BUDGETS: [(&str, u64); 13] = [
    ("AES-128: split and encrypt a full record", 4750),
    ("AES-128: decrypt and join a full record", 4650),
    ("AES-128: only encrypt", 4400),
    ("AES-256: split and encrypt a full record", 5300),
    ("AES-256: decrypt and join a full record", 5200),
    ("ChaCha20: split and encrypt a full record", 10_300),
    ("ChaCha20: decrypt and join a full record", 9850),
    ("TCP ACK in its own record", 2200),
    ("TCP ACK in a bundle", 860),
    ("replay window: check and mark", 50),
    ("owner of an address, with 1024 prefixes", 150),
    ("relay: forward a frame", 110),
    ("new session with keys of three epochs", 132_000),
];
