//! Where a peer receives records over UDP, if it does.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The port of a peer that receives nothing over UDP, as in its offers.
pub(crate) const NO_PORT: u16 = 0;

/// A peer's underlay address and UDP port, as far as they are known.
///
/// It is stored as a socket address, because the packet threads compare it with the source of each batch. The
/// unspecified address and port 0 stand for the missing parts, which the accessors return as `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteAddress(SocketAddr);

impl RemoteAddress {
    /// The address of a peer that only relays can reach.
    pub const UNKNOWN: Self = Self(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), NO_PORT));

    /// Creates the address. `port` is `None` if the peer receives nothing over UDP.
    pub fn new(ip: IpAddr, port: Option<u16>) -> Self {
        Self(SocketAddr::new(ip, port.unwrap_or(NO_PORT)))
    }

    /// Returns the same host with another port.
    #[must_use]
    pub fn with_port(mut self, port: Option<u16>) -> Self {
        self.0.set_port(port.unwrap_or(NO_PORT));
        self
    }

    /// Returns the underlay address. `None` if only relays reach the peer.
    pub const fn ip(self) -> Option<IpAddr> {
        let ip = self.0.ip();
        if ip.is_unspecified() { None } else { Some(ip) }
    }

    /// Returns where to send records by UDP. `None` if the peer receives none, or only relays reach it.
    pub const fn udp(self) -> Option<SocketAddr> {
        if self.ip().is_none() || self.0.port() == NO_PORT { None } else { Some(self.0) }
    }

    /// Returns the address for a system call. The kernel refuses to send to it if it has no port.
    pub const fn to_socket_addr(self) -> SocketAddr {
        self.0
    }
}

impl From<SocketAddr> for RemoteAddress {
    #[inline]
    fn from(address: SocketAddr) -> Self {
        Self(address)
    }
}
