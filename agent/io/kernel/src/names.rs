//! Names and numbers of the agent's kernel objects. [`Names`] has those that change if Weave Net runs on the same node.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use weave_proto::Names;

pub use weave_probes::frame::PROBE_ETHERTYPE;

/// The prefix of the names of the bridge and of the tunnel devices.
pub const DEVICE_PREFIX: &str = "weave";
/// The VXLAN device towards peers with an IPv4 underlay address.
pub const VXLAN: &str = "weave-vx";
/// The VXLAN device towards peers with an IPv6 underlay address. The socket of a VXLAN device has one address family,
/// so IPv6 needs a second device. It exists only if a peer needs it.
pub const VXLAN6: &str = "weave-vx6";
/// The VXLAN device for multicast. It is a port of the bridge.
pub const MULTICAST_VXLAN: &str = "weave-mc";
/// The TUN device of the encrypted methods. The data plane creates it.
pub const TUN: &str = "weave-tun";
/// The address of the loopback device at which the agent answers the node's own programs, with `--host-dns`.
pub const HOST_DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 67, 83);

/// Returns the agent's devices that have routes: the bridge, and the tunnel devices.
pub const fn routed_devices(names: &Names) -> [&'static str; 4] {
    [names.bridge, VXLAN, VXLAN6, TUN]
}

/// Returns whether a device is one of the [`routed_devices`], or a port of the bridge.
pub fn is_own_device(names: &Names, device: &str) -> bool {
    routed_devices(names).contains(&device) || names.is_port(device)
}

/// Most ports of a Linux bridge (`BR_MAX_PORTS`, without the reserved number 0).
pub const MAX_PORTS: usize = 1023;
/// Why a bridge with [`MAX_PORTS`] refuses a pod, and what helps.
pub const BRIDGE_FULL: &str =
    "the pods' bridge has 1023 ports, the most that Linux allows: start further pods on other nodes";

/// The MAC address of a new bridge, which is the pods' gateway. It is the same on every node. So pods still reach their
/// gateway when the agent's state was deleted and the agent starts as a new peer. No two bridges share an Ethernet
/// segment. A bridge that has pods keeps its address.
pub const BRIDGE_MAC: Mac = Mac(*b"\x02weave");

/// The device group of the bridge. Firewall rules match a packet's device by its group, because comparing a number
/// costs less than comparing a name. It is a multiple of four, so that one mask matches it and the following groups.
pub const BRIDGE_GROUP: u32 = 6784;
/// The device group of the VXLAN devices.
pub const TUNNEL_GROUP: u32 = BRIDGE_GROUP + 1;
/// The device group of the pods' ports.
pub const PORT_GROUP: u32 = BRIDGE_GROUP + 2;

/// The VXLAN network identifier. Any value would do, because no other program uses the port.
pub const VXLAN_ID: u32 = 6784;
/// The UDP source ports of [`VXLAN`]. They are enough to spread flows over ECMP paths and NIC queues. The
/// eBPF fast path needs an entry per outer header, and with few ports, short connections share these entries.
/// Older kernels never use the last port of the range.
pub const VXLAN_SOURCE_PORTS: RangeInclusive<u16> = 49152..=49184;

/// The network identifier of [`MULTICAST_VXLAN`].
pub const MULTICAST_VXLAN_ID: u32 = VXLAN_ID + 1;
/// The TTL of the packets of `weave-mc`. Only a packet that no host has forwarded still has it (RFC 5082).
pub const MULTICAST_VXLAN_TTL: u8 = 255;
/// The first address and the prefix length of the groups that reach all pods, like broadcasts (RFC 5771, RFC 4291).
pub const LINK_LOCAL_GROUPS: [(IpAddr, u8); 2] = [
    (IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 24),
    (IpAddr::V6(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0)), 16),
];
/// The most multicast groups of one pod.
pub const MAX_GROUPS_PER_POD: u32 = 64;

/// The TOS of a VXLAN device that copies the inner packet's DSCP to the outer header.
pub const TOS_INHERIT: u8 = 1;
/// The routing protocol number of the agent's routes: 87, an ASCII `W`. The kernel, iproute2's `rt_protos` and common
/// routing daemons do not use it.
pub const ROUTE_PROTOCOL: u8 = 87;
/// The metric of the `unreachable` route for the pods' range. It is higher than any that routing daemons use, but leaves
/// room for a route of the operator with a still higher one.
pub const UNREACHABLE_METRIC: u32 = 4_278_198_272;

/// Bytes that VXLAN adds to a packet on an IPv4 underlay: IPv4 20, UDP 8, VXLAN 8, inner Ethernet 14.
pub const VXLAN_OVERHEAD: u32 = 50;
/// Bytes that VXLAN adds to a packet on an IPv6 underlay.
pub const VXLAN_OVERHEAD6: u32 = 70;

/// A flag in the first byte of a MAC address (IEEE 802).
const GROUP_BIT: u8 = 0x01;

/// Returns the MAC address to which probes for a peer are sent. No peer has this address, so probes use their
/// own FDB entry, and the time when the peer's main entry was last used shows whether pods send packets to it.
pub const fn probe_mac(peer: weave_proto::PeerName) -> Mac {
    Mac(weave_probes::frame::destination_mac(peer))
}

/// A MAC address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// Returns whether one interface can have this address.
    pub fn is_unicast(self) -> bool {
        self.0[0] & GROUP_BIT == 0 && self.0 != [0; 6]
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
