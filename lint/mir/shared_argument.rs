//! Safe code that rustc 1.95 translates wrongly when it optimises. The program fails if both calls share their argument.

use std::process::ExitCode;

struct List(Vec<u8>);

impl List {
    const fn new() -> Self {
        Self(Vec::new())
    }

    #[inline(never)]
    fn longer(mut self) -> Self {
        self.0.push(1);
        self
    }
}

fn main() -> ExitCode {
    // The closure is too long to be inlined.
    let grow = |list: List| list.longer().longer().longer().longer().longer().longer().longer().longer();
    let lengths = [grow(List::new()).0.leak().len(), grow(List::new()).0.leak().len()];
    if lengths[0] == lengths[1] { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
