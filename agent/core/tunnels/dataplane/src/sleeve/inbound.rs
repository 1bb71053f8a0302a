//! Receives UDP datagrams from the socket, and passes them to the [`RecordReceiver`].
//!
//! One call receives several *runs*: buffers in which the kernel has joined datagrams of one sender (UDP
//! GRO). A *burst* is a GSO packet of UDP that is written to `weave-tun`. All its datagrams reach the pod's
//! socket at once.

use std::io::ErrorKind;

use weave_kernel::sys::udp::{MAX_RUNS, ReceiveBuffers};
use weave_sessions::ports::{PerPort, Port};

use super::endpoint::RecordSource;
use super::record_receiver::{RecordReceiver, RunInfo};
use super::shared::{Turn, Worker};

/// Maximum number of receive calls before the other direction is served.
const RECEIVES_PER_TURN: usize = 2;

/// A busy thread does not poll. So it reads a port that had nothing at the last poll once in so many turns.
const TURNS_PER_IDLE_READ: u8 = 8;

/// Maximum number of long runs per receive call. More would not stay in the processor's cache until they are
/// decrypted.
const LONG_RUNS: usize = 8;

/// Average length from which runs are long, in bytes.
const LONG_RUN_BYTES: usize = 16_384;

/// Returns how many runs to receive with the next call, after a call that received `count` runs with `bytes`
/// in total. Long runs that contained a burst are received one at a time, so that the pod can read its socket
/// in between.
const fn next_max_runs(count: usize, bytes: usize, burst: bool) -> usize {
    if bytes < count * LONG_RUN_BYTES {
        MAX_RUNS
    } else if burst {
        1
    } else {
        LONG_RUNS
    }
}

pub(super) struct Inbound {
    receiver: RecordReceiver,
    buffers: ReceiveBuffers,
    /// Maximum number of runs for the next call.
    max_runs: usize,
    /// Number of packets that were written to the device.
    delivered: usize,
    /// Whether the last receive call has delivered a burst, and the sockets were not drained since.
    after_burst: bool,
    /// The ports that have had datagrams at the last poll, or since then.
    is_active: PerPort<bool>,
    turns_since_poll: u8,
    worker: Worker,
}

impl Inbound {
    pub(super) fn new(worker: Worker) -> Self {
        Self {
            receiver: RecordReceiver::new(&worker),
            buffers: ReceiveBuffers::default(),
            max_runs: LONG_RUNS,
            delivered: 0,
            after_burst: false,
            is_active: PerPort([true; 2]),
            turns_since_poll: 0,
            worker,
        }
    }

    /// Notes which ports a poll has found readable. If there is none, answers are expected on the same ports
    /// as before.
    pub(super) fn on_poll(&mut self, is_readable: PerPort<bool>) {
        self.turns_since_poll = 0;
        if is_readable.0.contains(&true) {
            self.is_active = is_readable;
        }
    }

    /// Receives datagrams, up to a limit, and writes their packets to the device.
    pub(super) fn turn(&mut self) -> Turn {
        self.turns_since_poll = self.turns_since_poll.wrapping_add(1);
        let mut turn = Turn::Drained;
        for port in Port::ALL {
            if self.is_active[port] || self.turns_since_poll.is_multiple_of(TURNS_PER_IDLE_READ) {
                match self.receive(port) {
                    Turn::Drained => {}
                    Turn::LimitReached => turn = Turn::LimitReached,
                }
            }
        }
        if turn == Turn::Drained {
            self.receiver.flush();
            self.after_burst = false;
        }
        turn
    }

    /// Returns how many packets were written to the device since the last call. A GSO packet counts as one.
    pub(super) fn take_delivered(&mut self) -> usize {
        std::mem::take(&mut self.delivered) + self.receiver.take_delivered().packets
    }

    /// Receives on one port, with at most [`RECEIVES_PER_TURN`] calls.
    fn receive(&mut self, port: Port) -> Turn {
        for _ in 0..RECEIVES_PER_TURN {
            let max_runs = self.max_runs;
            let count = match self.worker.socket.receive(port, &mut self.buffers, max_runs) {
                Ok(count) => count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Turn::Drained,
                // A UDP socket stays usable after any error, such as the ICMP error of an earlier send. Other
                // hosts can cause one per packet, so none is logged.
                Err(_) => continue,
            };
            self.is_active[port] = true;
            if self.after_burst {
                // The pod's socket may have room for only one burst, and the pod may wait for this processor.
                // Let it read first. Otherwise the next burst is dropped there.
                rustix::thread::sched_yield();
            }

            let mut bytes = 0;
            for at in 0..count {
                bytes += self.handle_run(port, at);
            }

            let delivered = self.receiver.take_delivered();
            self.delivered += delivered.packets;
            self.after_burst = delivered.bursts > 0;
            self.max_runs = next_max_runs(count, bytes, self.after_burst);
            if count < max_runs {
                return Turn::Drained;
            }
        }
        Turn::LimitReached
    }

    /// Handles a run of the last receive call, and returns its length. Drops a truncated one, and returns 0.
    fn handle_run(&mut self, port: Port, at: usize) -> usize {
        let run = self.buffers.run(at).filter(|(received, _)| !received.truncated);
        let Some((received, run)) = run else {
            self.worker.shared.count.unknown_records.increment();
            return 0;
        };
        let info = RunInfo {
            source: RecordSource::Udp(port, received.from),
            segment: received.segment,
            traffic_class: received.traffic_class,
        };
        // Peers open their NAT with empty datagrams. The receiver counts no drop for those.
        self.receiver.receive_run(run, &info);
        received.len
    }
}

#[cfg(test)]
mod tests;
