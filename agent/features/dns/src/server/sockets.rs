//! Opens the sockets of the DNS server.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpListener, UdpSocket};
use weave_reporting::notes::HOW_TO_SET;

/// The value of `SO_REUSEADDR`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressUse {
    Exclusive,
    Reusable,
}

/// Opens a socket and binds it. The server listens only on IPv4, so an IPv6 address is an error.
fn open(address: SocketAddr, kind: SocketType, address_use: AddressUse) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::INET, kind, flags, None)?;
    // The bridge may get the address a moment later.
    sockopt::set_ip_freebind(&socket, true)?;
    sockopt::set_socket_reuseaddr(&socket, address_use == AddressUse::Reusable)?;
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

/// Opens the UDP socket that all clients share, and the TCP listener.
pub(super) fn bind(address: SocketAddr, backlog: i32) -> io::Result<(UdpSocket, TcpListener)> {
    // With UDP, reuse would take the queries of a program that listens at all addresses.
    let udp = open(address, SocketType::DGRAM, AddressUse::Exclusive)?;
    let tcp = open(address, SocketType::STREAM, AddressUse::Reusable)?;
    rustix::net::listen(&tcp, backlog)?;
    Ok((UdpSocket::from_std(udp.into())?, TcpListener::from_std(tcp.into())?))
}

/// Opens a second socket at the address of `shared`, which receives the datagrams of one client.
pub(super) fn bind_for_client(shared: &UdpSocket, client: IpAddr) -> io::Result<UdpSocket> {
    let address = shared.local_addr()?;
    // Both sockets must allow the reuse. The shared one does so only for this moment, so that no other
    // program joins it.
    sockopt::set_socket_reuseaddr(shared, true)?;
    let socket = open(address, SocketType::DGRAM, AddressUse::Reusable);
    sockopt::set_socket_reuseaddr(shared, false)?;
    let socket = socket?;

    // Linux prefers a connected socket, and the port 0 matches all ports.
    rustix::net::connect(&socket, &SocketAddr::new(client, 0))?;
    UdpSocket::from_std(socket.into())
}

/// Returns the warning for an error of [`bind`], with the fix if one is known.
pub(super) fn bind_warning(address: SocketAddr, error: &io::Error) -> String {
    let (address, port) = (address.ip(), address.port());
    let problem =
        format!("containers of this node find no names: cannot listen on {address} port {port}: {error}");
    let fix = if error.kind() == io::ErrorKind::PermissionDenied {
        "give the agent the capability NET_BIND_SERVICE".to_owned()
    } else if error.kind() == io::ErrorKind::AddrInUse {
        format!("let the program that `ss -tulpn sport = {port}` shows listen only at other addresses")
    } else {
        return problem;
    };
    format!("{problem}; {fix}, or use --no-dns {HOW_TO_SET}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_in_use_blames_another_program() {
        let warning = |kind: io::ErrorKind| bind_warning(([10, 32, 0, 1], 253).into(), &kind.into());
        assert!(warning(io::ErrorKind::AddrInUse).contains("ss -tulpn"));
        assert!(warning(io::ErrorKind::PermissionDenied).contains("NET_BIND_SERVICE"));
        assert!(warning(io::ErrorKind::OutOfMemory).ends_with("port 253: out of memory"));
    }
}
