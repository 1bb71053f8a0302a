//! Continuous flows that count lost messages.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};

use super::request::{SILENCE_STEPS, STEP, bind_for};
use super::server::{enlarge_receive_buffer, read_greeting};
use crate::ns::Netns;
use crate::wait::{deadline, pause, until};

/// The first bytes of every message of a [`Flow`]. They are visible in a capture only if packets are not encrypted.
pub const FLOW_MARKER: &[u8; 20] = b"weave-lab-plain-text";
/// How many lost messages a [`FlowReport`] names.
const MAX_MISSING: usize = 8;

/// The result of a [`Flow`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlowReport {
    /// The number of messages.
    pub sent: u64,
    /// The number of messages without an echo, including those that could not be sent.
    pub lost: u64,
    /// The first lost messages, counted from zero.
    pub missing: Vec<u64>,
    /// The number of messages that the local kernel refused to send.
    pub refused: u64,
    /// The kernel's last reason for a refusal.
    pub last_error: Option<String>,
    /// The longest time without an echo. An outage that lasts until the last message counts too.
    pub longest_gap: Duration,
}

/// A continuous exchange of messages in the background. It ends when dropped.
#[derive(Debug)]
pub struct Flow {
    stop: Arc<AtomicBool>,
    echoes: Arc<AtomicU64>,
    thread: Option<JoinHandle<Result<FlowReport>>>,
}

impl Flow {
    /// Sends a numbered datagram to a server per `interval`, whether or not earlier ones have been echoed.
    pub fn udp(from: &Netns, server: SocketAddr, interval: Duration) -> Result<Self> {
        Self::start(from, move |stop, echoes| udp_flow(server, interval, stop, echoes))
    }

    /// Exchanges numbered messages over one TCP connection, with a pause of `interval` after each echo. Returns once the
    /// server has accepted the connection, so the caller may block the path next.
    pub fn tcp(from: &Netns, server: SocketAddr, interval: Duration) -> Result<Self> {
        let stream = from.enter(|| connect_flow(server))??;
        Self::start(from, move |stop, echoes| tcp_flow(stream, interval, stop, echoes))
    }

    /// Waits for `count` more echoes. A TCP flow resumes only at its next retransmission, seconds after an outage.
    pub fn wait_echoes(&self, count: u64) -> Result<()> {
        let before = self.echoes();
        let expected = format!("a flow receives {count} more echoes");
        until(&expected, || Ok(self.echoes() - before), |received| *received >= count).map(drop)
    }

    /// Returns the number of echoes so far.
    pub fn echoes(&self) -> u64 {
        self.echoes.load(Ordering::Relaxed)
    }

    /// Ends the flow and returns its report.
    ///
    /// # Errors
    /// Returns an error if the TCP connection has failed.
    pub fn finish(mut self) -> Result<FlowReport> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("the flow has ended already")?;
        thread.join().map_err(|_| anyhow!("a flow's thread panicked"))?
    }

    /// Lets the flow run until it has at least `min_echoes` echoes in all, ends it, and checks that it has lost no message.
    pub fn finish_without_loss(self, min_echoes: u64) -> Result<()> {
        let waited = self.wait_echoes(min_echoes.saturating_sub(self.echoes()));
        let report = self.finish()?;
        ensure!(report.lost == 0, "a flow has lost messages: {report:?}");
        waited
    }

    fn start(
        from: &Netns,
        work: impl FnOnce(&AtomicBool, &AtomicU64) -> Result<FlowReport> + Send + 'static,
    ) -> Result<Self> {
        let (stop, echoes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (seen, counted) = (Arc::clone(&stop), Arc::clone(&echoes));
        Ok(Self { stop, echoes, thread: Some(from.spawn(move || work(&seen, &counted))?) })
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn udp_flow(
    server: SocketAddr,
    interval: Duration,
    stop: &AtomicBool,
    echoes: &AtomicU64,
) -> Result<FlowReport> {
    let socket = bind_for(server)?;
    enlarge_receive_buffer(&socket);
    let (mut report, mut gaps) = (FlowReport::default(), GapTimer::new());
    let (mut echoed, mut next) = (BTreeSet::new(), Instant::now());
    let (mut last_sent, mut silent_steps) = (next, 0);
    // After the last message, the flow waits for echoes that are still on their way.
    while !stop.load(Ordering::Relaxed) || (echoed.len() as u64) < report.sent && silent_steps < SILENCE_STEPS
    {
        let is_sending = !stop.load(Ordering::Relaxed);
        if is_sending && next <= Instant::now() {
            // Without a route to the server, only this message is lost.
            if let Err(error) = socket.send_to(&message(report.sent), server) {
                report.refused += 1;
                report.last_error = Some(error.to_string());
            }
            report.sent += 1;
            (next, last_sent) = (next + interval, Instant::now());
        }
        let left = if is_sending { next.saturating_duration_since(Instant::now()) } else { STEP };
        socket.set_read_timeout(Some(left.clamp(Duration::from_millis(1), STEP)))?;
        let mut buffer = [0; 256];
        if let Ok(length) = socket.recv(&mut buffer)
            && let Some((_, number)) = buffer[..length].split_last_chunk::<8>()
        {
            echoed.insert(u64::from_be_bytes(*number));
            gaps.on_echo();
            echoes.fetch_add(1, Ordering::Relaxed);
        } else if !is_sending {
            silent_steps += 1;
        }
    }
    report.lost = report.sent - echoed.len() as u64;
    report.missing = (0..report.sent).filter(|number| !echoed.contains(number)).take(MAX_MISSING).collect();
    report.longest_gap = gaps.longest.max(last_sent.saturating_duration_since(gaps.last));
    Ok(report)
}

fn connect_flow(server: SocketAddr) -> Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&server, deadline()).context("connecting the flow")?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(deadline()))?;
    read_greeting(&mut stream)?;
    Ok(stream)
}

fn tcp_flow(
    mut stream: TcpStream,
    interval: Duration,
    stop: &AtomicBool,
    echoes: &AtomicU64,
) -> Result<FlowReport> {
    let (mut sent, mut gaps) = (0, GapTimer::new());
    while !stop.load(Ordering::Relaxed) {
        let message = message(sent);
        stream.write_all(&message).with_context(|| format!("the flow failed at message {sent}"))?;
        let mut echo = vec![0; message.len()];
        stream.read_exact(&mut echo).with_context(|| format!("the flow failed at message {sent}"))?;
        ensure!(echo == message, "the echo of message {sent} differs");
        gaps.on_echo();
        echoes.fetch_add(1, Ordering::Relaxed);
        sent += 1;
        pause(interval);
    }
    Ok(FlowReport { sent, longest_gap: gaps.longest, ..FlowReport::default() })
}

fn message(number: u64) -> Vec<u8> {
    [&FLOW_MARKER[..], &number.to_be_bytes()].concat()
}

/// Measures the longest time between two echoes.
struct GapTimer {
    last: Instant,
    longest: Duration,
}

impl GapTimer {
    fn new() -> Self {
        Self { last: Instant::now(), longest: Duration::ZERO }
    }

    fn on_echo(&mut self) {
        self.longest = self.longest.max(self.last.elapsed());
        self.last = Instant::now();
    }
}
