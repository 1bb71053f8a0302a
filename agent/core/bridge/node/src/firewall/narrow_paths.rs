//! Makes the node learn the MTU of *narrow paths*: IPv6 paths from pods to other networks on which a router
//! reports a lower MTU.
//!
//! After "packet too big", a pod splits its datagrams into fragments. Connection tracking reassembles them on
//! the node. Normally the kernel then splits them again as they were. But with br_netfilter it reassembles
//! them on the bridge, and forgets their size when the bridge passes the packet on. It sends the whole
//! datagram, which the same router drops again. IPv4 has no such problem, because its routers fragment
//! packets themselves.
//!
//! The kernel does split the datagram if it knows the path's MTU itself. It learns that only from an error
//! about a packet of its own. So a rule notes the errors that pods get, and the agent repeats each one to the
//! node, over the loopback device.

use std::io;
use std::net::{Ipv6Addr, SocketAddrV6, UdpSocket};
use std::time::Duration;

use etherparse::PacketBuilder;
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto};
use weave_kernel::{KernelError, Netlink, nftables};
use weave_nftables::{KeyField, Layer, Set, SetId, TableFamily};

use super::elements::TABLE;

/// The set with the quoted destination and the MTU of each error.
pub(super) const SET: &str = "narrow_paths";
/// The set that measures the rate of errors for each pod.
pub(super) const RATES: &str = "narrow_path_rates";
/// How many errors to one pod are noted at once, and per second after that. So a pod occupies about a quarter
/// of [`SET`] at most.
pub(super) const ERRORS_PER_SECOND: u32 = 16;
/// The type of the ICMPv6 error (RFC 4443, linux/icmpv6.h).
pub(super) const ICMPV6_PKT_TOOBIG: u8 = 2;
/// How long an error stays in the set. The agent reads it every second.
const LIFETIME: Duration = Duration::from_secs(3);
/// Most errors in the set. It limits the agent's work during a flood of them.
const MAX_ELEMENTS: u32 = 256;
/// Most elements of [`RATES`]: one per port of the bridge, and room for expired ones that the kernel has not
/// yet removed.
const MAX_PODS: u32 = 4096;
/// The destination port of the quoted packet, which is never sent.
const DISCARD_PORT: u16 = 9;
/// The hop limit of the quoted packet: the usual one.
const HOP_LIMIT: u8 = 64;
/// The destination of the quoted packet and the MTU, at their offsets in the ICMPv6 message.
const QUOTED_DESTINATION: KeyField = KeyField::Raw { layer: Layer::Transport, offset: 32, length: 16 };
const MTU: KeyField = KeyField::Raw { layer: Layer::Transport, offset: 4, length: 4 };

pub(super) fn sets() -> [Set; 2] {
    let paths = Set::new(SET, vec![QUOTED_DESTINATION, MTU]);
    let rates = Set::new(RATES, vec![KeyField::Ipv6]);
    [
        Set { size: Some(MAX_ELEMENTS), lifetime: Some(LIFETIME), ..paths },
        Set { size: Some(MAX_PODS), lifetime: Some(LIFETIME), ..rates },
    ]
}

/// Repeats the errors of the last seconds to the node.
pub(crate) fn learn(netfilter: &Netlink) -> Result<(), KernelError> {
    let set = SetId { table_family: TableFamily::Inet, table: TABLE, set: SET };
    for element in nftables::elements(netfilter, set)? {
        let Some((&destination, mtu)) = element.key.split_first_chunk::<16>() else { continue };
        let destination = Ipv6Addr::from(destination);
        if let Err(error) = report_to_node(destination, mtu) {
            tracing::debug!(%destination, %error, "cannot lower the MTU of a path");
        }
    }
    Ok(())
}

/// Sends the node a "packet too big" that quotes a packet of a temporary socket to `destination`. The kernel
/// adds the checksum.
fn report_to_node(destination: Ipv6Addr, mtu: &[u8]) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
    socket.connect((destination, DISCARD_PORT))?;
    let own = SocketAddrV6::try_from(rustix::net::getsockname(&socket)?)?;

    // The message starts with its type, the code 0 and room for the checksum.
    let mut message = [&[ICMPV6_PKT_TOOBIG, 0, 0, 0], mtu].concat();
    let quote =
        PacketBuilder::ipv6(own.ip().octets(), destination.octets(), HOP_LIMIT).udp(own.port(), DISCARD_PORT);
    quote.write_to_vec(&mut message, &[]).map_err(io::Error::other)?;

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let raw = rustix::net::socket_with(AddressFamily::INET6, SocketType::RAW, flags, Some(ipproto::ICMPV6))?;
    rustix::net::sendto(&raw, &message, SendFlags::empty(), &SocketAddrV6::new(*own.ip(), 0, 0, 0))?;
    Ok(())
}
