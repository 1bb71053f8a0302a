//! Binds the sockets of servers to one address, or to every address of this machine.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

/// Opens a non-blocking socket of this type and binds it. A stream socket still needs listen(2).
///
/// `[::]` means every address of either family, also if the system's `bindv6only` is set. If the kernel has
/// no IPv6, it means every IPv4 address.
///
/// # Errors
/// Returns an error if the address is taken, belongs to another machine or is not permitted.
pub fn open(address: SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
    let everything = address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED);
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let fd = match socket_with(family, kind, flags, None) {
        Err(rustix::io::Errno::AFNOSUPPORT) if everything => {
            return open(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port()), kind);
        }
        opened => opened?,
    };
    if everything {
        sockopt::set_ipv6_v6only(&fd, false)?;
    }
    if kind == SocketType::STREAM {
        // A restarted agent must not wait for the connections of the previous one to time out.
        sockopt::set_socket_reuseaddr(&fd, true)?;
    }
    bind(&fd, &address)?;
    Ok(fd)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    #[ignore = "needs root: make test"]
    fn wildcard_accepts_ipv4_even_if_bindv6only_is_set() {
        weave_lab::TempNetns::new().inside(|| {
            std::fs::write("/proc/sys/net/ipv6/bindv6only", "1").unwrap();
            let wildcard = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), 6782);
            let tcp = open(wildcard, SocketType::STREAM).unwrap();
            rustix::net::listen(&tcp, 1).unwrap();
            let _udp = open(wildcard, SocketType::DGRAM).unwrap();
            assert!(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 6782)).is_err());
            assert!(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 6782)).is_err());
        });
    }
}
