//! Finds the peers to which the kernel has recently sent packets of pods through a VXLAN device.
//!
//! The kernel notes for each forwarding entry when it was last used. Probes use separate entries
//! ([`weave_kernel::names::probe_mac`]), so the entry of a peer's own MAC address shows packets of pods only.

use std::time::Duration;

use rustix::io::Errno;
use weave_kernel::netlink::read_u32;
use weave_kernel::uapi::{NDA_CACHEINFO, NDA_LLADDR};
use weave_kernel::{KernelError, Netlink, sys};
use weave_proto::PeerName;

use super::{listings, raw};

/// The kernel's unit of ages (1 / `USER_HZ`), on all architectures of interest.
const MILLIS_PER_TICK: u128 = 10;
/// Where `ndm_used` and `ndm_updated` are in `struct nda_cacheinfo`.
const USED_AT: usize = 4;
const UPDATED_AT: usize = 8;

/// Reads the forwarding entries of VXLAN devices.
pub struct VxlanUsage {
    rtnetlink: Netlink,
}

impl VxlanUsage {
    /// Opens a socket in the network namespace of the calling thread.
    pub fn open() -> Result<Self, KernelError> {
        Ok(Self { rtnetlink: Netlink::open_route()? })
    }

    /// Returns the peers to which a device sent packets within the last `span`. A missing device has none.
    /// Blocks while another program changes devices.
    pub fn peers_used_within(&self, device: &str, span: Duration) -> Result<Vec<PeerName>, KernelError> {
        let index = match sys::device_index(device) {
            Ok(index) => index,
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => return Ok(Vec::new()),
            Err(error) => return Err(KernelError::Step { step: format!("find {device}"), error }),
        };
        let max_age = u32::try_from(span.as_millis() / MILLIS_PER_TICK).unwrap_or(u32::MAX);
        let parse = |_, entry: &[u8]| recently_used_peer(entry, max_age);
        self.rtnetlink.list_with("tunnel forwarding entries", listings::list_tunnels(index), parse)
    }
}

/// Returns the peer of a forwarding entry that was used within `max_age` ticks. The kernel sets the time of the
/// last use at creation, so an entry with the same age of use and of change was never used.
fn recently_used_peer(entry: &[u8], max_age: u32) -> Option<PeerName> {
    let mac = raw::attribute(entry, NDA_LLADDR)?.try_into().ok()?;
    let ages = raw::attribute(entry, NDA_CACHEINFO)?;
    let used = read_u32(ages, USED_AT)?;
    let updated = read_u32(ages, UPDATED_AT)?;

    let peer = PeerName::from_bits(mac);
    // `from_bits` sets the bit "locally administered", which the address of a probe entry lacks.
    let is_probe_entry = peer.mac() != mac;
    let was_used = used != updated && used <= max_age;
    if was_used && !is_probe_entry { Some(peer) } else { None }
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::RouteNetlinkMessage;
    use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourCacheInfo, NeighbourMessage};
    use weave_kernel::names::{Mac, probe_mac};
    use weave_kernel::netlink::route::encode;

    use super::*;

    const PEER: PeerName = PeerName::from_bits([0x7a, 0, 0, 0, 0, 9]);

    fn entry(mac: Mac, used: u32, updated: u32) -> Vec<u8> {
        let mut ages = NeighbourCacheInfo::parse(&[0; 16]).unwrap();
        (ages.used, ages.updated) = (used, updated);
        let mut message = NeighbourMessage::default();
        message.attributes =
            vec![NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()), NeighbourAttribute::CacheInfo(ages)];
        encode(RouteNetlinkMessage::NewNeighbour(message), 0).split_off(16)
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
