//! Reports problems that do not fail a call. Runtimes log the standard error of their plugins.

use std::fmt::Display;
use std::io::Write;

/// Writes a line to standard error. Unlike `eprintln!`, it does not panic if the runtime has closed that.
pub fn warn(message: impl Display) {
    // Standard output belongs to the result, so there is no other place to report a failure of this write.
    let _ = writeln!(std::io::stderr().lock(), "weave-net: {message}");
}
