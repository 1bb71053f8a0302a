//! Adds up the traffic of all peers.

use std::collections::BTreeMap;

use weave_proto::PeerName;
use weave_proto::local::status::{PeerTraffic, ReceivedTraffic};

/// The traffic received by one transport: VXLAN, or the tunnels. It never decreases, although a peer's
/// counters disappear with it.
#[derive(Debug, Default)]
pub struct TrafficTotal {
    last: BTreeMap<PeerName, ReceivedTraffic>,
    total: ReceivedTraffic,
}

impl TrafficTotal {
    /// Adds what the counters have grown since the last call. Returns the total.
    pub fn update(&mut self, peers: &BTreeMap<PeerName, PeerTraffic>) -> ReceivedTraffic {
        let before = std::mem::take(&mut self.last);
        // A missing entry counts as zero, so idle peers need none.
        for (&peer, traffic) in peers.iter().filter(|(_, traffic)| traffic.received_packets > 0) {
            let now = ReceivedTraffic { packets: traffic.received_packets, bytes: traffic.received_bytes };
            let last = match before.get(&peer) {
                Some(&last) if last.packets <= now.packets && last.bytes <= now.bytes => last,
                // A counter that has decreased was reset, so its whole value is new traffic.
                Some(_) | None => ReceivedTraffic::default(),
            };
            self.last.insert(peer, now);
            self.total.packets = self.total.packets.saturating_add(now.packets - last.packets);
            self.total.bytes = self.total.bytes.saturating_add(now.bytes - last.bytes);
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
