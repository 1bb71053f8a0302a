//! Packet captures with `tcpdump`, as bytes that can be searched.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::capture::start_tcpdump;
use crate::command::ChildGuard;
use crate::ns::Netns;

/// A running capture into a file. It ends when dropped.
#[derive(Debug)]
pub struct Recording {
    tcpdump: ChildGuard,
    file: PathBuf,
}

impl Recording {
    /// Captures whole packets on a link into `file`. `filter` is a tcpdump expression. Returns once tcpdump listens.
    pub fn start(namespace: &Netns, link: &str, filter: &str, file: &Path) -> Result<Self> {
        let path = file.display().to_string();
        // A kernel buffer of 16 MiB, so that tcpdump misses no packet.
        let arguments = ["-s", "0", "-B", "16384", "-Z", "root", "-w", &path, filter];
        Ok(Self { tcpdump: start_tcpdump(namespace, link, &arguments)?, file: file.to_owned() })
    }

    /// Ends the capture, deletes its file and returns the content (pcap format, packets uncompressed).
    pub fn finish(self) -> Result<Vec<u8>> {
        self.tcpdump.interrupt()?;
        let bytes = std::fs::read(&self.file).with_context(|| format!("reading {}", self.file.display()))?;
        let _ = std::fs::remove_file(&self.file);
        Ok(bytes)
    }
}

/// Returns how often `pattern` occurs in `bytes`.
pub fn count(bytes: &[u8], pattern: &[u8]) -> usize {
    let Some(&first) = pattern.first() else { return 0 };
    let starts = bytes.iter().enumerate().filter(|(_, byte)| **byte == first);
    starts.filter(|(at, _)| bytes[*at..].starts_with(pattern)).count()
}
