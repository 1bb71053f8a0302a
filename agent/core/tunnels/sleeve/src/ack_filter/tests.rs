use etherparse::TransportHeader;

use super::*;
use crate::tests::reference::{complete, ipv4, ipv6, tcp};

/// Returns an ACK for all bytes before `acknowledged`.
fn ack(v4: bool, acknowledged: u32, options: &[u8]) -> Vec<u8> {
    let mut header = TcpHeader { acknowledgment_number: acknowledged, ..tcp(256, false) };
    header.set_options_raw(options).unwrap();
    let ip = if v4 { ipv4(acknowledged as u16, true) } else { ipv6(false) };
    complete(ip, TransportHeader::Tcp(header), &[])
}

fn ack_with_timestamp(v4: bool, acknowledged: u32, timestamp: u32) -> Vec<u8> {
    ack(v4, acknowledged, &[&TIMESTAMPS[..], &timestamp.to_be_bytes(), &[0, 0, 0, 7]].concat())
}

fn is_superseded(newer: &[u8], older: &[u8]) -> bool {
    InnerHeaders::parse(newer).is_ok_and(|inner| supersedes(&inner, newer, older))
}

#[test]
fn ack_of_more_bytes_supersedes_an_older_one() {
    for v4 in [true, false] {
        assert!(is_superseded(&ack(v4, 2, &[]), &ack(v4, 1, &[])));
        assert!(is_superseded(&ack(v4, 5, &[]), &ack(v4, u32::MAX - 5, &[])), "the number wraps around");
        assert!(is_superseded(&ack_with_timestamp(v4, 2000, 9), &ack_with_timestamp(v4, 1000, 9)));
        assert!(is_superseded(&ack_with_timestamp(v4, 2000, 10), &ack_with_timestamp(v4, 1000, 9)));
    }
}

#[test]
fn ack_with_another_window_supersedes_an_older_one() {
    let (mut newer, older) = (ack(true, 2, &[]), ack(true, 1, &[]));
    newer[Ipv4Header::MIN_LEN + 14..][..2].fill(0);
    assert!(is_superseded(&newer, &older));
}

#[test]
fn duplicate_and_older_acks_supersede_nothing() {
    let older = ack_with_timestamp(true, 1000, 9);
    assert!(!is_superseded(&ack_with_timestamp(true, 1000, 9), &older), "a duplicate");
    assert!(!is_superseded(&ack_with_timestamp(true, 999, 9), &older));
    assert!(!is_superseded(&ack_with_timestamp(true, 2000, 8), &older), "an older timestamp");
}

#[test]
fn ack_of_another_flow_supersedes_nothing() {
    for v4 in [true, false] {
        let older = ack_with_timestamp(v4, 1000, 9);
        // A byte of each IP header field, except lengths, identification and checksum.
        let (ip_len, ip): (_, &[usize]) = if v4 {
            (Ipv4Header::MIN_LEN, &[1, 6, 8, 12, 16, 19])
        } else {
            (Ipv6Header::LEN, &[1, 3, 7, 8, 39])
        };
        // Ports and sequence number; header length, reserved bits and flags.
        let tcp = (ip_len..ip_len + 8).chain(ip_len + 12..ip_len + 14);
        for position in tcp.chain(ip.iter().copied()) {
            for bit in 0..8 {
                let mut newer = ack_with_timestamp(v4, 2000, 9);
                newer[position] ^= 1 << bit;
                assert!(!is_superseded(&newer, &older), "bit {bit} of byte {position}");
            }
        }
    }
}

#[test]
fn packet_with_other_flags_or_options_is_not_superseded() {
    for bit in [0, 1, 2, 3, 5, 6, 7] {
        let (mut newer, mut older) = (ack(true, 2, &[]), ack(true, 1, &[]));
        newer[Ipv4Header::MIN_LEN + TCP_FLAGS] |= 1 << bit;
        older[Ipv4Header::MIN_LEN + TCP_FLAGS] |= 1 << bit;
        assert!(!is_superseded(&newer, &older), "flag {bit}");
    }
    let selective_ack = [1, 1, 5, 10, 0, 0, 0, 1, 0, 0, 0, 2];
    let with_timestamps = [&TIMESTAMPS[..], &[0; 8], &selective_ack].concat();
    for options in [&selective_ack[..], &with_timestamps] {
        assert!(!is_superseded(&ack(true, 2, options), &ack(true, 1, options)));
    }
}

#[test]
fn packet_with_payload_is_not_superseded() {
    let data = |acknowledged| {
        let header = TcpHeader { acknowledgment_number: acknowledged, ..tcp(256, true) };
        complete(ipv4(1, true), TransportHeader::Tcp(header), &[1, 2, 3, 4])
    };
    assert!(!is_superseded(&data(2), &data(1)));
    let udp = complete(ipv4(1, true), TransportHeader::Udp(etherparse::UdpHeader::default()), &[]);
    assert!(!is_superseded(&udp, &udp));
}
