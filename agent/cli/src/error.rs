//! The errors of commands, and the exit status that each one causes.

use std::io;
use std::process::ExitCode;

use weave_diagnose::weave_net;
use weave_proto::local::cni::{CniError, ErrorCode};
use weave_proto::local::control::FailureCode;
use weave_status::peers::NoSuchPeer;

use super::client::ClientError;

pub(super) type CommandResult<T = ()> = Result<T, CommandError>;

/// The exit status. Scripts depend on the numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum Exit {
    Done = 0,
    Failed = 1,
    Usage = 2,
    NotRunning = 3,
    NotReady = 4,
    NotPermitted = 5,
    /// The agent is ready, but there are problems. Only `status --strict` and `launch --check` return this.
    Problems = 6,
    /// A dry run has found a difference.
    WouldChange = 7,
}

impl From<FailureCode> for Exit {
    fn from(code: FailureCode) -> Self {
        if code == FailureCode::NotReady {
            Self::NotReady
        } else if code == FailureCode::Denied {
            Self::NotPermitted
        } else {
            Self::Failed
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CommandError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    NoSuchPeer(#[from] NoSuchPeer),
    #[error(transparent)]
    WeaveNetRuns(#[from] weave_net::Running),
    /// Neither the node nor its runtimes have found a container by this name. The agent may still know one.
    #[error("{0}")]
    NoSuchContainer(String),
    /// The container has no network namespace of its own: it is not running, or uses that of the node.
    #[error("{0}")]
    NoOwnNamespace(String),
    /// An error that callers only print, with its exit status.
    #[error("{1}")]
    Message(Exit, String),
    /// The message is printed already.
    #[error("")]
    Printed(Exit),
    /// A write to standard output or standard error has failed. `?` turns any [`io::Error`] into this, so
    /// errors of files and sockets must be given their own message first.
    #[error("cannot print: {0}")]
    Output(#[from] io::Error),
    #[error("cannot write JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// An error of the agent's code that runs in this process. It is printed with all its causes.
    #[error("{0:#}")]
    Agent(anyhow::Error),
}

impl CommandError {
    pub(super) fn failed(message: impl Into<String>) -> Self {
        Self::Message(Exit::Failed, message.into())
    }

    pub(super) fn usage(message: impl Into<String>) -> Self {
        Self::Message(Exit::Usage, message.into())
    }

    pub(super) fn not_ready(message: impl Into<String>) -> Self {
        Self::Message(Exit::NotReady, message.into())
    }

    /// Returns the error of a command that needs root for `action`.
    pub(super) fn needs_root(action: &str) -> Self {
        Self::Message(Exit::NotPermitted, format!("only root can {action}: try sudo"))
    }

    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::Client(ClientError::NotRunning { .. }) => Exit::NotRunning,
            Self::Client(ClientError::NotPermitted(_)) => Exit::NotPermitted,
            Self::Client(ClientError::Refused(failure)) => failure.code.into(),
            Self::Message(exit, _) | Self::Printed(exit) => *exit,
            // The reader has all that it wants, as in `weave flows --follow | head`.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => Exit::Done,
            Self::Client(_)
            | Self::NoSuchPeer(_)
            | Self::WeaveNetRuns(_)
            | Self::NoSuchContainer(_)
            | Self::NoOwnNamespace(_)
            | Self::Output(_)
            | Self::Json(_)
            | Self::Agent(_) => Exit::Failed,
        }
    }
}

impl From<CniError> for CommandError {
    fn from(error: CniError) -> Self {
        let is_temporary = matches!(error.code, ErrorCode::TryAgain | ErrorCode::NotAvailable);
        Self::Message(if is_temporary { Exit::NotReady } else { Exit::Failed }, error.to_string())
    }
}
