//! Finds the peers to which the kernel has recently sent packets of pods through a VXLAN device.
//!
//! The kernel notes for each forwarding entry when it was last used. Probes use separate entries
//! ([`weave_kernel::names::probe_mac`]), so the entry of a peer's own MAC address shows packets of pods only.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel adds attributes and messages")]

use std::time::Duration;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::NeighbourAttribute;
use weave_kernel::{KernelError, Netlink};
use weave_proto::PeerName;

use super::messages;

/// The kernel's unit of ages (`USER_HZ`), on all architectures of interest.
const TICKS_PER_SECOND: u128 = 100;

/// Reads the forwarding entries of VXLAN devices.
pub struct VxlanUsage {
    route: Netlink,
}

impl VxlanUsage {
    /// Opens a socket in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be opened.
    pub fn open() -> Result<Self, KernelError> {
        Ok(Self { route: Netlink::open_route()? })
    }

    /// Returns the peers to which the device with index `device` sent packets within the last `span`. Blocks while
    /// another program changes links.
    ///
    /// # Errors
    /// Returns an error if the kernel cannot be queried.
    pub fn peers_used_within(&self, device: u32, span: Duration) -> Result<Vec<PeerName>, KernelError> {
        let span = u32::try_from(span.as_millis() * TICKS_PER_SECOND / 1000).unwrap_or(u32::MAX);
        let entries = self.route.list_objects("tunnel forwarding entries", messages::list_tunnels(device))?;
        Ok(entries.iter().filter_map(|entry| recently_used_peer(entry, span)).collect())
    }
}

/// Returns the peer of a forwarding entry that was used within `span` ticks. The kernel sets the time of the last use
/// at creation, so an entry with the same age of use and of change was never used.
fn recently_used_peer(entry: &RouteNetlinkMessage, span: u32) -> Option<PeerName> {
    let RouteNetlinkMessage::NewNeighbour(entry) = entry else { return None };
    let (mut mac, mut ages) = (None, None);
    for attribute in &entry.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.as_slice().try_into().ok(),
            NeighbourAttribute::CacheInfo(info) => ages = Some((info.used, info.updated)),
            _ => {}
        }
    }
    let (mac, (used, updated)) = (mac?, ages?);
    let peer = PeerName::from_bits(mac);
    // No peer has the MAC address of a probe entry.
    (peer.mac() == mac && used <= span && used != updated).then_some(peer)
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::neighbour::{NeighbourCacheInfo, NeighbourMessage};
    use weave_kernel::names::{Mac, probe_mac};

    use super::*;

    const PEER: PeerName = PeerName::from_bits([0x7a, 0, 0, 0, 0, 9]);

    fn entry(mac: Mac, used: u32, updated: u32) -> RouteNetlinkMessage {
        let mut ages = NeighbourCacheInfo::parse(&[0; 16]).unwrap();
        (ages.used, ages.updated) = (used, updated);
        let mut message = NeighbourMessage::default();
        message.attributes =
            vec![NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()), NeighbourAttribute::CacheInfo(ages)];
        RouteNetlinkMessage::NewNeighbour(message)
    }

    #[test]
    fn only_a_recently_used_entry_names_its_peer() {
        let own = Mac(PEER.mac());
        assert_eq!(recently_used_peer(&entry(own, 99, 5000), 100), Some(PEER));
        assert_eq!(recently_used_peer(&entry(own, 101, 5000), 100), None);
        assert_eq!(recently_used_peer(&entry(own, 7, 7), 100), None, "created and never used");
        assert_eq!(recently_used_peer(&entry(probe_mac(PEER), 99, 5000), 100), None, "a probe entry");
    }
}
