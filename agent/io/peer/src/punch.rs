//! Sends the empty UDP datagrams that open this node's NAT (docs/adr/0028).
//!
//! Their source ports belong to the sockets of QUIC and of `sleeve`. A raw socket can use these ports with its own time to live,
//! and without waiting for the tasks that own them.

use std::io;
use std::net::{IpAddr, SocketAddr};

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sockopt};
use weave_topology::Punch;

const UDP_HEADER_LEN: u16 = 8;

/// Sends a punch to an IPv4 address. `host` is the address that the agent listens on.
pub(super) fn send(host: IpAddr, Punch { from_port, to, ttl }: Punch) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::UDP))?;
    if host.is_ipv4() {
        rustix::net::bind(&socket, &SocketAddr::new(host, 0))?;
    }
    sockopt::set_ip_ttl(&socket, ttl.into())?;
    // The last field is the checksum. Over IPv4, 0 means that there is none.
    let header = [from_port, to.port(), UDP_HEADER_LEN, 0].map(u16::to_be_bytes);
    rustix::net::sendto(&socket, header.as_flattened(), SendFlags::empty(), &SocketAddr::new(to.ip(), 0))?;
    Ok(())
}
