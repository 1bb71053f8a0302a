//! Measures large meshes in simulation, and compares all figures of `make scale` with their goals: docs/development/benchmarks.md.
//!
//! Each measuring program prints its figures as lines of JSON. `scale report` reads these lines.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the tables are this program's output")]
#![expect(clippy::cast_precision_loss, reason = "the figures have three digits")]

mod plot;
mod report;
mod simulate;

use std::path::Path;
use std::process::ExitCode;

use serde::{Deserialize, Serialize};
use weave_proto::peer::MAX_PEERS;

/// The figures of one line.
#[derive(Serialize, Deserialize)]
struct Figures {
    peers: usize,
    rows: Vec<Row>,
}

/// A figure. It has no value if what it measures did not end.
#[derive(Serialize, Deserialize)]
struct Row {
    name: String,
    what: String,
    #[serde(default)]
    peers: usize,
    value: Option<f64>,
    /// The largest value that meets the goal.
    goal: f64,
    unit: String,
}

impl Row {
    fn is_met(&self) -> bool {
        self.value.is_some_and(|value| value <= self.goal)
    }

    /// Returns the value with three digits and its unit.
    fn amount(&self) -> String {
        let Some(value) = self.value else { return "no result".to_owned() };
        let decimals = [100.0, 10.0, 1.0].into_iter().filter(|&limit| value < limit).count();
        format!("{value:.decimals$} {}", self.unit)
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let size = |text: &str| text.parse().ok().filter(|peers| (2..=MAX_PEERS).contains(peers));
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["largest"] => simulate::largest_mesh(),
        ["routers", peers] if size(peers).is_some() => size(peers).into_iter().for_each(simulate::whole_mesh),
        ["sites", peers] if size(peers).is_some() => size(peers).into_iter().for_each(simulate::sites),
        ["report", file, plots] => match report::report(Path::new(file), Path::new(plots)) {
            Ok(is_met) => return ExitCode::from(u8::from(!is_met)),
            Err(error) => {
                eprintln!("cannot write {file}, or the plots into {plots}: {error}");
                return ExitCode::from(2);
            }
        },
        _ => {
            eprintln!(
                "usage: scale largest | scale routers|sites PEERS (2 to {MAX_PEERS}) | scale report FILE PLOT-FOLDER"
            );
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}
