//! Writes test packets, and recognises the answers.

use std::net::{Ipv4Addr, SocketAddrV4};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{
    Icmpv4Type, IpHeaders, Ipv4Extensions, Ipv4Header, Ipv4HeaderSlice, NetSlice, PacketBuilder,
    SlicedPacket, TransportSlice,
};
use weave_proto::peer::trace::{PacketContent, TraceAnswer};

/// The usual number of hops that a packet may take.
const TTL: u8 = 64;
/// The usual size of a TCP receive window.
const WINDOW: u16 = 64_240;

/// A test packet with its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TestPacket {
    /// The source. For pings, the port is their identifier.
    pub(super) source: SocketAddrV4,
    pub(super) to: Ipv4Addr,
    pub(super) content: PacketContent,
}

impl TestPacket {
    /// Returns the IPv4 packet.
    pub(super) fn encode(&self) -> Vec<u8> {
        let port = self.source.port();
        let ip = Ipv4Header {
            source: self.source.ip().octets(),
            destination: self.to.octets(),
            time_to_live: TTL,
            // Identifies the packet after its addresses and ports were translated.
            identification: port,
            ..Ipv4Header::default()
        };
        let header = PacketBuilder::ip(IpHeaders::Ipv4(ip, Ipv4Extensions::default()));
        let mut packet = Vec::new();
        let written = match self.content {
            PacketContent::Ping => header.icmpv4_echo_request(port, 1).write(&mut packet, b"weave trace"),
            PacketContent::Tcp(to) => header.tcp(port, to, port.into(), WINDOW).syn().write(&mut packet, &[]),
            PacketContent::Udp(to) => header.udp(port, to).write(&mut packet, &[]),
        };
        debug_assert!(written.is_ok(), "small packets can always be written to memory");
        packet
    }

    /// Returns the destination with its port. Pings have port 0.
    pub(super) const fn destination(&self) -> SocketAddrV4 {
        let port = match self.content {
            PacketContent::Ping => 0,
            PacketContent::Tcp(port) | PacketContent::Udp(port) => port,
        };
        SocketAddrV4::new(self.to, port)
    }

    /// Returns what a received IPv4 packet says about this one. `None` if it belongs to something else.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other messages belong to something else")]
    pub(super) fn answer(&self, packet: &[u8]) -> Option<TraceAnswer> {
        let packet = SlicedPacket::from_ip(packet).ok()?;
        let Some(NetSlice::Ipv4(ip)) = &packet.net else { return None };
        let (source, receiver) = (ip.header().source_addr(), ip.header().destination_addr());
        let ports = (self.destination().port(), self.source.port());
        if receiver != *self.source.ip() {
            return None;
        }
        match (packet.transport?, self.content) {
            (TransportSlice::Icmpv4(message), content) => match message.icmp_type() {
                Icmpv4Type::EchoReply(echo) => {
                    (content == PacketContent::Ping && source == self.to && echo.id == self.source.port())
                        .then_some(TraceAnswer::Accepted)
                }
                Icmpv4Type::DestinationUnreachable(reason) if self.is_quoted(message.payload()) => {
                    let is_refused = reason == DestUnreachableHeader::Port && source == self.to;
                    Some(if is_refused { TraceAnswer::Refused } else { TraceAnswer::Rejected(source) })
                }
                Icmpv4Type::TimeExceeded(_) if self.is_quoted(message.payload()) => {
                    Some(TraceAnswer::Rejected(source))
                }
                _ => None,
            },
            _ if source != self.to => None,
            (TransportSlice::Tcp(segment), PacketContent::Tcp(_))
                if (segment.source_port(), segment.destination_port()) == ports =>
            {
                Some(if segment.rst() { TraceAnswer::Refused } else { TraceAnswer::Accepted })
            }
            (TransportSlice::Udp(datagram), PacketContent::Udp(_))
                if (datagram.source_port(), datagram.destination_port()) == ports =>
            {
                Some(TraceAnswer::Accepted)
            }
            _ => None,
        }
    }

    /// Returns whether an ICMP error quotes the beginning of this packet: the IPv4 header and 8 bytes (RFC 792).
    fn is_quoted(&self, quote: &[u8]) -> bool {
        let Ok(header) = Ipv4HeaderSlice::from_slice(quote) else { return false };
        // Ports are at the beginning of the content, and a ping's identifier after the checksum.
        let at = if self.content == PacketContent::Ping { 4 } else { 0 };
        let port = quote.get(header.slice().len() + at..).and_then(|bytes| bytes.first_chunk());
        header.destination_addr() == self.to
            && port.copied().map(u16::from_be_bytes) == Some(self.source.port())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POD: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 5);
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 37, 0, 9);

    fn packet(content: PacketContent) -> TestPacket {
        TestPacket { source: SocketAddrV4::new(POD, 40_000), to: OTHER, content }
    }

    fn from(source: Ipv4Addr) -> etherparse::PacketBuilderStep<IpHeaders> {
        PacketBuilder::ipv4(source.octets(), POD.octets(), 60)
    }

    fn written(
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), etherparse::err::packet::BuildWriteError>,
    ) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn answers_belong_to_the_packet_with_the_same_addresses_and_ports() {
        let ping = packet(PacketContent::Ping);
        let reply = |id| written(|to| from(OTHER).icmpv4_echo_reply(id, 1).write(to, b"weave trace"));
        assert_eq!(ping.answer(&reply(40_000)), Some(TraceAnswer::Accepted));
        assert_eq!(ping.answer(&reply(40_001)), None);
        assert_eq!(ping.answer(&ping.encode()), None, "the request is no answer");

        let tcp = packet(PacketContent::Tcp(80));
        let accepted = written(|to| from(OTHER).tcp(80, 40_000, 1, 1).syn().ack(2).write(to, &[]));
        let refused = written(|to| from(OTHER).tcp(80, 40_000, 1, 1).rst().write(to, &[]));
        let others = [
            written(|to| from(OTHER).tcp(81, 40_000, 1, 1).rst().write(to, &[])),
            written(|to| from(POD).tcp(80, 40_000, 1, 1).rst().write(to, &[])),
            written(|to| from(OTHER).udp(80, 40_000).write(to, &[])),
        ];
        assert_eq!(tcp.answer(&accepted), Some(TraceAnswer::Accepted));
        assert_eq!(tcp.answer(&refused), Some(TraceAnswer::Refused));
        assert!(others.iter().all(|other| tcp.answer(other).is_none()));

        let udp = packet(PacketContent::Udp(53));
        let datagram = written(|to| from(OTHER).udp(53, 40_000).write(to, b"answer"));
        assert_eq!(udp.answer(&datagram), Some(TraceAnswer::Accepted));
    }

    #[test]
    fn icmp_errors_refuse_a_port_or_name_the_machine_that_rejects_the_packet() {
        let router = Ipv4Addr::new(192, 0, 2, 1);
        let error = |source, reason, quote: &[u8]| {
            written(|to| from(source).icmpv4(Icmpv4Type::DestinationUnreachable(reason)).write(to, quote))
        };
        for content in [PacketContent::Ping, PacketContent::Tcp(80), PacketContent::Udp(53)] {
            let sent = packet(content);
            let quote = &sent.encode()[..28];
            let prohibited = error(router, DestUnreachableHeader::FilterProhibited, quote);
            assert_eq!(sent.answer(&prohibited), Some(TraceAnswer::Rejected(router)));
            let unused = error(OTHER, DestUnreachableHeader::Port, quote);
            assert_eq!(sent.answer(&unused), Some(TraceAnswer::Refused));
            let another = TestPacket { source: SocketAddrV4::new(POD, 1), ..sent };
            assert_eq!(another.answer(&unused), None);
        }
    }
}
