//! Creates packets as the kernel passes them to a TUN device, and splits GSO packets as a network card does.
//!
//! Uses `etherparse`, so that it shares no code with the crate.

use etherparse::{
    IpEcn, IpHeaders, IpNumber, Ipv4Extensions, Ipv4Header, Ipv6Extensions, Ipv6Header, Ipv6RawExtHeader,
    PacketBuilder, TcpHeader, TcpOptionElement, TransportHeader, UdpHeader,
};
use proptest::prelude::*;

use crate::ecn::Ecn;
use crate::vnet::{Gso, VnetHeader};

/// A packet that was read from a device.
#[derive(Debug, Clone)]
pub(crate) struct Packet {
    pub(crate) vnet: VnetHeader,
    pub(crate) bytes: Vec<u8>,
}

impl Packet {
    /// Returns the virtio header and the packet.
    pub(crate) fn frame(&self) -> Vec<u8> {
        [&self.vnet.to_bytes()[..], &self.bytes].concat()
    }

    /// Changes the ECN codepoint of an IPv4 packet.
    pub(crate) fn set_ecn(&mut self, ecn: Ecn) {
        let (mut header, _) = Ipv4Header::from_slice(&self.bytes).unwrap();
        header.ecn = IpEcn::try_new(ecn as u8).unwrap();
        header.header_checksum = header.calc_header_checksum();
        self.bytes[..header.header_len()].copy_from_slice(&header.to_bytes());
    }
}

pub(crate) fn ipv4(identification: u16, dont_fragment: bool) -> IpHeaders {
    let (source, destination) = ([10, 32, 0, 2], [10, 32, 0, 3]);
    let header = Ipv4Header {
        identification,
        dont_fragment,
        time_to_live: 64,
        source,
        destination,
        ..Ipv4Header::default()
    };
    IpHeaders::Ipv4(header, Ipv4Extensions::default())
}

pub(crate) fn ipv6(has_options: bool) -> IpHeaders {
    let (source, destination) = ([0xfd; 16], [0xfe; 16]);
    let header = Ipv6Header { hop_limit: 64, source, destination, ..Ipv6Header::default() };
    let padding = Ipv6RawExtHeader::new_raw(IpNumber(0), &[1, 4, 0, 0, 0, 0]).unwrap();
    let destination_options = has_options.then_some(padding);
    IpHeaders::Ipv6(header, Ipv6Extensions { destination_options, ..Ipv6Extensions::default() })
}

/// Returns the header of a TCP segment with the flag ACK.
pub(crate) fn tcp(sequence: u32, has_timestamps: bool) -> TcpHeader {
    let mut header = TcpHeader::new(0x1234, 80, sequence, 256);
    (header.ack, header.acknowledgment_number) = (true, 9);
    if has_timestamps {
        let timestamps = TcpOptionElement::Timestamp(1, 2);
        header.set_options(&[TcpOptionElement::Noop, TcpOptionElement::Noop, timestamps]).unwrap();
    }
    header
}

fn udp(source_port: u16) -> TransportHeader {
    TransportHeader::Udp(UdpHeader { source_port, destination_port: 53, ..UdpHeader::default() })
}

/// Returns a packet with correct lengths and checksums.
pub(crate) fn complete(ip: IpHeaders, transport: TransportHeader, payload: &[u8]) -> Vec<u8> {
    let (mut bytes, builder) = (Vec::new(), PacketBuilder::ip(ip));
    let written = match (transport.clone().udp(), transport.tcp()) {
        (Some(udp), _) => {
            builder.udp(udp.source_port, udp.destination_port).write_to_vec(&mut bytes, payload)
        }
        (_, tcp) => builder.tcp_header(tcp.unwrap()).write_to_vec(&mut bytes, payload),
    };
    written.unwrap();
    bytes
}

/// Returns a packet without transport checksum. If `gso_size` is set, it is a GSO packet.
fn offloaded(ip: IpHeaders, transport: TransportHeader, payload: &[u8], gso_size: Option<u16>) -> Packet {
    let ip_len = ip.header_len();
    let (gso, csum_offset) = match (transport.clone().udp(), &ip) {
        (Some(_), _) => (Gso::Udp, 6),
        (None, IpHeaders::Ipv4(..)) => (Gso::TcpV4, 16),
        (None, IpHeaders::Ipv6(..)) => (Gso::TcpV6, 16),
    };
    let mut bytes = complete(ip, transport, payload);
    bytes[ip_len + csum_offset..][..2].fill(0);
    let vnet = VnetHeader {
        needs_csum: true,
        gso: if gso_size.is_some() { gso } else { Gso::None },
        header_len: 0,
        gso_size: gso_size.unwrap_or(0),
        csum_start: ip_len as u16,
        csum_offset: csum_offset as u16,
    };
    Packet { vnet, bytes }
}

/// Returns the packets that a network card with all offloads sends for this one.
pub(crate) fn network_packets(packet: &Packet) -> Vec<Vec<u8>> {
    let Packet { vnet, bytes } = packet;
    if !vnet.needs_csum {
        return vec![bytes.clone()];
    }
    let (ip, payload) = IpHeaders::from_slice(bytes).unwrap();
    let (transport, payload) = if payload.ip_number == IpNumber::UDP {
        let (udp, payload) = UdpHeader::from_slice(payload.payload).unwrap();
        (TransportHeader::Udp(udp), payload)
    } else {
        let (tcp, payload) = TcpHeader::from_slice(payload.payload).unwrap();
        (TransportHeader::Tcp(tcp), payload)
    };
    let gso_size = if vnet.gso == Gso::None { payload.len().max(1) } else { usize::from(vnet.gso_size) };
    let segments = payload.len().div_ceil(gso_size).max(1);
    let segment = |index: usize| {
        let (mut ip, mut transport) = (ip.clone(), transport.clone());
        if let IpHeaders::Ipv4(header, _) = &mut ip {
            header.identification = header.identification.wrapping_add(index as u16);
        }
        if let Some(tcp) = transport.mut_tcp() {
            tcp.sequence_number = tcp.sequence_number.wrapping_add((index * gso_size) as u32);
            tcp.cwr &= index == 0;
            tcp.psh &= index == segments - 1;
            tcp.fin &= index == segments - 1;
        }
        let end = payload.len().min((index + 1) * gso_size);
        complete(ip, transport, &payload[index * gso_size..end])
    };
    (0..segments).map(segment).collect()
}

fn payload(len: usize) -> Vec<u8> {
    (0..len).map(|index| (index * 31 + index / 251) as u8).collect()
}

/// Returns a TCP GSO packet with the flag PSH.
pub(crate) fn tcp_gso(len: usize, gso_size: u16) -> Packet {
    let mut header = tcp(u32::MAX - 20_000, true);
    header.psh = true;
    offloaded(ipv4(7, true), TransportHeader::Tcp(header), &payload(len), Some(gso_size))
}

/// Returns an ACK for all bytes before `acknowledged`.
pub(crate) fn tcp_ack(acknowledged: u32) -> Packet {
    let header = TcpHeader { acknowledgment_number: acknowledged, ..tcp(77, true) };
    offloaded(ipv4(acknowledged as u16, true), TransportHeader::Tcp(header), &[], None)
}

/// Returns a UDP packet with `len` bytes of IPv6 destination options. As from the kernel, its checksum field
/// has the sum of the pseudo-header.
pub(crate) fn udp_packet_with_options(len: usize) -> Packet {
    const PAYLOAD_LEN: usize = 20;
    // The addresses are zero, and add nothing to the sum.
    let header = Ipv6Header { hop_limit: 64, ..Ipv6Header::default() };
    let pseudo_header_sum = (UdpHeader::LEN + PAYLOAD_LEN) as u16 + u16::from(IpNumber::UDP.0);

    let padding = Ipv6RawExtHeader::new_raw(IpNumber::UDP, &vec![0; len - 2]).unwrap();
    let extensions = Ipv6Extensions { destination_options: Some(padding), ..Ipv6Extensions::default() };
    let mut packet = offloaded(IpHeaders::Ipv6(header, extensions), udp(12_345), &payload(PAYLOAD_LEN), None);
    let field = usize::from(packet.vnet.csum_start + packet.vnet.csum_offset);
    packet.bytes[field..][..2].copy_from_slice(&pseudo_header_sum.to_be_bytes());
    packet
}

/// Returns a UDP packet with `len` bytes of payload.
pub(crate) fn udp_packet(len: usize, identification: u16) -> Packet {
    offloaded(ipv4(identification, false), udp(12_345), &payload(len), None)
}

/// Returns any packet that a device can have.
pub(crate) fn random_packet() -> impl Strategy<Value = Packet> {
    let ip = |is_v6, has_options, id| if is_v6 { ipv6(has_options) } else { ipv4(id, false) };
    let flags = any::<[bool; 7]>();
    let tcp = (1_usize..60_000, 40_u16..1388, flags, any::<(bool, bool, u32)>()).prop_map(
        move |(len, gso_size, flags, (is_v6, has_options, sequence))| {
            // At most 61 segments, so that the test stays fast.
            let gso_size = usize::from(gso_size).max(len / 60 + 1).min(1388 - 40);
            let mut header = tcp(sequence, has_options);
            // Without CWR: the device does not enable that offload.
            [header.fin, header.syn, header.rst, header.psh, header.ack, header.urg, header.ece] = flags;
            let is_gso = len > gso_size || len > 1300;
            let ip = ip(is_v6, has_options, sequence as u16);
            offloaded(ip, TransportHeader::Tcp(header), &payload(len), is_gso.then_some(gso_size as u16))
        },
    );
    let udp_gso =
        (200_usize..20_000, 100_u16..1300, any::<bool>()).prop_map(move |(len, gso_size, is_v6)| {
            let gso_size = gso_size.max((len / 60) as u16 + 1);
            offloaded(ip(is_v6, false, 100), udp(1), &payload(len), Some(gso_size))
        });
    let complete = (0_usize..1300, any::<u16>()).prop_map(|(len, id)| {
        let bytes = complete(ipv4(id, true), udp(2), &payload(len));
        Packet { vnet: VnetHeader::default(), bytes }
    });
    let sctp = (0_usize..1300, any::<bool>()).prop_map(move |(len, is_v6)| {
        let mut bytes = Vec::new();
        PacketBuilder::ip(ip(is_v6, false, 3))
            .write_to_vec(&mut bytes, IpNumber::SCTP, &payload(len))
            .unwrap();
        Packet { vnet: VnetHeader::default(), bytes }
    });
    let udp = (0_usize..1400, any::<u16>()).prop_map(|(len, id)| udp_packet(len, id));
    let udp_flow = (0_usize..3, 0_u16..5).prop_map(|(size, id)| udp_packet([50, 300, 1200][size], id));
    prop_oneof![2 => tcp, 1 => udp_gso, 1 => complete, 1 => sctp, 2 => udp, 4 => udp_flow]
}
