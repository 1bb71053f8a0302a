//! Keeps the last readings of the kernel's packet counters for the node's status.

use std::collections::BTreeMap;

use weave_node::firewall;
use weave_node::net::NetError;
use weave_node::net::send_rates::SendRates;
use weave_proto::PeerName;
use weave_proto::local::status::PeerTraffic;

/// The kernel's counters, as they were last read.
#[derive(Default)]
pub(super) struct Counters {
    /// What each peer has sent by VXLAN.
    pub(super) received: Reading<BTreeMap<PeerName, PeerTraffic>>,
    /// The timer's ticks since `received` was last read. A large mesh skips some.
    pub(super) intervals_since_received: usize,
    /// The number of VXLAN packets with a wrong checksum.
    pub(super) damaged: Reading<u64>,
    pub(super) drops: Reading<firewall::Counters>,
    pub(super) dropped_pods: Reading<firewall::DroppedPods>,
    pub(super) refused: Reading<firewall::RefusedSources>,
    pub(super) send_rates: SendRates,
    /// The bits per second of the pods that send the most, by their label.
    pub(super) top_senders: BTreeMap<String, u64>,
}

/// The last value that could be read. A counter must not fall to zero after an error, because the next value
/// would then look like new packets.
#[derive(Default)]
pub(super) struct Reading<T> {
    pub(super) value: T,
    /// Why the last attempt failed.
    error: Option<NetError>,
}

impl<T> Reading<T> {
    pub(super) fn update(&mut self, result: Result<T, NetError>) {
        match result {
            Ok(value) => *self = Self { value, error: None },
            Err(error) => self.error = Some(error),
        }
    }
}

impl Counters {
    /// Returns a warning with the first error, if the last attempt of any reading has failed.
    pub(super) fn warning(&self) -> Option<String> {
        let errors = [
            &self.drops.error,
            &self.dropped_pods.error,
            &self.refused.error,
            &self.received.error,
            &self.damaged.error,
        ];
        let error = errors.into_iter().find_map(Option::as_ref)?;
        Some(format!("the counters of packets in the status and the metrics are outdated: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use weave_nftables::Count;
    use weave_node::firewall::DropReason;

    use super::*;

    #[test]
    fn failed_read_keeps_the_count_of_damaged_packets() {
        let mut counters = Counters::default();
        counters.damaged.update(Ok(7));
        counters.damaged.update(Err(NetError::Ended));
        assert_eq!(counters.damaged.value, 7);
        assert!(counters.warning().is_some());
    }

    #[test]
    fn failed_read_keeps_the_last_counts_and_warns() {
        let drops =
            |packets| firewall::Counters::from([(DropReason::ForgedMac, Count { packets, bytes: 0 })]);
        let mut counters = Counters::default();
        counters.drops.update(Ok(drops(7)));
        counters.drops.update(Err(NetError::Ended));
        counters.dropped_pods.update(Ok(firewall::DroppedPods::new()));
        assert_eq!(counters.drops.value, drops(7));
        assert!(counters.warning().unwrap().ends_with(&format!("outdated: {}", NetError::Ended)));
        counters.drops.update(Ok(drops(9)));
        assert_eq!((counters.warning(), counters.drops.value), (None, drops(9)));
    }
}
