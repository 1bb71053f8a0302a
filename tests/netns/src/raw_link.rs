//! Sends and receives raw Ethernet frames on one link, with a packet socket (packet(7)).

use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size_force, set_socket_timeout};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType};

use crate::ns::Netns;

/// The protocol that receives all frames.
const ETH_P_ALL: u16 = 3;
/// The protocol that receives no frames.
const NO_PROTOCOL: u16 = 0;
/// The size of the receive buffer, in bytes. It holds frames while the reader does not run.
const RECEIVE_BUFFER: usize = 16 << 20;

/// A socket for whole frames on one link of a namespace.
#[derive(Debug)]
pub struct RawLink {
    socket: OwnedFd,
}

impl RawLink {
    /// Opens a socket that only sends.
    pub fn open(namespace: &Netns, link: &str) -> Result<Self> {
        Self::bound(namespace, link, NO_PROTOCOL)
    }

    /// Opens a socket that also receives all frames of the link, in both directions.
    pub fn listen(namespace: &Netns, link: &str) -> Result<Self> {
        let listener = Self::bound(namespace, link, ETH_P_ALL)?;
        set_socket_recv_buffer_size_force(&listener.socket, RECEIVE_BUFFER).context("sizing the buffer")?;
        Ok(listener)
    }

    fn bound(namespace: &Netns, link: &str, protocol: u16) -> Result<Self> {
        let shown = namespace.ip(&format!("-o link show dev {link}"))?;
        let index = shown.split(':').next().and_then(|index| index.trim().parse().ok());
        let index: i32 = index.with_context(|| format!("no index in {shown}"))?;
        let socket = namespace.enter(|| {
            let none: Option<Protocol> = None;
            rustix::net::socket_with(AddressFamily::PACKET, SocketType::RAW, SocketFlags::CLOEXEC, none)
        })??;
        rustix::net::bind(&socket, &link_address::LinkAddress::new(index, protocol))
            .with_context(|| format!("binding to {link} in {}", namespace.name()))?;
        Ok(Self { socket })
    }

    /// Returns the next frame. `None` if no frame arrives within `timeout`.
    pub fn receive<'a>(&self, timeout: Duration, buffer: &'a mut [u8]) -> Result<Option<&'a [u8]>> {
        // A timeout of zero would mean to wait without limit.
        set_socket_timeout(&self.socket, Timeout::Recv, Some(timeout.max(Duration::from_micros(1))))?;
        // A call with a timeout is interrupted when the process is stopped and continued.
        let receive = || rustix::net::recv(&self.socket, &mut *buffer, RecvFlags::empty());
        match rustix::io::retry_on_intr(receive) {
            Ok((length, _)) => Ok(buffer.get(..length)),
            Err(rustix::io::Errno::AGAIN) => Ok(None),
            Err(error) => Err(error).context("receiving a frame"),
        }
    }

    /// Sends one frame.
    pub fn send(&self, frame: &[u8]) -> Result<()> {
        rustix::net::send(&self.socket, frame, SendFlags::empty()).context("sending a frame").map(drop)
    }
}

/// `struct sockaddr_ll`, which rustix has no type for.
#[expect(unsafe_code, reason = "rustix offers no safe way to pass an address of another family")]
mod link_address {
    use rustix::net::addr::{SocketAddrArg, SocketAddrLen, SocketAddrOpaque};

    #[repr(C)]
    #[derive(Debug)]
    pub(super) struct LinkAddress {
        family: u16,
        protocol: u16,
        index: i32,
        hardware: u16,
        kind: u8,
        length: u8,
        address: [u8; 8],
    }

    const AF_PACKET: u16 = 17;

    impl LinkAddress {
        pub(super) const fn new(index: i32, protocol: u16) -> Self {
            let protocol = protocol.to_be();
            Self { family: AF_PACKET, protocol, index, hardware: 0, kind: 0, length: 0, address: [0; 8] }
        }
    }

    // SAFETY: the pointer refers to `self`, which has the layout of `struct sockaddr_ll` without padding
    // (2 + 2 + 4 + 2 + 1 + 1 + 8 bytes, each field at its natural alignment), and is valid during the call.
    unsafe impl SocketAddrArg for LinkAddress {
        unsafe fn with_sockaddr<R>(&self, f: impl FnOnce(*const SocketAddrOpaque, SocketAddrLen) -> R) -> R {
            const LENGTH: SocketAddrLen = 20;
            const { assert!(size_of::<Self>() == LENGTH as usize) };
            f(std::ptr::from_ref(self).cast(), LENGTH)
        }
    }
}
