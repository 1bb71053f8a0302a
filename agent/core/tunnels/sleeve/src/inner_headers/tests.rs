use etherparse::{Ipv4HeaderSlice, TransportHeader};
use proptest::prelude::*;

use super::*;
use crate::tests::reference::{complete, ipv4, ipv6, network_packets, random_packet};

/// Returns a UDP packet over IPv4 with two bytes of payload.
fn udp_v4() -> Vec<u8> {
    complete(ipv4(1, false), TransportHeader::Udp(UdpHeader::default()), b"hi")
}

proptest! {
    #[test]
    fn completed_packet_has_correct_lengths_and_checksums(packet in random_packet()) {
        let expected = network_packets(&packet).remove(0);
        let inner = InnerHeaders::parse(&expected).unwrap();
        if let Some(offset) = inner.transport.checksum_offset() {
            let mut packet = expected.clone();
            let length = if inner.is_ipv4() { 2..4 } else { 4..6 };
            packet[length].fill(0);
            packet[inner.ip_len + offset..][..2].fill(0);
            inner.fill_in_headers(&mut packet);
            // This is the kernel's part.
            finish_checksum(&mut packet, inner.ip_len, offset).unwrap();
            prop_assert_eq!(packet, expected);
        }
    }
}

#[test]
fn udp_packet_has_the_expected_headers() {
    let packet = udp_v4();
    let inner = InnerHeaders::parse(&packet).unwrap();
    let expected = InnerHeaders {
        version: IpVersion::V4,
        transport: Transport::Udp,
        ip_len: 20,
        header_len: 28,
        claimed_len: 30,
    };
    assert_eq!(inner, expected);
    assert_eq!(inner.source(&packet), IpAddr::from([10, 32, 0, 2]));
    assert_eq!(inner.destination(&packet), IpAddr::from([10, 32, 0, 3]));
}

#[test]
fn fragment_has_no_transport_header() {
    for flags_and_offset in [[0x20, 0], [0, 1], [0x1f, 0xff]] {
        let mut packet = udp_v4();
        packet[6..8].copy_from_slice(&flags_and_offset);
        assert_eq!(InnerHeaders::parse(&packet).unwrap().transport, Transport::Other);
    }
    let mut fragment = complete(ipv6(true), TransportHeader::Udp(UdpHeader::default()), &[0; 8]);
    // The destination options become a fragment header with offset 0 and the flag M.
    fragment[6] = 44;
    fragment[Ipv6Header::LEN + 2..][..2].copy_from_slice(&[0, 1]);
    assert_eq!(InnerHeaders::parse(&fragment).unwrap().transport, Transport::Other);
    // The data of a later fragment is not the destination options that the fragment header announces.
    fragment[Ipv6Header::LEN..][..4].copy_from_slice(&[60, 0, 1, 0]);
    fragment[Ipv6Header::LEN + 8..].fill(0xff);
    assert_eq!(InnerHeaders::parse(&fragment).unwrap().transport, Transport::Other);
}

#[test]
fn ipv6_extension_headers_are_part_of_the_ip_headers() {
    let mut packet = complete(ipv6(true), TransportHeader::Udp(UdpHeader::default()), b"hi");
    let inner = InnerHeaders::parse(&packet).unwrap();
    assert_eq!((inner.transport, inner.ip_len, inner.header_len), (Transport::Udp, 48, 56));
    packet[Ipv6Header::LEN + 1] = 255;
    let inner = InnerHeaders::parse(&packet).unwrap();
    assert_eq!(inner.transport, Transport::Other, "longer than the packet");
}

#[test]
fn truncated_packet_is_an_error_or_has_no_transport_header() {
    let packet = udp_v4();
    for len in 0..packet.len() {
        match InnerHeaders::parse(&packet[..len]) {
            Err(MalformedPacket) => assert!(len < 20),
            Ok(inner) => assert_eq!(inner.transport == Transport::Udp, len >= 28, "{len}"),
        }
    }
}

#[test]
fn checksum_outside_the_packet_is_an_error() {
    let mut packet = udp_v4();
    for (start, offset) in [(31, 0), (20, 9), (usize::MAX, 1)] {
        assert_eq!(finish_checksum(&mut packet, start, offset), Err(MalformedPacket));
    }
}

#[test]
fn changed_ecn_codepoint_keeps_the_header_checksum_correct() {
    let mut packet = udp_v4();
    let inner = InnerHeaders::parse(&packet).unwrap();
    for ecn in [Ecn::Ect0, Ecn::Ce, Ecn::NotEct, Ecn::Ect1] {
        inner.set_ecn(&mut packet, ecn);
        assert_eq!(inner.ecn(&packet), ecn);
        let header = Ipv4HeaderSlice::from_slice(&packet).unwrap().to_header();
        assert_eq!(header.header_checksum, header.calc_header_checksum(), "{ecn:?}");
    }
}
