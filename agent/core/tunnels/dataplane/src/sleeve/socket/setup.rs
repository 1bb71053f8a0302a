//! Opens a UDP socket with the options that the packet threads need.
//!
//! The socket never blocks or fragments, reports the traffic class of received datagrams, and can share its
//! port with the sockets of the other threads.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType};
use weave_kernel::sys;

/// Size of the receive buffer in bytes: a few milliseconds of traffic at 10 Gb/s.
const RECEIVE_BUFFER: i32 = 16 << 20;

/// Size of the send buffer in bytes: a few milliseconds of traffic. A larger one would only add delay.
const SEND_BUFFER: i32 = 4 << 20;

/// Opens an unbound socket in the family of `listen`.
pub(super) fn open(listen: SocketAddr) -> io::Result<OwnedFd> {
    let is_ipv6 = listen.is_ipv6();
    let family = if is_ipv6 { AddressFamily::INET6 } else { AddressFamily::INET };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let fd = rustix::net::socket_with(family, SocketType::DGRAM, flags, None)?;
    let socket = fd.as_fd();

    if is_ipv6 {
        sys::set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_V6ONLY, 0)?;
        sys::set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_RECVTCLASS, 1)?;
        sys::set_option(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_DO)?;
    }
    // On a dual-stack socket, these options apply to IPv4.
    sys::set_option(socket, libc::IPPROTO_IP, libc::IP_RECVTOS, 1)?;
    sys::set_option(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DO)?;

    sys::set_option(socket, libc::SOL_SOCKET, libc::SO_REUSEPORT, 1)?;
    set_buffer_size(socket, Buffer::Receive)?;
    set_buffer_size(socket, Buffer::Send)?;
    // Without GRO, the kernel returns single datagrams. That is slower, but works.
    if let Err(error) = sys::set_option(socket, libc::SOL_UDP, libc::UDP_GRO, 1) {
        tracing::debug!(%error, "cannot enable UDP GRO");
    }
    Ok(fd)
}

#[derive(Clone, Copy)]
enum Buffer {
    Receive,
    Send,
}

/// Sets a buffer's size. It exceeds the system's limit only if the kernel allows that, which needs
/// CAP_NET_ADMIN.
fn set_buffer_size(socket: BorrowedFd<'_>, buffer: Buffer) -> io::Result<()> {
    let (forced, limited, size) = match buffer {
        Buffer::Receive => (libc::SO_RCVBUFFORCE, libc::SO_RCVBUF, RECEIVE_BUFFER),
        Buffer::Send => (libc::SO_SNDBUFFORCE, libc::SO_SNDBUF, SEND_BUFFER),
    };
    if let Err(error) = sys::set_option(socket, libc::SOL_SOCKET, forced, size) {
        tracing::debug!(%error, "cannot exceed the limit for socket buffers");
        sys::set_option(socket, libc::SOL_SOCKET, limited, size)?;
    }
    Ok(())
}
