//! The status and the counters that the cache's thread shares with the rest of the agent.

use std::collections::BTreeMap;

use weave_proto::PeerName;
use weave_proto::local::status::{CacheState, FlowCacheStatus, ReceivedTraffic};

use crate::layout::Entry;

/// What the cache's thread publishes. Receivers are notified only of a new state or problem.
#[derive(Debug, Default)]
pub(crate) struct Published {
    pub(crate) status: FlowCacheStatus,
    /// The cached packets that arrived by VXLAN.
    pub(crate) received: BTreeMap<PeerName, ReceivedTraffic>,
    /// Why encrypted tunnels have no express queue.
    pub(crate) steering_warning: Option<String>,
}

/// Where the packets of a flow enter the node.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Origin {
    /// A VXLAN device, from this peer.
    Vxlan(PeerName),
    /// A pod's port, or the TUN device.
    Other,
}

impl Published {
    /// Notes that the cache has ended, or could not start.
    pub(crate) fn set_unavailable(&mut self, reason: String) {
        self.status.state = CacheState::Unavailable;
        self.status.reason = Some(reason);
        self.status.flows = 0;
    }

    /// Adds the packets that a flow's entry has counted between two readings.
    pub(crate) fn add_traffic(&mut self, origin: Origin, before: &Entry, after: &Entry) {
        let packets = after.traffic().packets.saturating_sub(before.traffic().packets);
        let bytes = after.traffic().bytes.saturating_sub(before.traffic().bytes);

        self.status.packets += packets;
        if let Origin::Vxlan(peer) = origin
            && packets > 0
        {
            let sum = self.received.entry(peer).or_default();
            sum.packets += packets;
            sum.bytes += bytes;
        }
    }
}
