//! The options for the log, which [`crate::logging`] writes.

use clap::{Args, ValueEnum};

/// The log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
#[command(next_help_heading = "Log")]
pub struct LogSettings {
    /// The lowest level to log
    #[arg(long = "log-level", value_name = "LEVEL", default_value = "info")]
    pub level: LogLevel,

    /// The format of log lines
    #[arg(long = "log-format", value_name = "FORMAT", default_value = "text")]
    pub format: LogFormat,
}

/// The lowest level that is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum LogLevel {
    /// Failures
    Error,
    /// What the operator should check
    Warning,
    /// Changes of state
    Info,
    /// Decisions and their reasons
    Debug,
    /// Everything
    Trace,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Text in Weave Net's format
    Text,
    /// One JSON object per line
    Json,
}
