//! What the agent takes from the operating system: tasks, locks, clocks, random bytes, listening sockets,
//! memory, text files, and the execution of its own binary.

pub mod changes;
pub mod erasing_allocator;
pub mod exec;
pub mod listen;
pub mod random;
pub mod sync;
pub mod task;
pub mod text;
pub mod tick;
pub mod time;

/// The version of the programs.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
