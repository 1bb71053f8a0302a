//! Finds the peers that packets are sent or relayed to. Paths with traffic are probed more often.
//!
//! For encrypted tunnels, the engine counts the records that it has encrypted, without probes. For VXLAN, the
//! [kernel is asked](super::vxlan_traffic).
//!
//! A relay cannot tell probes from packets, because the frames are encrypted. So relayed frames count as
//! traffic only if there are more of them than probing alone can cause ([`MAX_PROBE_RATE`]).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_sessions::sessions::SessionCounts;

use super::vxlan_traffic::SAMPLE_INTERVAL;
use super::{Driver, DriverEvent};

/// How much earlier a sample may be taken if the driver is awake anyway.
const MAX_ADVANCE: Duration = Duration::from_millis(300);

/// Up to this number per second and peer, relayed frames may all be probes. Two peers whose probes to each
/// other have gone unanswered send 7 requests and 7 replies each.
const MAX_PROBE_RATE: u64 = 30;

/// The counters of one session at the time of a sample.
struct SessionSample {
    index: u32,
    peer: PeerName,
    counts: SessionCounts,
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
        self.vxlan_traffic.request_sample(self.table.vteps.len());

        let engine = self.tunnel.as_ref().ok().map(|tunnel| &tunnel.engine);
        let sessions = self.sessions.open_sessions().all().filter_map(|(index, peer)| {
            let counts = engine?.session_counts(index)?;
            Some(SessionSample { index, peer, counts })
        });
        let ActivePeers { sent: mut active, received, relayed } = self.traffic.sample(sessions, now);

        // Received packets count for two kinds of peers. A session with an on-demand peer stays open only
        // while it has traffic. A remote peer may be beyond a NAT, which only packets from inside keep open.
        for peer in received {
            if self.table.is_on_demand(peer) || self.table.remote_peers.contains(&peer) {
                active.push(peer);
            }
        }
        self.report_traffic(active);
        if !relayed.is_empty() {
            self.emit(DriverEvent::Relayed(relayed));
        }
    }

    /// Reports peers with traffic to the control plane, and to the tests of offloads.
    pub(super) fn report_traffic(&mut self, peers: Vec<PeerName>) {
        self.offload_tests.handle_traffic(&peers, Instant::now());
        if !peers.is_empty() {
            self.emit(DriverEvent::Traffic(peers));
        }
    }
}

/// Takes the samples of the encrypted tunnels.
#[derive(Default)]
pub(super) struct Traffic {
    last_sample: Option<Instant>,
    /// The counts of the last sample, by session.
    last_counts: BTreeMap<u32, SessionCounts>,
}

impl Traffic {
    /// Takes a sample if one is due, and returns the peers with encrypted or relayed traffic.
    fn sample(&mut self, sessions: impl Iterator<Item = SessionSample>, now: Instant) -> ActivePeers {
        if self.last_sample.is_some_and(|last_sample| now < last_sample + SAMPLE_INTERVAL - MAX_ADVANCE) {
            return ActivePeers::default();
        }

        let span = self.last_sample.map_or(SAMPLE_INTERVAL, |last| now.saturating_duration_since(last));
        self.last_sample = Some(now);
        let before = std::mem::take(&mut self.last_counts);
        let max_probe_frames = max_probe_frames(span);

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
}

/// Returns how many relayed frames to one peer probing alone can cause within `span`.
fn max_probe_frames(span: Duration) -> u64 {
    const MILLIS_PER_SECOND: u64 = 1000;
    let millis = u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    MAX_PROBE_RATE.saturating_mul(millis) / MILLIS_PER_SECOND
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relayed_frames_count_as_traffic_only_above_the_probe_rate() {
        let (mut traffic, start) = (Traffic::default(), Instant::now());
        let [one, other] = [7, 8].map(|last| PeerName::from_bits([2, 0, 0, 0, 0, last]));
        let mut look = |second, packets, relayed| {
            let to_one = SessionCounts { sealed_records: packets, ..SessionCounts::default() };
            let from_other = SessionCounts { opened_packets: packets, relayed, ..SessionCounts::default() };
            let samples = [
                SessionSample { index: 1, peer: one, counts: to_one },
                SessionSample { index: 2, peer: other, counts: from_other },
            ];
            traffic.sample(samples.into_iter(), start + Duration::from_secs(second))
        };
        assert_eq!(look(0, 5, 500), ActivePeers::default(), "nothing to compare with");
        assert_eq!(look(1, 5, 500 + MAX_PROBE_RATE), ActivePeers::default());
        assert_eq!(
            look(2, 6, 501 + 2 * MAX_PROBE_RATE),
            ActivePeers { sent: vec![one], received: vec![other], relayed: vec![other] }
        );
    }
}
