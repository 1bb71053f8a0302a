//! Packet captures with `tcpdump`, as text.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use anyhow::{Context as _, Result, ensure};

use crate::command::{self, ChildGuard};
use crate::ns::Netns;
use crate::wait::until;

/// A running capture. It ends when dropped.
#[derive(Debug)]
pub struct Capture {
    tcpdump: ChildGuard,
    lines: Arc<Mutex<Vec<String>>>,
    reader: JoinHandle<()>,
}

impl Capture {
    /// Captures packets on a link in both directions. `filter` is a tcpdump expression. Returns once tcpdump listens.
    pub fn start(namespace: &Netns, link: &str, filter: &str) -> Result<Self> {
        Self::with_arguments(namespace, link, filter, &[])
    }

    /// As [`Self::start`], with the packets' payload as text.
    pub fn contents(namespace: &Netns, link: &str, filter: &str) -> Result<Self> {
        Self::with_arguments(namespace, link, filter, &["-A", "-s", "0"])
    }

    /// As [`Self::start`], for [`Self::packets`].
    pub fn hex(namespace: &Netns, link: &str, filter: &str) -> Result<Self> {
        Self::with_arguments(namespace, link, filter, &["-x", "-s", "0"])
    }

    /// As [`Self::start`], but only packets that the namespace receives.
    pub fn inbound(namespace: &Netns, link: &str, filter: &str) -> Result<Self> {
        Self::with_arguments(namespace, link, filter, &["-Q", "in"])
    }

    fn with_arguments(namespace: &Netns, link: &str, filter: &str, arguments: &[&str]) -> Result<Self> {
        let arguments = [&["-e", "-l", "--immediate-mode"][..], arguments, &[filter]].concat();
        let mut tcpdump = start_tcpdump(namespace, link, &arguments)?;
        let output = tcpdump.0.stdout.take().context("tcpdump has no standard output")?;
        let lines = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&lines);
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok).filter(|line| !line.is_empty()) {
                sink.lock().unwrap_or_else(PoisonError::into_inner).push(line);
            }
        });
        Ok(Self { tcpdump, lines, reader })
    }

    /// Returns the packets so far, one per line.
    pub fn lines(&self) -> Vec<String> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the bytes of the IP packets so far. The last one may be incomplete.
    pub fn packets(&self) -> Result<Vec<Vec<u8>>> {
        let mut packets: Vec<Vec<u8>> = Vec::new();
        for line in self.lines() {
            let Some((_, words)) = line.strip_prefix("\t0x").and_then(|line| line.split_once(':')) else {
                packets.push(Vec::new());
                continue;
            };
            let packet = packets.last_mut().context("bytes without a packet")?;
            for digits in words.replace(' ', "").as_bytes().chunks(2) {
                packet.push(u8::from_str_radix(std::str::from_utf8(digits)?, 16)?);
            }
        }
        Ok(packets)
    }

    /// Waits for the first packet.
    pub fn wait(&self) -> Result<()> {
        until("a packet is captured", || Ok(self.lines()), |lines| !lines.is_empty()).map(drop)
    }

    /// Ends the capture and returns all packets, one per line.
    pub fn finish(self) -> Result<Vec<String>> {
        self.tcpdump.interrupt()?;
        let _ = self.reader.join();
        Ok(std::mem::take(&mut *self.lines.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

/// Starts `tcpdump` on a link, and returns once it listens. Its standard output is a pipe.
pub(crate) fn start_tcpdump(namespace: &Netns, link: &str, arguments: &[&str]) -> Result<ChildGuard> {
    let mut command = command::words("tcpdump", ["-n", "-U", "-i", link]);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut tcpdump = ChildGuard(namespace.start(command)?);
    let mut errors = BufReader::new(tcpdump.0.stderr.take().context("tcpdump has no standard error")?);
    let mut text = String::new();
    while !text.contains("listening on") {
        ensure!(errors.read_line(&mut text)? > 0, "tcpdump on {link}: {}", text.trim());
    }
    // tcpdump prints its counters when it ends, so the pipe must stay open until then.
    std::thread::spawn(move || errors.lines().count());
    Ok(tcpdump)
}
