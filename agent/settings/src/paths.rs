//! The options for the agent's directories, and for taking them over from a running agent.

use std::path::PathBuf;

use clap::{ArgAction, Args};

use crate::DEFAULT_DATA_DIR;
use crate::values::parse_lenient_switch;

/// Files and directories.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Files")]
pub struct PathSettings {
    /// Directory for the state that must survive a reboot: identity, ownership and addresses
    #[arg(long, value_name = "DIR", env = "WEAVE_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    pub data_dir: PathBuf,

    /// Directory of the sysctls
    ///
    /// In a container, mount the host's /proc/sys/net elsewhere, because /proc/sys is read-only.
    #[arg(long, value_name = "DIR", env = "WEAVE_PROC_SYS", default_value = "/proc/sys")]
    pub proc_sys: PathBuf,

    /// Replace a running agent after checking these settings, and stand by when replaced
    ///
    /// The DaemonSet sets this.
    #[arg(long, env = "WEAVE_HANDOVER", action = ArgAction::SetTrue, value_parser = parse_lenient_switch)]
    pub handover: bool,

    /// The directory of the sockets, from the option that all commands share.
    #[arg(skip)]
    pub run_dir: PathBuf,
}
