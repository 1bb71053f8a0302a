//! Adds up the traffic of all peers.

use std::collections::BTreeMap;

use weave_proto::PeerName;
use weave_proto::local::status::{PeerTraffic, ReceivedTraffic};

/// The traffic received by one transport: VXLAN, or the tunnels. It never decreases, although a peer's
/// counters disappear with it.
#[derive(Debug, Default)]
pub struct TrafficTotal {
    readings: BTreeMap<PeerName, ReceivedTraffic>,
    total: ReceivedTraffic,
}

impl TrafficTotal {
    /// Adds what the counters have grown since the last call. Returns the total.
    pub fn update(&mut self, peers: &BTreeMap<PeerName, PeerTraffic>) -> ReceivedTraffic {
        let earlier_readings = std::mem::take(&mut self.readings);
        // A missing entry counts as zero, so idle peers need none.
        for (&peer, traffic) in peers.iter().filter(|(_, traffic)| traffic.received_packets > 0) {
            let current =
                ReceivedTraffic { packets: traffic.received_packets, bytes: traffic.received_bytes };
            let earlier = match earlier_readings.get(&peer) {
                Some(&earlier) if earlier.packets <= current.packets && earlier.bytes <= current.bytes => {
                    earlier
                }
                // A counter that has decreased was reset, so its whole value is new traffic.
                Some(_) | None => ReceivedTraffic::default(),
            };
            self.readings.insert(peer, current);
            self.total.packets = self.total.packets.saturating_add(current.packets - earlier.packets);
            self.total.bytes = self.total.bytes.saturating_add(current.bytes - earlier.bytes);
        }
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::peer;

    #[test]
    fn total_grows_although_peers_disappear_or_restart() {
        let mut total = TrafficTotal::default();
        let mut update = |counts: &[(u8, u64)]| {
            let traffic = |count| PeerTraffic {
                received_packets: count,
                received_bytes: 100 * count,
                drops: BTreeMap::new(),
            };
            total.update(&counts.iter().map(|&(number, count)| (peer(number), traffic(count))).collect())
        };
        assert_eq!(update(&[(1, 10), (2, 5)]).packets, 15);
        assert_eq!(update(&[(1, 12)]).packets, 17);
        assert_eq!(update(&[(1, 1), (2, 2)]), ReceivedTraffic { packets: 20, bytes: 2000 });
    }
}
