//! Asks the kernel to which peers it has sent VXLAN packets.
//!
//! The kernel reports when each peer's forwarding entry was last used. Probes do not count. The request is
//! one system call for all peers. It runs on a blocking thread, because the kernel may hold its lock for
//! devices. Without traffic, that thread repeats the request on its own, and wakes no other.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use weave_kernel::{KernelError, names};
use weave_node::net::VxlanUsage;
use weave_os::tick::align;
use weave_proto::PeerName;
use weave_reporting::notes::{Notes, ProblemKind};

/// Time between two samples. If an idle path fails, this agent notices it 3 s after the next packet. That is
/// this interval plus the two seconds after which a path with traffic is down.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// With more VXLAN peers, the kernel is asked only at every second sample. Its answer takes about 2 µs per
/// peer.
const MANY_PEERS: usize = 2000;

/// Added to the time span that the kernel is asked about. Its ages are coarse, and the thread may start late.
const KERNEL_AGE_RESOLUTION: Duration = Duration::from_millis(50);

/// The thread ends after so many samples without traffic, because the number of peers may have changed.
const MAX_EMPTY_SAMPLES: u32 = 30;

/// The result of a request to the kernel.
struct KernelSample {
    /// The next request needs it.
    reader: KernelReader,
    /// The peers to which VXLAN packets were sent.
    sent: Vec<PeerName>,
}

struct KernelReader {
    socket: VxlanUsage,
    last_read: Instant,
}

/// Takes the samples of VXLAN, with at most one request at a time.
#[derive(Default)]
pub(super) struct VxlanTraffic {
    state: RequestState,
}

#[derive(Default)]
enum RequestState {
    /// There was no request yet, or the last one has failed.
    #[default]
    Closed,
    Idle(KernelReader),
    /// The thread has the reader, and returns it with its result.
    Running {
        thread: JoinHandle<Result<KernelSample, KernelError>>,
        /// Dropping this ends the request.
        _stop: mpsc::Sender<()>,
    },
}

impl VxlanTraffic {
    /// Starts a request if there are VXLAN `peers` and none is running. [`Self::next_sample`] returns its
    /// result. Needs a tokio runtime.
    pub(super) fn request_sample(&mut self, peers: usize) {
        if peers == 0 {
            return;
        }
        let reader = match std::mem::take(&mut self.state) {
            RequestState::Closed => None,
            RequestState::Idle(reader) => Some(reader),
            running @ RequestState::Running { .. } => {
                self.state = running;
                return;
            }
        };

        let interval = if peers > MANY_PEERS { 2 * SAMPLE_INTERVAL } else { SAMPLE_INTERVAL };
        let (stop, stopped) = mpsc::channel();
        let thread = tokio::task::spawn_blocking(move || match reader {
            Some(reader) => reader.wait_for_traffic(interval, &stopped),
            None => KernelReader::first_sample(),
        });
        self.state = RequestState::Running { thread, _stop: stop };
    }

    /// Waits for the peers that the kernel has sent VXLAN packets to. Returns none if the request fails.
    /// Without a running request, it waits forever. Cancel-safe.
    pub(super) async fn next_sample(&mut self, notes: &Notes) -> Vec<PeerName> {
        let RequestState::Running { thread, .. } = &mut self.state else {
            return std::future::pending().await;
        };
        let result = thread.await;
        self.state = RequestState::Closed;

        match result {
            Ok(Ok(KernelSample { reader, sent })) => {
                notes.set(ProblemKind::VxlanTraffic, None);
                self.state = RequestState::Idle(reader);
                sent
            }
            Ok(Err(error)) => {
                let warning = format!("a failure of VXLAN is noticed late or not at all: {error}");
                notes.set(ProblemKind::VxlanTraffic, Some(warning));
                Vec::new()
            }
            Err(error) => {
                tracing::debug!(%error, "the thread that samples VXLAN traffic has not finished");
                Vec::new()
            }
        }
    }
}

impl KernelReader {
    /// Opens the socket and takes one sample, so that a warning ends even without traffic.
    fn first_sample() -> Result<KernelSample, KernelError> {
        let mut reader = Self { socket: VxlanUsage::open()?, last_read: Instant::now() };
        let sent = reader.read(SAMPLE_INTERVAL)?;
        Ok(KernelSample { reader, sent })
    }

    /// Takes samples until one has traffic, the sender of `stopped` is dropped, or [`MAX_EMPTY_SAMPLES`] are
    /// taken.
    fn wait_for_traffic(
        mut self,
        interval: Duration,
        stopped: &mpsc::Receiver<()>,
    ) -> Result<KernelSample, KernelError> {
        for _ in 0..MAX_EMPTY_SAMPLES {
            let pause = align(self.last_read + interval).saturating_duration_since(Instant::now());
            if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                break;
            }
            let sent = self.read(self.last_read.elapsed())?;
            if !sent.is_empty() {
                return Ok(KernelSample { reader: self, sent });
            }
        }
        Ok(KernelSample { reader: self, sent: Vec::new() })
    }

    /// Returns the peers to which either VXLAN device has sent packets within the last `span`.
    fn read(&mut self, span: Duration) -> Result<Vec<PeerName>, KernelError> {
        self.last_read = Instant::now();
        let mut sent = Vec::new();
        for device in [names::VXLAN, names::VXLAN6] {
            sent.extend(self.socket.peers_used_within(device, span + KERNEL_AGE_RESOLUTION)?);
        }
        Ok(sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_sample_is_a_warning_until_the_next_one() {
        let mut traffic = VxlanTraffic::default();
        let (notes, shown) = Notes::with_reader();
        let failure = KernelError::Socket { what: "route", error: std::io::ErrorKind::OutOfMemory.into() };
        for (sample, warns) in [(Err(failure), true), (KernelReader::first_sample(), false)] {
            let thread = tokio::task::spawn_blocking(|| sample);
            traffic.state = RequestState::Running { thread, _stop: mpsc::channel().0 };
            traffic.next_sample(&notes).await;
            assert_eq!(shown.borrow().contains_key(&ProblemKind::VxlanTraffic), warns);
        }
    }
}
