//! Keeps the first and the newest lines of the log in memory, for `weave report --bundle`.
//!
//! The first lines have the version and the options of the agent. Many new lines, for example of denied packets, do not
//! replace them.
//!
//! Other members of the mesh can read them (SECURITY.md), so the log must not contain secrets.

use std::collections::VecDeque;
use std::io;
use std::sync::Mutex;

use weave_os::sync::lock;

/// The most bytes that are kept: some thousand lines.
const MAX_BYTES: usize = 256 * 1024;
/// How many of them belong to the first lines.
const FIRST_BYTES: usize = 32 * 1024;

/// Like the log itself, there is one list per process.
static LINES: Mutex<Lines> = Mutex::new(Lines::new());

struct Lines {
    lines: VecDeque<String>,
    bytes: usize,
    /// How many lines at the front are never removed.
    pinned: usize,
}

impl Lines {
    const fn new() -> Self {
        Self { lines: VecDeque::new(), bytes: 0, pinned: 0 }
    }

    fn push(&mut self, line: String) {
        self.bytes += line.len();
        self.lines.push_back(line);
        if self.bytes <= FIRST_BYTES {
            self.pinned = self.lines.len();
        }
        while self.bytes > MAX_BYTES {
            let Some(oldest) = self.lines.remove(self.pinned) else { break };
            self.bytes -= oldest.len();
        }
    }
}

/// Returns the kept lines, the oldest first.
pub fn recent_lines() -> Vec<String> {
    lock(&LINES).lines.iter().cloned().collect()
}

/// Adds lines. Each call of `write` has a whole one.
pub(super) struct RecentLines;

impl io::Write for RecentLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line).trim_end().to_owned();
        lock(&LINES).push(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_and_newest_lines_are_kept() {
        let mut lines = Lines::new();
        let line = |number: usize| format!("{number:01024}");
        (0..1000).for_each(|number| lines.push(line(number)));
        let first = FIRST_BYTES / 1024;
        let expected = (0..first).chain(1000 + first - MAX_BYTES / 1024..1000).map(line);
        assert!(lines.lines.iter().cloned().eq(expected), "{} lines", lines.lines.len());
    }
}
