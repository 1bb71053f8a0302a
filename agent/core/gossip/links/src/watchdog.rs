//! Keeps a QUIC connection alive, and closes it if the other end no longer answers (docs/adr/0031).
//!
//! QUIC fixes its keep-alive and its idle timeout in the handshake, before the peers know whether a NAT is
//! between them. So this module sends the keep-alives, called *probes*. It reads the connection's counters to
//! see what has arrived.
//!
//! | connection | is probed | is closed without a reply after |
//! |---|---|---|
//! | watched closely | at each [`TICK`] | 2 s |
//! | quiet | after about 25 s without a packet, after unacknowledged data, and on request | 3 s |
//! | either, over TCP | as above | 15 s |
//!
//! Only the dialer probes a link that is watched closely. Its probes are datagrams, so the other end knows
//! when each one arrives. That end begins to probe when one is late.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use quinn::{Connecting, Connection, ConnectionError, FrameStats, SendDatagramError, VarInt};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use weave_os::tick::{TICK, align};
use weave_topology::Reason;

use super::endpoint::{Protocol, WINDOW};
use super::reason::{SILENT_CODE, Stage, explain};

/// How late the dialer's probe may be before the other end sends its own. With [`TICK`] and
/// [`PROBE_TIMEOUT`], the time to detect a dead dialer stays below 3 s.
const PROBE_LATENESS: Duration = Duration::from_millis(50);
/// Time for the reply to a probe. On a local network, QUIC repeats the probe six times meanwhile.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a quiet connection. A mobile modem must wake up first.
const QUIET_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The same over TCP, where one lost segment can hold up all later ones for seconds. The end of the other
/// agent is still noticed at once, because its kernel closes the connection.
const TCP_PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// A slow path or a busy peer gets at least so many round trips for its reply.
const MIN_ROUND_TRIPS: u32 = 8;
/// Silence after which the dialer of a quiet connection probes, up to two ticks later. Routers may forget a
/// flow after 30 s.
const DIALER_SILENCE: Duration = Duration::from_secs(23);
/// The same for the other end. It is longer, so that only one end probes while the connection works.
const LISTENER_SILENCE: Duration = Duration::from_secs(26);
/// Time for each half of a handshake over UDP. It ends just before QUIC would send its first packets a third
/// time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(2900);

/// Completes a handshake, unless the other end is silent.
pub(super) async fn handshake(
    mut connecting: Connecting,
    protocol: Protocol,
) -> Result<Connection, ConnectionError> {
    let limit = if protocol == Protocol::Tcp { TCP_PROBE_TIMEOUT } else { HANDSHAKE_TIMEOUT };
    timeout(limit, connecting.handshake_data()).await.map_err(|_| ConnectionError::TimedOut)??;
    timeout(limit, connecting).await.map_err(|_| ConnectionError::TimedOut)?
}

/// What a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The messages of a link. It is watched closely at first, and its datagrams are probes.
    Link,
    /// The packets of pods, in datagrams. It is always quiet.
    Packets,
}

/// Watches one connection.
#[derive(Debug)]
pub struct Watchdog {
    connection: Connection,
    protocol: Protocol,
    purpose: Purpose,
    is_quiet: AtomicBool,
    probe_requested: Notify,
    /// How often [`Self::send_max_data`] has enlarged the receive window.
    window_increases: AtomicU32,
}

impl Watchdog {
    /// Returns a watchdog that does nothing until [`Self::run`].
    pub fn new(connection: Connection, protocol: Protocol, purpose: Purpose) -> Self {
        Self {
            connection,
            protocol,
            purpose,
            is_quiet: AtomicBool::new(purpose == Purpose::Packets),
            probe_requested: Notify::new(),
            window_increases: AtomicU32::new(0),
        }
    }

    pub(super) fn set_quiet(&self, is_quiet: bool) {
        self.is_quiet.store(is_quiet, Ordering::Relaxed);
    }

    pub(super) fn request_probe(&self) {
        self.probe_requested.notify_one();
    }

    /// Waits until a probe gets no reply. Then closes the connection, and returns the reason.
    pub async fn run(&self) -> Reason {
        self.wait_for_silence().await;

        // The other end may have closed the connection while its owner was busy.
        let error = self.connection.close_reason().unwrap_or(ConnectionError::TimedOut);
        self.connection.close(VarInt::from_u32(SILENT_CODE), b"it receives no packets from this peer");
        explain(&error, Stage::Established)
    }

    /// Sends probes when they are due. Returns when one gets no reply.
    async fn wait_for_silence(&self) {
        let mut liveness = Liveness::new(self.frames(), Instant::now());
        loop {
            let awaits_reply = liveness.reply_deadline.is_some();
            let trigger = tokio::select! {
                () = sleep_until(liveness.next_check()) => Trigger::Timer,
                () = self.probe_requested.notified(), if !awaits_reply => Trigger::Request,
                Ok(_) = self.connection.read_datagram(), if self.purpose == Purpose::Link => {
                    liveness.on_probe_received(self.frames(), Instant::now());
                    continue;
                }
            };

            let frames = self.frames();
            let now = Instant::now();
            let activity = liveness.observe(frames, now);
            if let Some(deadline) = liveness.reply_deadline {
                if deadline <= now {
                    return;
                }
                continue;
            }

            let is_silent = liveness.last_received + self.allowed_silence() <= now;
            if trigger == Trigger::Request || activity == Activity::OnlySent || is_silent {
                self.probe();
                liveness.reply_deadline = Some(now + self.probe_timeout());
            }
        }
    }

    /// Sends a frame that the other end must acknowledge. quinn has no call for a `PING`.
    fn probe(&self) {
        let probes_each_tick = self.connection.side().is_client() && !self.is_quiet.load(Ordering::Relaxed);
        if !probes_each_tick {
            return self.send_max_data();
        }
        match self.connection.send_datagram(vec![0_u8].into()) {
            // On a lost connection, the probe's deadline ends the watchdog.
            Ok(()) | Err(SendDatagramError::ConnectionLost(_)) => {}
            Err(
                SendDatagramError::UnsupportedByPeer
                | SendDatagramError::Disabled
                | SendDatagramError::TooLarge,
            ) => {
                self.send_max_data();
            }
        }
    }

    /// Enlarges the receive window by one byte, so that quinn sends `MAX_DATA`. Every peer acknowledges that,
    /// even if it reads nothing. The larger window takes no memory, because the only stream has its own
    /// limit.
    fn send_max_data(&self) {
        let increases = self.window_increases.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        self.connection.set_receive_window(VarInt::from_u32(WINDOW.saturating_add(increases)));
    }

    fn allowed_silence(&self) -> Duration {
        if !self.is_quiet.load(Ordering::Relaxed) {
            Duration::ZERO
        } else if self.connection.side().is_client() {
            DIALER_SILENCE
        } else {
            LISTENER_SILENCE
        }
    }

    fn probe_timeout(&self) -> Duration {
        let min_timeout = match self.protocol {
            Protocol::Tcp => TCP_PROBE_TIMEOUT,
            Protocol::Udp if self.is_quiet.load(Ordering::Relaxed) => QUIET_PROBE_TIMEOUT,
            Protocol::Udp => PROBE_TIMEOUT,
        };
        min_timeout.max(self.connection.rtt() * MIN_ROUND_TRIPS)
    }

    fn frames(&self) -> FrameCounts {
        let stats = self.connection.stats();
        FrameCounts {
            sent: count_frames(stats.frame_tx),
            received: count_frames(stats.frame_rx) + stats.frame_rx.acks,
        }
    }
}

/// Why the watchdog checks its connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    Timer,
    /// The owner has asked for a probe.
    Request,
}

/// What a connection has carried between two checks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Activity {
    Idle,
    /// The other end owes an acknowledgement.
    OnlySent,
    Received,
}

/// What the watchdog has seen of the other end.
struct Liveness {
    frames: FrameCounts,
    last_received: Instant,
    /// `None` while no probe waits for its reply.
    reply_deadline: Option<Instant>,
    next_tick: Instant,
}

impl Liveness {
    fn new(frames: FrameCounts, now: Instant) -> Self {
        Self { frames, last_received: now, reply_deadline: None, next_tick: now + TICK }
    }

    fn next_check(&self) -> Instant {
        self.reply_deadline.map_or(self.next_tick, |deadline| deadline.min(self.next_tick))
    }

    /// Notes a probe of the dialer. No check is needed until the next one is late.
    fn on_probe_received(&mut self, frames: FrameCounts, now: Instant) {
        *self =
            Self { frames, last_received: now, reply_deadline: None, next_tick: now + TICK + PROBE_LATENESS };
    }

    /// Compares the counters with those of the last check. Any received frame counts as a probe's reply.
    fn observe(&mut self, frames: FrameCounts, now: Instant) -> Activity {
        let last = std::mem::replace(&mut self.frames, frames);
        self.next_tick = align(now.into_std() + TICK).into();
        if self.frames.received != last.received {
            self.last_received = now;
            self.reply_deadline = None;
            Activity::Received
        } else if self.frames.sent != last.sent {
            Activity::OnlySent
        } else {
            Activity::Idle
        }
    }
}

/// Counts frames and not datagrams, because only frames are authenticated.
struct FrameCounts {
    /// Without acknowledgements, which get no reply.
    sent: u64,
    received: u64,
}

/// Counts the frames that the other end must acknowledge, of the kinds that weave sends.
const fn count_frames(frames: FrameStats) -> u64 {
    frames.stream + frames.datagram + frames.ping + frames.max_data
}
