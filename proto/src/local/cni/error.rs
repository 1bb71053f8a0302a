//! The errors of CNI calls, with the codes of the CNI specification.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::codes::numbered_codes;

/// The reason why a call failed, as in the CNI specification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CniError {
    /// The error code.
    pub code: ErrorCode,
    /// What failed, on which object, and why.
    pub msg: String,
    /// What helps, or more of the circumstances. It may be empty.
    #[serde(default)]
    pub details: String,
}

numbered_codes! {
    /// The error codes of the CNI specification, and weave's own from 100 on. The macro adds the variant
    /// `Other` for any further number, such as a code of another plugin.
    pub enum ErrorCode {
        /// This version of the specification, or this call in it, is not supported.
        IncompatibleVersion = 1,
        /// The value of a field is not supported.
        UnsupportedField = 2,
        /// The container is gone, and nothing is left to clean up.
        UnknownContainer = 3,
        /// A CNI_ variable is missing or invalid.
        InvalidEnvironment = 4,
        /// Reading or writing failed.
        Io = 5,
        /// The JSON is invalid.
        Decode = 6,
        /// The configuration is invalid.
        InvalidConfig = 7,
        /// The network namespace is not a pod's.
        InvalidNetns = 8,
        /// The call may succeed later.
        TryAgain = 11,
        /// ADD is not possible.
        NotAvailable = 50,
        /// ADD is not possible, and pods may have no connectivity.
        LimitedConnectivity = 51,
        /// CHECK found a difference.
        Differs = 100,
        /// The pod already has such an interface.
        AlreadyAttached = 101,
        /// The kernel returned an error.
        Kernel = 102,
        /// Another error.
        Internal = 999,
    }
}

impl CniError {
    /// Creates an error without details.
    pub fn new(code: ErrorCode, msg: impl Into<String>) -> Self {
        Self { code, msg: msg.into(), details: String::new() }
    }

    /// Sets the details, in place of any earlier ones.
    #[must_use]
    pub fn with_details(mut self, details: impl Into<String>) -> Self {
        self.details = details.into();
        self
    }
}

impl std::error::Error for CniError {}

impl fmt::Display for CniError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.msg)?;
        if self.details.is_empty() { Ok(()) } else { write!(f, " ({})", self.details) }
    }
}
