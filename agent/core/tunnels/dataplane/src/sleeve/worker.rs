//! Runs the packet thread of a queue: serves both directions in turn, and decides when to sleep.
//!
//! *Inbound* is from the UDP socket to the device `weave-tun`, and *outbound* is the reverse. Each `turn`
//! handles a limited number of packets, so that neither direction starves the other.

use std::num::NonZeroU64;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use weave_kernel::sys;
use weave_sessions::ports::{PerPort, Port};

use super::inbound::Inbound;
use super::outbound::{Outbound, READS_PER_TURN};
use super::shared::{Event, Turn, Worker};

/// A sleep shorter than this costs more than it saves. It is about the time to fall asleep and wake up.
const SHORT_SLEEP: Duration = Duration::from_micros(100);

/// Number of short sleeps in a row, all ended by the same direction, that indicate one-way traffic.
const FLOOD_SLEEPS: u32 = 16;

/// How long the thread sleeps to collect packets of one-way traffic. At 100,000 packets per second, that
/// saves five of six wake-ups. Other traffic is not delayed.
const GATHER_DELAY: Duration = Duration::from_micros(60);

/// How much later than requested the kernel may end a sleep, in nanoseconds. The default is 50 µs.
const TIMER_SLACK_NS: u64 = 1_000;

/// The time slice that the thread requests from the scheduler, the shortest that the kernel grants. With a
/// short slice, a thread that was woken by a packet preempts other threads, instead of waiting some
/// milliseconds (docs/adr/0019).
const SCHED_SLICE: Duration = Duration::from_micros(100);

/// Pause after a failed `poll`, so that a lasting error causes no busy loop.
const POLL_ERROR_DELAY: Duration = Duration::from_millis(100);

/// Which files may have packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ready {
    tun: bool,
    socket: bool,
}

impl Ready {
    const UNKNOWN: Self = Self { tun: true, socket: true };

    /// Returns how many packets to read from the device, after `written` packets were written to it.
    ///
    /// If the device was empty, it normally has at most one answer per written packet now, such as a TCP
    /// acknowledgement. Reading only so many saves the system call that finds it empty. A thread that
    /// `is_busy` receiving does not poll the device. So it reads at least once, to notice new packets.
    const fn read_limit(self, written: usize, is_busy: bool) -> usize {
        if self.tun {
            READS_PER_TURN
        } else if written == 0 && is_busy {
            1
        } else {
            written
        }
    }
}

/// Serves the queue until the engine stops or the device is removed.
pub(super) fn run(worker: &Worker) {
    tune_scheduling();

    let mut outbound = Outbound::new(worker.clone());
    let mut inbound = Inbound::new(worker.clone());
    let mut ready = Ready::UNKNOWN;
    let mut detector = FloodDetector::default();
    while !worker.shared.stopping.load(Ordering::Relaxed) {
        #[cfg(test)]
        worker.shared.allocated.store(super::tests::allocations::of_this_thread(), Ordering::Relaxed);

        if let Some(remaining) = serve_both_directions(ready, &mut inbound, &mut outbound) {
            ready = remaining;
            continue;
        }

        let sleep_start = Instant::now();
        let Some(woken) = wait_for_packets(worker, &mut inbound) else {
            worker.shared.emit(Event::DeviceLost);
            return;
        };
        ready = woken;
        detector.on_wake(sleep_start.elapsed(), ready);
        if detector.is_flood() {
            std::thread::sleep(GATHER_DELAY);
        }
    }
}

/// Asks the kernel to wake this thread punctually. The thread also works if the kernel refuses.
fn tune_scheduling() {
    // Without this, the kernel may double a sleep of GATHER_DELAY.
    if let Err(error) = rustix::thread::set_current_timer_slack(NonZeroU64::new(TIMER_SLACK_NS)) {
        tracing::debug!(%error, "cannot set the timer slack");
    }
    // Older kernels do not support this, and a container may forbid it. Packets then wait longer on a busy
    // machine.
    if let Err(error) = sys::set_sched_slice(SCHED_SLICE) {
        tracing::debug!(%error, "cannot set the time slice");
    }
}

/// Gives each direction one turn. Returns the files to serve next, or `None` if the thread may sleep.
#[inline]
fn serve_both_directions(ready: Ready, inbound: &mut Inbound, outbound: &mut Outbound) -> Option<Ready> {
    // Receive first: pods have often answered these packets by the time the device is read.
    let socket_turn = if ready.socket { inbound.turn() } else { Turn::Drained };
    let is_busy = socket_turn == Turn::LimitReached;
    let read_limit = ready.read_limit(inbound.take_delivered(), is_busy);
    let is_device_empty = outbound.turn(read_limit) == Turn::Drained;

    if is_busy {
        return Some(Ready { tun: !is_device_empty, socket: true });
    }
    if ready.tun && !is_device_empty {
        // The socket may get packets while the device keeps the thread awake.
        return Some(Ready::UNKNOWN);
    }
    // If only the expected answers were read, the device may have more. `poll` then returns at once.
    None
}

/// Sleeps until there are packets or the engine stops. Returns `None` if the device was removed. The thread
/// must then end, because `poll` would always return at once.
fn wait_for_packets(worker: &Worker, inbound: &mut Inbound) -> Option<Ready> {
    let mut files = [
        PollFd::from_borrowed_fd(worker.tun.as_fd(), PollFlags::IN),
        PollFd::from_borrowed_fd(worker.socket.fd(Port::Sleeve), PollFlags::IN),
        PollFd::from_borrowed_fd(worker.socket.fd(Port::Link), PollFlags::IN),
        PollFd::from_borrowed_fd(worker.shared.wake.as_fd(), PollFlags::IN),
    ];
    match rustix::event::poll(&mut files, None) {
        Ok(_) | Err(Errno::INTR) => {}
        Err(error) => {
            tracing::error!(%error, "waiting for packets failed");
            std::thread::sleep(POLL_ERROR_DELAY);
        }
    }

    let [tun, sleeve, link, _wake] = &files;
    let tun = tun.revents();
    let has_sleeve = !sleeve.revents().is_empty();
    let has_link = !link.revents().is_empty();
    inbound.on_poll(PerPort([has_sleeve, has_link]));
    if tun.contains(PollFlags::ERR) {
        return None;
    }
    Some(Ready { tun: !tun.is_empty(), socket: has_sleeve || has_link })
}

/// Detects one-way traffic.
///
/// If the thread is faster than a sender of single datagrams, each datagram wakes it, and also the thread of
/// the other peer. Collecting some datagrams before they are sent saves these wake-ups. Traffic with packets
/// in both directions, such as ping, requests or TCP, is never delayed.
#[derive(Debug, Default)]
struct FloodDetector {
    direction: Option<Ready>,
    streak: u32,
}

impl FloodDetector {
    /// Notes a sleep of the length `slept` that ended with `ready`.
    fn on_wake(&mut self, slept: Duration, ready: Ready) {
        let one_way = ready.tun != ready.socket;
        if slept < SHORT_SLEEP && one_way && self.direction == Some(ready) {
            self.streak = self.streak.saturating_add(1);
        } else {
            self.streak = 0;
        }
        self.direction = Some(ready);
    }

    /// Returns true if the thread should collect packets.
    const fn is_flood(&self) -> bool {
        self.streak >= FLOOD_SLEEPS
    }
}

#[cfg(test)]
mod tests;
