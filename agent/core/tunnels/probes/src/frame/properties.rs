//! Frames with probes are not authenticated, so their parser must stand any bytes.

use etherparse::Ipv4Header;
use etherparse::checksum::Sum16BitWords;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use weave_lab::damage::{Edit, damaged};

use super::*;
use crate::packet::Kind;
use crate::tcp::SEGMENT_LEN;

const SENDER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 1]);
const RECEIVER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 2]);
/// Positions in a received frame.
const IP_START: usize = VNET_LEN + Ethernet2Header::LEN;
const IP_CHECKSUM: usize = IP_START + 10;
const TCP_START: usize = IP_START + Ipv4Header::MIN_LEN;
const TCP_CHECKSUM: usize = TCP_START + 16;

fn probe() -> impl Strategy<Value = ProbePacket> {
    let kind = prop_oneof![
        any::<bool>().prop_map(|urgent| Kind::Request { urgent }),
        Just(Kind::Reply),
        Just(Kind::KeyConfirmation),
    ];
    (kind, any::<u64>(), any::<u32>()).prop_map(|(kind, nonce, len)| ProbePacket { kind, nonce, len })
}

fn plain_frame(probe: ProbePacket, len: u32) -> Vec<u8> {
    build(SENDER, RECEIVER, probe, Padding::for_len(len))
}

fn tcp_frame(probes: &[ProbePacket], port: u16) -> Vec<u8> {
    let probes: Vec<_> = probes.iter().copied().map(ProbePacket::to_bytes).collect();
    build_in_tcp(SENDER, RECEIVER, &probes, port).unwrap()
}

fn received_by(own: PeerName, frame: &[u8]) -> Vec<(PeerName, ProbePacket)> {
    let probes = parse(own, frame).unwrap_or_default();
    probes.into_iter().map(|probe| (probe.from, probe.packet)).collect()
}

/// Lets a damaged IP header pass the test of its checksum.
fn repair_ip_checksum(frame: &mut [u8]) {
    if frame.len() >= TCP_START {
        frame[IP_CHECKSUM..][..2].fill(0);
        let checksum = Sum16BitWords::new().add_slice(&frame[IP_START..TCP_START]).ones_complement();
        frame[IP_CHECKSUM..][..2].copy_from_slice(&checksum.to_ne_bytes());
    }
}

proptest! {
    #[test]
    fn probe_reaches_only_its_receiver_with_any_padding(probe in probe(), len in 0_u32..1500) {
        let frame = plain_frame(probe, len);
        prop_assert_eq!(received_by(RECEIVER, &frame), [(SENDER, probe)]);
        prop_assert!(received_by(PeerName::from_bits([2, 0, 0, 0, 0, 3]), &frame).is_empty());
        prop_assert!(received_by(RECEIVER, &frame[..IP_START + PROBE_LEN - 1]).is_empty());
    }

    #[test]
    fn probes_in_tcp_arrive_all_or_not_at_all(probes in vec(probe(), 1..5), port: u16, end: Index) {
        let frame = tcp_frame(&probes, port);
        let expected: Vec<_> = probes.iter().map(|&probe| (SENDER, probe)).collect();
        prop_assert!(frame.len() <= READ_LEN);
        prop_assert_eq!(received_by(RECEIVER, &frame), expected);
        prop_assert!(received_by(RECEIVER, &frame[..end.index(frame.len())]).is_empty());
    }

    #[test]
    fn changed_byte_fails_a_checksum_of_a_probe_in_tcp(probe in probe(), at: Index, bits in 1..=u8::MAX) {
        let mut frame = tcp_frame(&[probe], 50_000);
        // This is what a NIC does.
        let checksum = Sum16BitWords::new().add_slice(&frame[TCP_START..]).ones_complement();
        frame[TCP_CHECKSUM..][..2].copy_from_slice(&checksum.to_ne_bytes());
        frame[..VNET_LEN].fill(0);
        prop_assert_eq!(received_by(RECEIVER, &frame), [(SENDER, probe)]);

        let at = IP_START + at.index(frame.len() - IP_START);
        frame[at] ^= bits;
        prop_assert!(received_by(RECEIVER, &frame).is_empty());
    }

    #[test]
    fn damaged_frame_yields_only_probes_that_it_contains(
        probes in vec(probe(), 1..5),
        is_tcp: bool,
        edits in vec(any::<Edit>(), 1..4),
    ) {
        let (plain, tcp) = (plain_frame(probes[0], 100), tcp_frame(&probes, 50_000));
        let mut frame = if is_tcp { damaged(&tcp, &plain, &edits) } else { damaged(&plain, &tcp, &edits) };
        if is_tcp {
            repair_ip_checksum(&mut frame);
        }

        let received = received_by(RECEIVER, &frame);
        prop_assert!(received.len() <= (frame.len() / SEGMENT_LEN).max(1));
        for (from, probe) in received {
            prop_assert_ne!(from, RECEIVER);
            let (header, _) = Ethernet2Header::from_slice(&frame[VNET_LEN..]).unwrap();
            prop_assert_eq!((header.destination, PeerName::from_bits(header.source)), (destination_mac(RECEIVER), from));
            let numbers = [&probe.nonce.to_be_bytes()[..], &probe.len.to_be_bytes()].concat();
            prop_assert!(frame.windows(numbers.len()).any(|window| window == numbers));
            prop_assert!(Padding::for_len(probe.len).total_len() <= usize::from(u16::MAX));
        }
    }
}
