//! The raw sockets and packet sockets that send a test packet of the node, and receive the answers to any
//! test packet.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use etherparse::{EtherType, Ethernet2Header};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;
use weave_kernel::sys;
use weave_proto::peer::trace::{PacketContent, TraceAnswer};

use super::packet::TestPacket;

/// Length of an Ethernet header in bytes.
const ETHERNET_HEADER: usize = 14;
/// The source of frames that are sent into a pod. Its replies go to its gateway, so any local address will do.
const SOURCE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
/// Selects all types of frames. Only with this type does a packet socket see outgoing frames.
const ETH_P_ALL: u16 = libc::ETH_P_ALL as u16;
/// Larger than any answer. An ICMP error, the longest one, has at most 1280 bytes.
const RECEIVE_BUFFER: usize = 2048;

/// Returns the protocol of packets with ports.
const fn protocol(content: PacketContent) -> Option<Protocol> {
    match content {
        PacketContent::Ping => None,
        PacketContent::Tcp(_) => Some(ipproto::TCP),
        PacketContent::Udp(_) => Some(ipproto::UDP),
    }
}

/// Sends a packet with the node's own address. Returns the time at which it left.
pub(super) fn send_from_node(packet: &TestPacket) -> io::Result<Instant> {
    let socket = raw_socket(packet, ipproto::RAW)?;
    let now = Instant::now();
    let to = SocketAddr::new(packet.to, 0);
    rustix::net::sendto(&socket, &packet.encode(), SendFlags::empty(), &to)?;
    Ok(now)
}

/// Sends a packet straight into the pod with this host interface, past the node's routes and firewalls.
pub(super) fn send_to_pod(interface: &str, packet: &TestPacket) -> io::Result<()> {
    let ether_type = if packet.to.is_ipv6() { EtherType::IPV6 } else { EtherType::IPV4 };
    // A chained plugin may have changed the pod's MAC address, but every interface accepts a broadcast.
    let header = Ethernet2Header { source: SOURCE_MAC, destination: [0xff; 6], ether_type };
    let frame = [&header.to_bytes()[..], &packet.encode()].concat();
    let socket = sys::sending_packet_socket(sys::device_index(interface)?)?;
    rustix::net::send(&socket, &frame, SendFlags::empty())?;
    Ok(())
}

fn raw_socket(packet: &TestPacket, protocol: Protocol) -> io::Result<OwnedFd> {
    let family = if packet.to.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::RAW, flags, Some(protocol))?;
    rustix::net::bind(&socket, &SocketAddr::new(packet.source.ip(), 0))?;
    Ok(socket)
}

/// A socket on which an answer may arrive.
pub(super) struct Receiver {
    socket: AsyncFd<OwnedFd>,
    kind: SocketKind,
}

#[derive(Clone, Copy)]
enum SocketKind {
    /// Receives whole Ethernet frames.
    Packet,
    /// Receives the packets of one IP protocol.
    Raw(Protocol),
}

impl Receiver {
    /// Opens the socket for answers to the pod with this host interface.
    pub(super) fn for_pod(interface: &str, packet: &TestPacket) -> io::Result<Vec<Self>> {
        let socket = sys::packet_socket(sys::device_index(interface)?, ETH_P_ALL)?;
        sys::accept_packets_from(socket.get_ref().as_fd(), packet.to)?;
        Ok(vec![Self { socket, kind: SocketKind::Packet }])
    }

    /// Opens the sockets for answers to the node. They get only packets that the node's firewall has
    /// accepted.
    pub(super) fn for_node(packet: &TestPacket) -> io::Result<Vec<Self>> {
        let icmp = if packet.to.is_ipv6() { ipproto::ICMPV6 } else { ipproto::ICMP };
        let mut receivers = vec![Self::raw(packet, icmp)?];
        if let Some(protocol) = protocol(packet.content) {
            receivers.push(Self::raw(packet, protocol)?);
        }
        Ok(receivers)
    }

    fn raw(packet: &TestPacket, protocol: Protocol) -> io::Result<Self> {
        let socket = sys::register_for_reading(raw_socket(packet, protocol)?)?;
        Ok(Self { socket, kind: SocketKind::Raw(protocol) })
    }

    /// Returns what the received bytes say about a packet.
    fn interpret(&self, sent: &TestPacket, received: &[u8], from: Option<SocketAddr>) -> Option<TraceAnswer> {
        match self.kind {
            SocketKind::Packet => sent.answer(received.get(ETHERNET_HEADER..)?),
            // A raw socket receives the IP header only for IPv4.
            SocketKind::Raw(_) if sent.to.is_ipv4() => sent.answer(received),
            SocketKind::Raw(protocol) => {
                sent.answer_without_header(from?.ip(), protocol.as_raw().get().try_into().ok()?, received)
            }
        }
    }

    /// Waits for the answer to a packet, and skips all other packets. The caller must limit the time.
    pub(super) async fn answer_to(&self, sent: &TestPacket) -> TraceAnswer {
        let mut packet = [0; RECEIVE_BUFFER];
        loop {
            let received = self.socket.async_io(Interest::READABLE, |socket| {
                let (len, _, from) = rustix::net::recvfrom(socket, &mut packet[..], RecvFlags::DONTWAIT)?;
                // A packet socket reports a link-layer address, which is not needed.
                let from = from.and_then(|from| SocketAddr::try_from(from).ok());
                Ok(self.interpret(sent, &packet[..len], from))
            });
            match received.await {
                Ok(Some(answer)) => return answer,
                Ok(None) => {}
                // Reading clears the socket's pending error, so the answer may still come.
                Err(error) => tracing::debug!(%error, "cannot receive the answer to a test packet"),
            }
        }
    }
}
