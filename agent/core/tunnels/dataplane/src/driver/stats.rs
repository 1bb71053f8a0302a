//! Reports the counters of the encrypted tunnels for the status document and the metrics.
//!
//! Changed counters are reported every ten seconds, or every second while packets are dropped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::local::status::{OverdueKeys, PeerTraffic, SessionStatus, TunnelStatus};
use weave_sessions::sessions::SessionCounts;

use super::{DataplaneStats, Driver, DriverEvent, Tunnel};
use crate::sleeve::CountersSnapshot;

/// Time between two reports. Prometheus typically reads the metrics every 15 s.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Time between two reports if packets were dropped since. Operators look for these counters.
const DROPS_REPORT_INTERVAL: Duration = Duration::from_secs(1);

impl Driver {
    /// Reads the counters, and reports them if that is due.
    pub(super) fn report_stats(&mut self, now: Instant) {
        let Ok(Tunnel { engine, .. }) = &self.tunnel else { return };
        if !self.stats_reporter.is_read_due(now) {
            return;
        }

        let mut sessions = BTreeMap::new();
        for peer in self.sessions.open_sessions().peers() {
            let Some((session, _)) = self.sessions.session_for(peer) else { continue };
            let Some(counts) = engine.session_counts(session) else { continue };
            let SessionCounts { sealed_records, opened_records, sending_epoch, .. } = counts;
            sessions.insert(peer, SessionStatus { sealed_records, opened_records, rekeys: sending_epoch });
        }

        let mut tunnels = tunnel_status(&engine.counters(), &engine.peer_counters());
        for (peer, overdue) in self.sessions.overdue_keys(now) {
            let keys =
                OverdueKeys { age_minutes: overdue.age.as_secs() / 60, reason: overdue.reason.to_string() };
            tunnels.overdue_keys.insert(peer, keys);
        }
        let counted = DataplaneStats { tunnels, sessions };
        if let Some(report) = self.stats_reporter.next_report(counted, now) {
            self.emit(DriverEvent::Stats(Box::new(report)));
        }
    }
}

/// Decides when to report.
#[derive(Default)]
pub(super) struct StatsReporter {
    last_read: Option<Instant>,
    last_report: Option<(Instant, DataplaneStats)>,
}

impl StatsReporter {
    /// Returns true if the counters should be read now.
    pub(super) fn is_read_due(&self, now: Instant) -> bool {
        self.last_read.is_none_or(|at| now >= at + DROPS_REPORT_INTERVAL)
    }

    /// Records a reading of the counters. Returns it if it must be reported, and then remembers it as
    /// reported.
    pub(super) fn next_report(&mut self, counted: DataplaneStats, now: Instant) -> Option<DataplaneStats> {
        self.last_read = Some(now);
        let is_due = match &self.last_report {
            None => true,
            Some((_, last)) if last.tunnels.drops != counted.tunnels.drops => true,
            Some((at, last)) => now >= *at + REPORT_INTERVAL && *last != counted,
        };
        if !is_due {
            return None;
        }
        self.last_report = Some((now, counted.clone()));
        Some(counted)
    }
}

/// Returns the engine's counters by the names in the status document.
pub fn tunnel_status(count: &CountersSnapshot, peers: &BTreeMap<PeerName, CountersSnapshot>) -> TunnelStatus {
    let mut by_peer = BTreeMap::new();
    for (&peer, count) in peers {
        let traffic = traffic(count);
        // Most peers of a large mesh use only VXLAN.
        if traffic != PeerTraffic::default() {
            by_peer.insert(peer, traffic);
        }
    }

    TunnelStatus {
        sent_bytes: count.bytes_sent,
        received_bytes: count.bytes_received,
        opened_records: count.records_opened,
        relayed_frames: count.relayed,
        drops: by_name(drops(count)),
        peers: by_peer,
        overdue_keys: BTreeMap::new(),
        fallbacks: by_name([
            ("sent one by one", count.unsegmented_batches),
            ("cut for the device", count.device_splits),
        ]),
    }
}

fn traffic(count: &CountersSnapshot) -> PeerTraffic {
    PeerTraffic {
        received_packets: count.packets_opened,
        received_bytes: count.packet_bytes_opened,
        drops: by_name(drops(count).filter(|&(_, count)| count > 0)),
    }
}

fn drops(count: &CountersSnapshot) -> impl Iterator<Item = (&'static str, u64)> {
    [
        ("forged", count.forged),
        ("replayed", count.replayed),
        (TunnelStatus::UNKNOWN_SESSION, count.unknown_records),
        ("malformed", count.malformed),
        ("foreign source", count.foreign_source),
        ("congestion", count.congestion_drops),
        ("no session", count.no_route),
        ("not sendable", count.unsendable),
        ("too long", count.too_long_to_send),
        ("key used up", count.exhausted),
        ("send failed", count.send_failures),
        ("quic queue full", count.quic_queue_full),
        ("device refused", count.device_write_failures),
        ("relay refused", count.relay_refused),
        ("relay without a route", count.relay_no_route),
        ("relay loop", count.relay_loops),
    ]
    .into_iter()
}

fn by_name(counts: impl IntoIterator<Item = (&'static str, u64)>) -> BTreeMap<String, u64> {
    counts.into_iter().map(|(name, count)| (name.to_owned(), count)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drops_are_reported_sooner_than_other_counters() {
        let (mut reporter, start) = (StatsReporter::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        let mut count = CountersSnapshot::default();
        let counted = |count: &CountersSnapshot| DataplaneStats {
            tunnels: tunnel_status(count, &BTreeMap::new()),
            ..DataplaneStats::default()
        };
        assert!(reporter.next_report(counted(&count), at(0)).is_some());
        count.bytes_sent = 7;
        assert!(!reporter.is_read_due(at(500)) && reporter.is_read_due(at(1000)));
        assert_eq!(reporter.next_report(counted(&count), at(1000)), None);
        assert!(!reporter.is_read_due(at(1500)), "a read without a report counts too");
        count.forged = 1;
        let report = reporter.next_report(counted(&count), at(2000)).unwrap();
        assert_eq!((report.tunnels.drops["forged"], report.tunnels.sent_bytes), (1, 7));
        count.bytes_sent = 8;
        assert_eq!(reporter.next_report(counted(&count), at(11_000)), None);
        assert!(reporter.next_report(counted(&count), at(12_000)).is_some());
        assert_eq!(reporter.next_report(counted(&count), at(60_000)), None, "no change");
    }
}
