//! The program `weave`: the agent and the command line that asks it.

use std::process::ExitCode;

use weave_os::erasing_allocator::ErasingAllocator;

#[global_allocator]
static ALLOCATOR: ErasingAllocator = ErasingAllocator;

fn main() -> ExitCode {
    weave_cli::run(weave_launch::launch, weave_launch::check, weave_launch::begin_node_report)
}
