//! What all parts of the agent share: tasks, locks, sockets, files, the peer's key, warnings, metrics, text, time and random bytes.

pub mod data_dir;
pub mod identity;
pub mod listen;
pub mod notes;
pub mod random;
pub mod recorder;
pub mod run_dir;
pub mod sync;
pub mod task;
pub mod text;
pub mod tick;
pub mod time;

/// The version of the programs.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
