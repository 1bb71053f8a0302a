//! Finds the peers that packets are sent or relayed to. Paths with traffic are probed more often.
//!
//! For VXLAN, the kernel reports when each peer's forwarding entry was last used. For encrypted tunnels, the
//! engine counts the records that it has encrypted. Both ignore probes. The request to the kernel is one
//! system call for all peers. It runs on a blocking thread, because the kernel may hold its lock for devices.
//! Without traffic, that thread repeats the request on its own, and wakes no other.
//!
//! A relay cannot tell probes from packets, because the frames are encrypted. So relayed frames count as
//! traffic only if there are more of them than probing alone can cause ([`MAX_PROBE_FRAMES`]).

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use weave_kernel::{KernelError, names};
use weave_node::net::VxlanUsage;
use weave_os::tick::align;
use weave_proto::PeerName;
use weave_reporting::notes::{Notes, ProblemKind};

use super::{Driver, DriverEvent};
use crate::sleeve::SessionCounts;

/// Time between two samples. If an idle path fails, this agent notices it 3 s after the next packet. That is
/// this interval plus the two seconds after which a path with traffic is down.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// With more VXLAN peers, the kernel is asked only at every second sample. Its answer takes about 2 µs per
/// peer.
const MANY_PEERS: usize = 2000;

/// How much earlier a sample may be taken if the driver is awake anyway.
const MAX_ADVANCE: Duration = Duration::from_millis(300);

/// Added to the time span that the kernel is asked about. Its ages are coarse, and the thread may start late.
const KERNEL_AGE_RESOLUTION: Duration = Duration::from_millis(50);

/// Up to this number per second and peer, relayed frames may all be probes. Two peers whose probes to each
/// other have gone unanswered send 7 requests and 7 replies each.
const MAX_PROBE_FRAMES: u64 = 30;

/// The thread ends after so many samples without traffic, because the number of peers may have changed.
const MAX_EMPTY_SAMPLES: u32 = 30;

/// The result of a request to the kernel.
struct KernelSample {
    /// The next request needs it.
    reader: KernelReader,
    /// The peers to which VXLAN packets were sent.
    sent: Vec<PeerName>,
}

/// The counters of one session at the time of a sample.
struct SessionSample {
    index: u32,
    peer: PeerName,
    counts: SessionCounts,
}

struct KernelReader {
    socket: VxlanUsage,
    last_read: Instant,
}

/// The peers with traffic since the last sample.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ActivePeers {
    /// Peers that encrypted packets of pods were sent to.
    pub(super) sent: Vec<PeerName>,
    /// Other peers that encrypted packets of pods were received from.
    pub(super) received: Vec<PeerName>,
    /// Peers to which this node has relayed more frames than probing alone can cause.
    pub(super) relayed: Vec<PeerName>,
}

impl Driver {
    /// Takes a sample if one is due, and reports the peers with traffic.
    pub(super) fn sample_traffic(&mut self, now: Instant) {
        let engine = self.tunnel.as_ref().ok().map(|tunnel| &tunnel.engine);
        let sessions = self.sessions.all().filter_map(|(index, peer)| {
            let counts = engine?.session_counts(index)?;
            Some(SessionSample { index, peer, counts })
        });
        let ActivePeers { mut sent, received, relayed } =
            self.traffic.sample(sessions, self.table.vteps.len(), now);

        // Both peers must keep a session on demand, even if only one of them sends. A NAT that has forgotten
        // a flow opens again only for a packet from inside, so a site that only receives must probe, too.
        for peer in received {
            if self.table.is_on_demand(peer) || self.table.remote_peers.contains(&peer) {
                sent.push(peer);
            }
        }
        self.report_traffic(sent);
        if !relayed.is_empty() {
            self.emit(DriverEvent::Relayed(relayed));
        }
    }

    pub(super) fn report_traffic(&mut self, peers: Vec<PeerName>) {
        self.offload_tests.handle_traffic(&peers, Instant::now());
        if !peers.is_empty() {
            self.emit(DriverEvent::Traffic(peers));
        }
    }
}

/// Takes the samples.
#[derive(Default)]
pub(super) struct Traffic {
    last_sample: Option<Instant>,
    kernel_request: Option<JoinHandle<Result<KernelSample, KernelError>>>,
    /// Dropping this ends the request.
    stop: Option<mpsc::Sender<()>>,
    /// A running request has the reader, and returns it with its result.
    reader: Option<KernelReader>,
    /// The counts of the last sample, by session.
    last_counts: BTreeMap<u32, SessionCounts>,
}

impl Traffic {
    /// Takes a sample if one is due, and returns the peers with encrypted or relayed traffic. If there are
    /// `vxlan_peers`, it also starts a request to the kernel, whose result [`Self::kernel_sample`] returns.
    /// That needs a tokio runtime.
    fn sample(
        &mut self,
        sessions: impl Iterator<Item = SessionSample>,
        vxlan_peers: usize,
        now: Instant,
    ) -> ActivePeers {
        if vxlan_peers > 0 && self.kernel_request.is_none() {
            self.start_kernel_request(vxlan_peers);
        }
        if self.last_sample.is_some_and(|last_sample| now < last_sample + SAMPLE_INTERVAL - MAX_ADVANCE) {
            return ActivePeers::default();
        }

        let span = self.last_sample.map_or(SAMPLE_INTERVAL, |last| now.saturating_duration_since(last));
        self.last_sample = Some(now);
        let before = std::mem::take(&mut self.last_counts);
        let max_probe_frames = MAX_PROBE_FRAMES * u64::try_from(span.as_millis()).unwrap_or(u64::MAX) / 1000;

        let mut active = ActivePeers::default();
        for SessionSample { index, peer, counts } in sessions {
            if let Some(before) = before.get(&index) {
                if before.sealed_records != counts.sealed_records {
                    active.sent.push(peer);
                } else if before.opened_packets != counts.opened_packets {
                    active.received.push(peer);
                }
                if counts.relayed.saturating_sub(before.relayed) > max_probe_frames {
                    active.relayed.push(peer);
                }
            }
            self.last_counts.insert(index, counts);
        }
        active
    }

    fn start_kernel_request(&mut self, vxlan_peers: usize) {
        let interval = if vxlan_peers > MANY_PEERS { 2 * SAMPLE_INTERVAL } else { SAMPLE_INTERVAL };
        let reader = self.reader.take();
        let (stop, stopped) = mpsc::channel();
        self.stop = Some(stop);
        self.kernel_request = Some(tokio::task::spawn_blocking(move || match reader {
            Some(reader) => reader.wait_for_traffic(interval, &stopped),
            None => KernelReader::open(),
        }));
    }

    /// Waits for the peers that the kernel has sent VXLAN packets to. Cancel-safe.
    pub(super) async fn kernel_sample(&mut self, notes: &Notes) -> Vec<PeerName> {
        let Some(kernel_request) = &mut self.kernel_request else { return std::future::pending().await };
        let result = kernel_request.await;
        self.kernel_request = None;
        // The request was cancelled or has panicked. The next sample starts another one.
        let Ok(sample) = result else { return Vec::new() };

        match sample {
            Ok(KernelSample { reader, sent }) => {
                notes.set(ProblemKind::VxlanTraffic, None);
                self.reader = Some(reader);
                sent
            }
            Err(error) => {
                let warning = format!("a failure of VXLAN is noticed late or not at all: {error}");
                notes.set(ProblemKind::VxlanTraffic, Some(warning));
                Vec::new()
            }
        }
    }
}

impl KernelReader {
    /// Opens the socket and takes one sample, so that a warning ends even without traffic.
    fn open() -> Result<KernelSample, KernelError> {
        let mut reader = Self { socket: VxlanUsage::open()?, last_read: Instant::now() };
        let sent = reader.read(SAMPLE_INTERVAL)?;
        Ok(KernelSample { reader, sent })
    }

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
        let (mut traffic, notes) = (Traffic::default(), Notes::default());
        let failure = KernelError::Socket { what: "route", error: std::io::ErrorKind::OutOfMemory.into() };
        for (sample, warns) in [(Err(failure), true), (KernelReader::open(), false)] {
            traffic.kernel_request = Some(tokio::task::spawn_blocking(|| sample));
            traffic.kernel_sample(&notes).await;
            assert_eq!(notes.has(ProblemKind::VxlanTraffic), warns);
        }
    }

    #[test]
    fn relayed_frames_count_as_traffic_only_above_the_probe_rate() {
        let (mut traffic, start) = (Traffic::default(), Instant::now());
        let [one, other] = [7, 8].map(|last| PeerName::from_bits([2, 0, 0, 0, 0, last]));
        let mut look = |second, sealed_records, relayed| {
            let counts = [
                (
                    1,
                    one,
                    SessionCounts {
                        sealed_records,
                        opened_packets: 0,
                        relayed: 0,
                        ..SessionCounts::default()
                    },
                ),
                (
                    2,
                    other,
                    SessionCounts {
                        sealed_records: 0,
                        opened_packets: sealed_records,
                        relayed,
                        ..SessionCounts::default()
                    },
                ),
            ];
            let samples =
                counts.into_iter().map(|(index, peer, counts)| SessionSample { index, peer, counts });
            traffic.sample(samples, 0, start + Duration::from_secs(second))
        };
        assert_eq!(look(0, 5, 500), ActivePeers::default(), "nothing to compare with");
        assert_eq!(look(1, 5, 500 + MAX_PROBE_FRAMES), ActivePeers::default());
        assert_eq!(
            look(2, 6, 501 + 2 * MAX_PROBE_FRAMES),
            ActivePeers { sent: vec![one], received: vec![other], relayed: vec![other] }
        );
    }
}
