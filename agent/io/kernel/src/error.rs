//! The error of requests to the kernel.

use std::io;

use weave_proto::local::cni::{CniError, ErrorCode};

use super::errno;

/// Why the kernel's state could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// A socket or a thread could not be created.
    #[error("cannot open a {what} socket: {error}")]
    Socket {
        /// The kind of socket.
        what: &'static str,
        /// The kernel's error.
        error: io::Error,
    },
    /// The kernel refused a step.
    #[error("cannot {step}: {error}")]
    Step {
        /// The step, starting with a verb.
        step: String,
        /// The kernel's error.
        error: io::Error,
    },
    /// The kernel's state could not be read.
    #[error("cannot list {what}: {error}")]
    Observe {
        /// The objects.
        what: &'static str,
        /// The kernel's error.
        error: io::Error,
    },
    /// An object of another program prevents a step.
    #[error("{object} is in the way: {reason}")]
    Foreign {
        /// The object.
        object: String,
        /// Why it prevents the step, and what the operator can do.
        reason: String,
    },
}

impl KernelError {
    /// Returns the kernel's error number. `None` if the kernel did not cause the error.
    pub fn errno(&self) -> Option<rustix::io::Errno> {
        match self {
            Self::Socket { error, .. } | Self::Step { error, .. } | Self::Observe { error, .. } => {
                errno(error)
            }
            Self::Foreign { .. } => None,
        }
    }
}

impl From<KernelError> for CniError {
    fn from(error: KernelError) -> Self {
        Self::new(ErrorCode::Kernel, error.to_string())
    }
}
