//! Lets a command finish after the reader of its output has left, as in `weave status | head -1`.
//!
//! Otherwise the failed write would end the command halfway, and hide its exit status.

use std::io::{self, ErrorKind, Write};

/// A stream that discards the output for a closed pipe. It returns all other errors.
pub(super) struct DiscardIfClosed<'a>(pub &'a mut dyn Write);

impl Write for DiscardIfClosed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.write(bytes) {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(bytes.len()),
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0.flush() {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            result => result,
        }
    }
}
