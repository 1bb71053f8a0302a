//! Parses any bytes as a frame with probes from a VXLAN device. Checks that each probe is in the frame, and that
//! it survives being sent again, directly and in TCP.
//!
//! Each input is parsed twice: as it is, and with the receiver's address and correct checksums.

#![no_main]

use etherparse::checksum::Sum16BitWords;
use etherparse::{EtherType, Ethernet2Header, IpNumber, Ipv4Header, Ipv4Slice};
use libfuzzer_sys::fuzz_target;
use weave_probes::frame::{self, READ_LEN, ReceivedProbe};
use weave_probes::packet::Padding;
use weave_probes::tcp::SEGMENT_LEN;
use weave_proto::PeerName;
use weave_sleeve::vnet::VNET_LEN;

const RECEIVER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 2]);
const IP_START: usize = VNET_LEN + Ethernet2Header::LEN;
/// Offsets of the checksums in their headers.
const IP_CHECKSUM: usize = 10;
const TCP_CHECKSUM: usize = 16;

/// Writes the checksum of `bytes` at `offset`.
fn set_checksum(bytes: &mut [u8], offset: usize, initial: Sum16BitWords) -> Option<()> {
    bytes.get_mut(offset..offset + 2)?.fill(0);
    let checksum = initial.add_slice(bytes).ones_complement();
    bytes[offset..offset + 2].copy_from_slice(&checksum.to_ne_bytes());
    Some(())
}

/// Corrects the destination, and as much of an IPv4 packet's length and checksums as the frame allows.
fn repair(frame: &mut [u8]) -> Option<()> {
    frame.get_mut(VNET_LEN..VNET_LEN + 6)?.copy_from_slice(&frame::destination_mac(RECEIVER));
    let (header, _) = Ethernet2Header::from_slice(&frame[VNET_LEN..]).ok()?;
    let packet = &mut frame[IP_START..];
    if header.ether_type != EtherType::IPV4 || packet.len() < Ipv4Header::MIN_LEN {
        return None;
    }

    let total_len = u16::from_be_bytes([packet[2], packet[3]]).min(packet.len() as u16);
    packet[2..4].copy_from_slice(&total_len.to_be_bytes());
    let ip = Ipv4Slice::from_slice(packet).ok()?;
    let (header_len, segment_len) = (ip.header().slice().len(), ip.payload().payload.len());
    set_checksum(&mut packet[..header_len], IP_CHECKSUM, Sum16BitWords::new())?;

    // The receiver assumes the addresses that every sender uses.
    let pseudo_header = Sum16BitWords::new()
        .add_4bytes([192, 0, 2, 1])
        .add_4bytes([192, 0, 2, 2])
        .add_2bytes([0, IpNumber::TCP.0])
        .add_2bytes((segment_len as u16).to_be_bytes());
    let end = usize::from(total_len);
    set_checksum(&mut packet[end - segment_len..end], TCP_CHECKSUM, pseudo_header)
}

fn check(frame: &[u8]) {
    let Some(probes) = frame::parse(RECEIVER, frame) else { return };
    let (header, content) = Ethernet2Header::from_slice(&frame[VNET_LEN..]).unwrap();
    let from = PeerName::from_bits(header.source);
    assert_eq!(header.destination, frame::destination_mac(RECEIVER));
    assert_ne!(from, RECEIVER);
    let max_probes = if header.ether_type == EtherType::IPV4 { content.len() / SEGMENT_LEN } else { 1 };
    assert!(probes.len() <= max_probes);

    for &ReceivedProbe { from: sender, packet } in &probes {
        let numbers = [&packet.nonce.to_be_bytes()[..], &packet.len.to_be_bytes()].concat();
        assert!(sender == from && content.windows(numbers.len()).any(|window| window == numbers));
        let again = frame::build(from, RECEIVER, packet, Padding::for_len(packet.len));
        assert_eq!(frame::parse(RECEIVER, &again), Some(vec![ReceivedProbe { from, packet }]));
    }

    let packets: Vec<_> = probes.iter().map(|probe| probe.packet.to_bytes()).collect();
    let mut again = frame::build_in_tcp(from, RECEIVER, &packets, 1).unwrap();
    assert_eq!(frame::parse(RECEIVER, &again).as_ref(), Some(&probes));
    // After a wire, no offload is pending, and the receiver verifies the checksum. This also shows that
    // `repair` computes the checksums that the receiver expects.
    again[..VNET_LEN].fill(0);
    repair(&mut again).unwrap();
    assert_eq!(frame::parse(RECEIVER, &again), Some(probes));
}

fuzz_target!(|input: &[u8]| {
    let mut frame = input[..input.len().min(READ_LEN)].to_vec();
    check(&frame);
    repair(&mut frame);
    check(&frame);
});
