//! Opens the sockets that reserve ports.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};

use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, ipproto, sockopt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use weave_proto::local::cni::PortProtocol;

/// The file descriptors that reservations leave to the rest of the agent.
const SPARE_DESCRIPTORS: u64 = 512;

/// Binds a socket, and returns it with its address. No other socket can use the port while it is open.
pub(super) fn bind(protocol: PortProtocol, address: SocketAddr) -> io::Result<(OwnedFd, SocketAddr)> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let (kind, number) = match protocol {
        PortProtocol::Tcp => (SocketType::STREAM, ipproto::TCP),
        PortProtocol::Udp => (SocketType::DGRAM, ipproto::UDP),
        PortProtocol::Sctp => (SocketType::STREAM, ipproto::SCTP),
    };
    let socket = net::socket_with(family, kind, SocketFlags::CLOEXEC, Some(number))?;
    keep_spare_descriptors(&socket)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    // Nothing reads the datagrams that arrive while the rules are missing.
    sockopt::set_socket_recv_buffer_size(&socket, 0)?;

    match net::bind(&socket, &address) {
        // The closed connections of an earlier server may still be in TIME-WAIT. A listening one keeps its port.
        Err(Errno::ADDRINUSE) if protocol == PortProtocol::Tcp => {
            sockopt::set_socket_reuseaddr(&socket, true)?;
            net::bind(&socket, &address)?;
            sockopt::set_socket_reuseaddr(&socket, false)?;
        }
        other => other?,
    }
    let local = net::getsockname(&socket)?.try_into()?;
    Ok((socket, local))
}

/// Raises the limit of open files if the `newest` one is near it. The kernel always assigns the lowest free number.
fn keep_spare_descriptors(newest: &OwnedFd) -> io::Result<()> {
    let needed = u64::from(newest.as_raw_fd().unsigned_abs()) + SPARE_DESCRIPTORS;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_none_or(|limit| needed <= limit) {
        return Ok(());
    }
    if let Some(limit) = maximum.filter(|&limit| needed > limit) {
        return Err(io::Error::other(format!(
            "each published port needs a socket, and the agent may open only {limit} files: raise its LimitNOFILE"
        )));
    }
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}
