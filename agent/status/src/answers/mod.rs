//! The agent's answers that the command line reads, and whose types `proto` cannot name.

pub mod fleet;
pub mod flows;
pub mod health;
pub mod list_progress;
pub mod policies;
pub mod settings;
