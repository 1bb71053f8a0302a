//! Writes the test packets of `weave trace` (a ping, a TCP SYN or an empty UDP datagram), and recognises the
//! answers.

use std::net::{IpAddr, SocketAddr};

use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::icmpv6::DestUnreachableCode;
use etherparse::{
    Icmpv4Type, Icmpv6Type, IpHeaders, IpNumber, Ipv4Extensions, Ipv4Header, Ipv4HeaderSlice, Ipv6Extensions,
    Ipv6FlowLabel, Ipv6Header, Ipv6HeaderSlice, NetSlice, PacketBuilder, SlicedPacket, TransportSlice,
};
use weave_nftables::flow_counters::TEST_TTL;
use weave_proto::peer::trace::{PacketContent, TraceAnswer};

/// The usual size of a TCP receive window.
const WINDOW: u16 = 64_240;
/// All attempts send the same ping.
const PING_SEQUENCE: u16 = 1;
const PING_PAYLOAD: &[u8] = b"weave trace";
/// The position of the identifier in an ICMP echo request, after type, code and checksum.
const ECHO_IDENTIFIER_OFFSET: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TestPacket {
    /// The source. For pings, the port is their identifier.
    pub(super) source: SocketAddr,
    /// The destination, which must be in the address family of `source`.
    pub(super) to: IpAddr,
    pub(super) content: PacketContent,
}

impl TestPacket {
    /// Returns the IP header. Its identification or flow label is the source port, by which the packet can be
    /// recognised after its addresses and ports were translated.
    fn ip_header(&self) -> IpHeaders {
        let port = self.source.port();
        if let (IpAddr::V4(source), IpAddr::V4(to)) = (self.source.ip(), self.to) {
            let header = Ipv4Header {
                source: source.octets(),
                destination: to.octets(),
                time_to_live: TEST_TTL,
                identification: port,
                ..Ipv4Header::default()
            };
            return IpHeaders::Ipv4(header, Ipv4Extensions::default());
        }
        // A port has 16 bits, so it always fits into the 20 bits of the label.
        let flow_label = Ipv6FlowLabel::try_new(port.into()).unwrap_or_default();
        let header = Ipv6Header { flow_label, ..ipv6_header(self.source.ip(), self.to) };
        IpHeaders::Ipv6(header, Ipv6Extensions::default())
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let header = PacketBuilder::ip(self.ip_header());
        let port = self.source.port();
        let mut packet = Vec::new();
        let written = match self.content {
            PacketContent::Ping if self.to.is_ipv6() => {
                header.icmpv6_echo_request(port, PING_SEQUENCE).write(&mut packet, PING_PAYLOAD)
            }
            PacketContent::Ping => {
                header.icmpv4_echo_request(port, PING_SEQUENCE).write(&mut packet, PING_PAYLOAD)
            }
            PacketContent::Tcp(to) => {
                // Like the identification, the sequence number identifies the packet after NAT.
                let sequence = u32::from(port);
                header.tcp(port, to, sequence, WINDOW).syn().write(&mut packet, &[])
            }
            PacketContent::Udp(to) => header.udp(port, to).write(&mut packet, &[]),
        };
        debug_assert!(written.is_ok(), "small packets can always be written to memory");
        packet
    }

    /// Returns the destination with its port. Pings have port 0.
    pub(super) const fn destination(&self) -> SocketAddr {
        let port = match self.content {
            PacketContent::Ping => 0,
            PacketContent::Tcp(port) | PacketContent::Udp(port) => port,
        };
        SocketAddr::new(self.to, port)
    }

    /// Returns what a received IP packet says about this one. `None` if it belongs to something else.
    pub(super) fn answer(&self, packet: &[u8]) -> Option<TraceAnswer> {
        let packet = SlicedPacket::from_ip(packet).ok()?;
        let (source, receiver): (IpAddr, IpAddr) = match packet.net.as_ref()? {
            NetSlice::Ipv4(ip) => (ip.header().source_addr().into(), ip.header().destination_addr().into()),
            NetSlice::Ipv6(ip) => (ip.header().source_addr().into(), ip.header().destination_addr().into()),
            _ => return None,
        };
        if receiver != self.source.ip() {
            return None;
        }

        match (packet.transport?, self.content) {
            (TransportSlice::Icmpv4(message), _) => {
                self.answer_by_icmp(source, IcmpMessage::from_v4(&message.icmp_type())?, message.payload())
            }
            (TransportSlice::Icmpv6(message), _) => {
                self.answer_by_icmp(source, IcmpMessage::from_v6(&message.icmp_type())?, message.payload())
            }
            (TransportSlice::Tcp(segment), PacketContent::Tcp(_)) => {
                let from = SocketAddr::new(source, segment.source_port());
                let answer = if segment.rst() { TraceAnswer::Refused } else { TraceAnswer::Accepted };
                self.is_reply(from, segment.destination_port()).then_some(answer)
            }
            (TransportSlice::Udp(datagram), PacketContent::Udp(_)) => {
                let from = SocketAddr::new(source, datagram.source_port());
                self.is_reply(from, datagram.destination_port()).then_some(TraceAnswer::Accepted)
            }
            _ => None,
        }
    }

    /// Returns whether a segment or datagram comes from this packet's destination, and goes to its source
    /// port.
    fn is_reply(&self, from: SocketAddr, to_port: u16) -> bool {
        from == self.destination() && to_port == self.source.port()
    }

    /// Returns what an ICMP message from `source` says about this packet. The destination *refuses* a packet
    /// to a closed port. Any other error *rejects* it.
    fn answer_by_icmp(&self, source: IpAddr, message: IcmpMessage, payload: &[u8]) -> Option<TraceAnswer> {
        match message {
            IcmpMessage::EchoReply { identifier } => self.answer_by_echo(source, identifier),
            IcmpMessage::PortUnreachable | IcmpMessage::OtherError if !self.is_quoted(payload) => None,
            IcmpMessage::PortUnreachable if source == self.to => Some(TraceAnswer::Refused),
            IcmpMessage::PortUnreachable | IcmpMessage::OtherError => Some(TraceAnswer::Rejected(source)),
        }
    }

    /// Returns `Accepted` if an echo reply from `source` belongs to this packet.
    fn answer_by_echo(&self, source: IpAddr, identifier: u16) -> Option<TraceAnswer> {
        let is_reply =
            self.content == PacketContent::Ping && source == self.to && identifier == self.source.port();
        if is_reply { Some(TraceAnswer::Accepted) } else { None }
    }

    /// Like [`Self::answer`], for what a raw socket for IPv6 receives: the content of a packet from `source`.
    pub(super) fn answer_without_header(
        &self,
        source: IpAddr,
        protocol: u8,
        content: &[u8],
    ) -> Option<TraceAnswer> {
        let next_header = IpNumber(protocol);
        let payload_length = content.len().try_into().ok()?;
        let header = Ipv6Header { next_header, payload_length, ..ipv6_header(source, self.source.ip()) };
        self.answer(&[&header.to_bytes()[..], content].concat())
    }

    /// Returns whether an ICMP error quotes the beginning of this packet: the IP header and 8 bytes (RFC
    /// 792).
    fn is_quoted(&self, quote: &[u8]) -> bool {
        let (to, header_len) = if let Ok(header) = Ipv4HeaderSlice::from_slice(quote) {
            (IpAddr::from(header.destination_addr()), header.slice().len())
        } else if let Ok(header) = Ipv6HeaderSlice::from_slice(quote) {
            (IpAddr::from(header.destination_addr()), Ipv6Header::LEN)
        } else {
            return false;
        };
        // Ports are at the beginning of the content, and a ping's identifier after the checksum.
        let at = if self.content == PacketContent::Ping { ECHO_IDENTIFIER_OFFSET } else { 0 };
        let port = quote.get(header_len + at..).and_then(|bytes| bytes.first_chunk());
        to == self.to && port.copied().map(u16::from_be_bytes) == Some(self.source.port())
    }
}

/// The messages of ICMP and ICMPv6 that can answer a test packet.
#[derive(Clone, Copy)]
enum IcmpMessage {
    EchoReply {
        identifier: u16,
    },
    PortUnreachable,
    /// The destination is unreachable for another reason, or the TTL has expired.
    OtherError,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "all other messages belong to something else")]
impl IcmpMessage {
    const fn from_v4(message: &Icmpv4Type) -> Option<Self> {
        match message {
            Icmpv4Type::EchoReply(reply) => Some(Self::EchoReply { identifier: reply.id }),
            Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::Port) => Some(Self::PortUnreachable),
            Icmpv4Type::DestinationUnreachable(_) | Icmpv4Type::TimeExceeded(_) => Some(Self::OtherError),
            _ => None,
        }
    }

    const fn from_v6(message: &Icmpv6Type) -> Option<Self> {
        match message {
            Icmpv6Type::EchoReply(reply) => Some(Self::EchoReply { identifier: reply.id }),
            Icmpv6Type::DestinationUnreachable(DestUnreachableCode::Port) => Some(Self::PortUnreachable),
            Icmpv6Type::DestinationUnreachable(_) | Icmpv6Type::TimeExceeded(_) => Some(Self::OtherError),
            _ => None,
        }
    }
}

fn ipv6_header(source: IpAddr, destination: IpAddr) -> Ipv6Header {
    let octets = |address: IpAddr| match address {
        IpAddr::V4(address) => address.to_ipv6_compatible().octets(),
        IpAddr::V6(address) => address.octets(),
    };
    Ipv6Header {
        source: octets(source),
        destination: octets(destination),
        hop_limit: TEST_TTL,
        ..Ipv6Header::default()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const POD: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 5);
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 37, 0, 9);

    fn packet(content: PacketContent) -> TestPacket {
        TestPacket { source: SocketAddr::new(POD.into(), 40_000), to: OTHER.into(), content }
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
            assert_eq!(sent.answer(&prohibited), Some(TraceAnswer::Rejected(router.into())));
            let unused = error(OTHER, DestUnreachableHeader::Port, quote);
            assert_eq!(sent.answer(&unused), Some(TraceAnswer::Refused));
            let another = TestPacket { source: SocketAddr::new(POD.into(), 1), ..sent };
            assert_eq!(another.answer(&unused), None);
        }
    }
}
