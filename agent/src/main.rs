//! The program `weave`: the agent and the command line that asks it.

use std::process::ExitCode;

fn main() -> ExitCode {
    weave_cli::run(weave_launch::launch, weave_launch::check, weave_launch::begin_node_report)
}
