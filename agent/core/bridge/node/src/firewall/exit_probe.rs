//! The pings by which a node asks an exit node whether it forwards to a destination.
//!
//! ```text
//!   0             8        12        14        15        16                 32
//!   +-------------+--------+---------+---------+---------+------------------+
//!   | ICMP echo   | "exit" | answer  | family  | prefix  | network address  |
//!   +-------------+--------+---------+---------+---------+------------------+
//! ```
//! The answer is 0 in a request. The firewall of an exit node that serves the destination sets all its bits, and the
//! kernel echoes the result. The checksum stays valid, because both values are zero in one's complement. So a probe
//! takes the path of the pods' packets, needs no running agent, and is refused by a node that has lost its rules.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Ipv4Header};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use weave_kernel::sys;
use weave_proto::Cidr;
use weave_proto::routes::Destination;

pub(super) const ECHO_REQUEST: u8 = 8;
pub(super) const MAGIC: [u8; 4] = *b"exit";
pub(super) const SERVED: [u8; 2] = [0xff; 2];
pub(super) const MAGIC_AT: u32 = 8;
pub(super) const ANSWER_AT: u32 = 12;
/// The position of the family and the prefix length.
pub(super) const KIND_AT: u32 = 14;
pub(super) const ADDRESS_AT: u32 = 16;
const PROBE_LEN: usize = 32;

/// All probes have one identifier, so that they need one entry in connection tracking per exit node.
const ECHO: IcmpEchoHeader = IcmpEchoHeader { id: 6783, seq: 0 };
/// The option of raw sockets with one bit for each type of ICMP that they ignore (raw(7)).
const ICMP_FILTER: i32 = 1;
const ONLY_ECHO_REPLIES: i32 = !1;

/// Returns the family with the prefix length, and the address. A default route has the family 0.
pub(super) fn encode_destination(to: Destination) -> ([u8; 2], [u8; 16]) {
    let Destination::Network(network) = to else { return ([0; 2], [0; 16]) };
    match network.first() {
        IpAddr::V4(first) => ([4, network.prefix()], first.to_ipv6_mapped().octets()),
        IpAddr::V6(first) => ([6, network.prefix()], first.octets()),
    }
}

fn decode_destination([family, prefix]: [u8; 2], address: [u8; 16]) -> Option<Destination> {
    let first = match family {
        0 => return Some(Destination::Default),
        4 => Ipv6Addr::from(address).to_ipv4_mapped()?.into(),
        6 => address.into(),
        _ => return None,
    };
    Cidr::new(first, prefix).ok().map(Destination::Network)
}

/// The reply to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeReply {
    /// The exit node's address in the overlay.
    pub from: IpAddr,
    /// The destination that the probe asked about.
    pub to: Destination,
    /// Whether the exit node forwards to that destination.
    pub is_served: bool,
}

impl ProbeReply {
    fn parse(packet: &[u8]) -> Option<Self> {
        let (header, message) = Ipv4Header::from_slice(packet).ok()?;
        let (_, payload) = Icmpv4Header::from_slice(message).ok()?;
        let (answer, rest) = payload.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (kind, address) = rest.split_first_chunk()?;
        let to = decode_destination(*kind, address.try_into().ok()?)?;
        Some(Self { from: Ipv4Addr::from(header.source).into(), to, is_served: *answer == SERVED })
    }
}

/// Sends probes to all exit nodes, and receives their replies.
#[derive(Debug)]
pub struct ExitProber {
    socket: AsyncFd<OwnedFd>,
}

impl ExitProber {
    /// Opens a socket on the node's address in the overlay. Needs a tokio runtime.
    ///
    /// # Errors
    /// Returns an error if the node lacks that address, or the agent lacks CAP_NET_RAW.
    pub fn open(own: IpAddr) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket =
            rustix::net::socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::ICMP))?;
        sys::set_option(socket.as_fd(), libc::SOL_RAW, ICMP_FILTER, ONLY_ECHO_REPLIES)?;
        rustix::net::bind(&socket, &SocketAddr::new(own, 0))?;
        Ok(Self { socket: sys::register_for_reading(socket)? })
    }

    /// Sends a probe to the exit node with this address in the overlay. One that cannot be sent counts as lost.
    pub fn send(&self, exit: IpAddr, to: Destination) {
        let (kind, address) = encode_destination(to);
        let payload = [&MAGIC[..], &[0; 2], &kind, &address].concat();
        let header = Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(ECHO), &payload);
        let probe = [&header.to_bytes()[..], &payload].concat();
        let sent = rustix::net::sendto(
            self.socket.get_ref(),
            &probe,
            SendFlags::DONTWAIT,
            &SocketAddr::new(exit, 0),
        );
        if let Err(error) = sent {
            tracing::debug!(%error, %exit, "cannot probe an exit node");
        }
    }

    /// Waits for the next reply. May be cancelled.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be read.
    pub async fn receive(&self) -> io::Result<ProbeReply> {
        let mut packet = [0; Ipv4Header::MAX_LEN + PROBE_LEN];
        loop {
            let read = self.socket.async_io(Interest::READABLE, |socket| {
                Ok(rustix::net::recv(socket, &mut packet[..], RecvFlags::DONTWAIT)?.0)
            });
            let len = read.await?;
            if let Some(reply) = packet.get(..len).and_then(ProbeReply::parse) {
                return Ok(reply);
            }
        }
    }
}
