//! Sends nftables transactions to the kernel of the calling thread's network namespace.

use std::os::fd::OwnedFd;

use anyhow::{Context as _, Result, ensure};
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, sockopt};

/// The size of the send buffer, in bytes. A transaction is one datagram.
const SEND_BUFFER: usize = 4 * 1024 * 1024;

/// Opens a netfilter socket.
pub fn open() -> Result<OwnedFd> {
    let (family, kind) = (AddressFamily::NETLINK, SocketType::RAW);
    let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, Some(netlink::NETFILTER))
        .context("opening a netfilter socket")?;
    sockopt::set_socket_send_buffer_size_force(&socket, SEND_BUFFER).context("enlarging the send buffer")?;
    rustix::net::connect(&socket, &SocketAddrNetlink::new(0, 0)).context("connecting to the kernel")?;
    Ok(socket)
}

/// Sends a transaction, and waits for the kernel's reply.
pub fn send(socket: &OwnedFd, messages: &[Vec<u8>]) -> Result<()> {
    rustix::net::send(socket, &messages.concat(), SendFlags::empty()).context("sending")?;
    let mut reply = [0; 4096];
    let (length, _) = rustix::net::recv(socket, &mut reply[..], RecvFlags::empty()).context("receiving")?;
    // An acknowledgement is an NLMSG_ERROR message whose error number is 0.
    ensure!(length >= 20 && reply[16..20] == [0; 4], "the kernel refused the change: {:?}", &reply[..length]);
    Ok(())
}
