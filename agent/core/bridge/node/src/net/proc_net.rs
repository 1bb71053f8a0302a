//! Reads the kernel's tables and statistics in `/proc/net`, for the network namespace of the calling thread.
//!
//! Unlike a request by netlink, this does not wait while another program changes devices.

use std::io;
use std::path::Path;

/// Returns the text of a file. `None` if this kernel lacks it, such as `udp6` without IPv6.
pub(super) fn read(name: &str) -> io::Result<Option<String>> {
    match std::fs::read(Path::new("/proc/thread-self/net").join(name)) {
        // The name of a device need not be UTF-8.
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Like [`read`], for a caller that can do without the file. Logs an error, and then returns `None`.
pub(super) fn read_or_log(name: &str) -> Option<String> {
    read(name).unwrap_or_else(|error| {
        tracing::debug!(%error, file = name, "cannot read the kernel's network statistics");
        None
    })
}
