//! The error of requests to the kernel.

use std::io;

use rustix::io::Errno;
use weave_proto::local::cni::{CniError, ErrorCode};

/// Why the kernel's state could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// A socket could not be opened.
    #[error("cannot open a {what} socket: {error}")]
    Socket {
        /// The kind of socket.
        what: &'static str,
        /// The kernel's error.
        error: io::Error,
    },
    /// The kernel refused a *step*: one operation, such as adding a route.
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
    pub fn errno(&self) -> Option<Errno> {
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

/// Accepts the failure of an optional socket option if the kernel lacks the option, or if a missing
/// capability, a security module or seccomp forbids it.
pub(crate) fn ignore_unavailable_option(result: Result<(), impl Into<io::Error>>) -> io::Result<()> {
    let Err(error) = result else { return Ok(()) };
    let error = error.into();
    match errno(&error) {
        Some(
            Errno::NOPROTOOPT | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM | Errno::ACCESS,
        ) => Ok(()),
        _ => Err(error),
    }
}

/// Adds an explanation to an error. [`errno`] still finds its number.
pub(crate) fn with_text(error: io::Error, text: String) -> io::Error {
    io::Error::new(error.kind(), ExplainedError { text, error })
}

/// An error number with the kernel's explanation, or with the object that was refused.
#[derive(Debug, thiserror::Error)]
#[error("{error} ({text})")]
struct ExplainedError {
    text: String,
    #[source]
    error: io::Error,
}

/// Returns the error number of an error of a netlink request.
pub fn errno(error: &io::Error) -> Option<Errno> {
    match error.get_ref() {
        Some(inner) => errno(&inner.downcast_ref::<ExplainedError>()?.error),
        None => error.raw_os_error().map(Errno::from_raw_os_error),
    }
}
