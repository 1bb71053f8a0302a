//! The files that an agent keeps next to its store: those of the data directory, the peer's key, and those of the run directory.

pub mod data_dir;
pub mod identity;
pub mod presence;
pub mod run_dir;
pub mod saved;
