//! Sends the empty UDP datagrams that open this node's NAT or firewall (docs/adr/0028).
//!
//! Their source ports belong to the sockets of QUIC and of the data plane. A raw socket can use these ports
//! with its own time to live, and without waiting for the tasks that own them.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sockopt};
use weave_topology::Punch;

const UDP_HEADER_LEN: u16 = 8;
const UDP_PROTOCOL: u16 = 17;
/// The position of the checksum among the header's 16-bit fields.
const CHECKSUM_INDEX: usize = 3;
/// Only IPv4 allows a datagram without a checksum (RFC 768).
const NO_CHECKSUM: u16 = 0;

/// Sends one empty datagram. `host` is the address that the agent listens on.
pub(super) fn send(host: IpAddr, Punch { from_port, to, ttl }: Punch) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, SocketType::RAW, flags, Some(ipproto::UDP))?;
    // An agent that listens on `::` also sends IPv4. The kernel then chooses the source address.
    if host.is_ipv4() == to.is_ipv4() {
        rustix::net::bind(&socket, &SocketAddr::new(host, 0))?;
    }
    // Connecting fixes the source address, which the checksum covers. A raw socket has no ports.
    rustix::net::connect(&socket, &SocketAddr::new(to.ip(), 0))?;
    let from = SocketAddr::try_from(rustix::net::getsockname(&socket)?)?;

    let mut header = [from_port, to.port(), UDP_HEADER_LEN, NO_CHECKSUM];
    if let (IpAddr::V6(from), IpAddr::V6(to)) = (from.ip(), to.ip()) {
        sockopt::set_ipv6_unicast_hops(&socket, Some(ttl))?;
        header[CHECKSUM_INDEX] = checksum(from, to, header);
    } else {
        sockopt::set_ip_ttl(&socket, ttl.into())?;
    }

    let bytes = header.map(u16::to_be_bytes);
    rustix::net::send(&socket, bytes.as_flattened(), SendFlags::empty())?;
    Ok(())
}

/// Returns the checksum of an empty datagram over IPv6, which is never 0 (RFC 8200, section 8.1).
fn checksum(from: Ipv6Addr, to: Ipv6Addr, header: [u16; 4]) -> u16 {
    let pseudo_header =
        from.segments().into_iter().chain(to.segments()).chain([UDP_HEADER_LEN, UDP_PROTOCOL]);
    let sum: u32 = pseudo_header.chain(header).map(u32::from).sum();
    // The remainder folds the carries, as a one's complement sum does. It is below 0xffff, so it fits, and
    // its complement is not 0.
    !((sum % 0xffff) as u16)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, UdpSocket};

    use super::*;

    #[test]
    #[ignore = "needs root: make test"]
    fn kernel_accepts_punches_of_both_families() {
        for ip in [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)] {
            let receiver = UdpSocket::bind((ip, 0)).unwrap();
            receiver.set_read_timeout(Some(weave_lab::wait::deadline())).unwrap();
            let punch = Punch { from_port: 6783, to: receiver.local_addr().unwrap(), ttl: 2 };
            send(Ipv6Addr::UNSPECIFIED.into(), punch).unwrap();
            assert_eq!(receiver.recv_from(&mut [0; 1]).unwrap(), (0, SocketAddr::new(ip, 6783)));
        }
    }
}
