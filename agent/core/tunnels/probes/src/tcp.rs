//! Wraps probes in TCP, so that the kernel and the NIC treat them as the data of a pod.
//!
//! Each segment has one probe. The packets belong to no connection. The receiver's kernel drops them before
//! its firewall, because their MAC address is not that of its device.

use std::io;

use etherparse::checksum::Sum16BitWords;
use etherparse::{Ethernet2Header, IpNumber, Ipv4Header, Ipv4Slice, TcpHeader, TcpSlice};
use weave_sleeve::vnet::{Gso, VnetHeader};

use crate::packet::{PROBE_LEN, ProbePacket};

/// Length of each probe in a test of offloads, in bytes. It fits every path, and four of them exceed the MTU
/// of Ethernet.
pub const SEGMENT_LEN: usize = 400;

/// Addresses for documentation (RFC 5737).
const SOURCE: [u8; 4] = [192, 0, 2, 1];
const DESTINATION: [u8; 4] = [192, 0, 2, 2];
const DISCARD_PORT: u16 = 9;
const TTL: u8 = 64;
/// Zeros would hide a checksum that leaves out a part of the data.
const PADDING: u8 = 0xa5;
/// Offset of the checksum in a TCP header.
const CHECKSUM_OFFSET: u16 = 16;

/// Returns an IPv4 packet with these probes, and the header that leaves its checksum and its segmentation to
/// the device.
pub(crate) fn wrap(probes: &[[u8; PROBE_LEN]], source_port: u16) -> io::Result<(VnetHeader, Vec<u8>)> {
    let tcp_len = u16::try_from(TcpHeader::MIN_LEN + probes.len() * SEGMENT_LEN).map_err(io::Error::other)?;
    let mut ip =
        Ipv4Header::new(tcp_len, TTL, IpNumber::TCP, SOURCE, DESTINATION).map_err(io::Error::other)?;
    ip.header_checksum = ip.calc_header_checksum();

    let mut tcp = TcpHeader::new(source_port, DISCARD_PORT, 0, u16::MAX);
    tcp.ack = true;
    tcp.psh = true;
    // The device expects the sum of the pseudo header in this field, not its complement. etherparse returns
    // only the complement, in network byte order, while the field takes a number in host order.
    tcp.checksum = !pseudo_header_sum(tcp_len).ones_complement().to_be();

    let mut packet = [&ip.to_bytes()[..], &tcp.to_bytes()].concat();
    for probe in probes {
        packet.extend(probe);
        packet.extend([PADDING; SEGMENT_LEN - PROBE_LEN]);
    }

    let tcp_start = (Ethernet2Header::LEN + Ipv4Header::MIN_LEN) as u16;
    let mut offloads = VnetHeader {
        needs_csum: true,
        csum_start: tcp_start,
        csum_offset: CHECKSUM_OFFSET,
        ..VnetHeader::default()
    };
    if probes.len() > 1 {
        offloads.gso = Gso::TcpV4;
        offloads.gso_size = SEGMENT_LEN as u16;
        offloads.header_len = tcp_start + TcpHeader::MIN_LEN as u16;
    }
    Ok((offloads, packet))
}

/// Returns the probes of a received IPv4 packet. `None` if it is malformed or has a wrong checksum.
pub(crate) fn extract(offloads: VnetHeader, packet: &[u8]) -> Option<Vec<ProbePacket>> {
    let ip = Ipv4Slice::from_slice(packet).ok()?;
    if Sum16BitWords::new().add_slice(ip.header().slice()).ones_complement() != 0 {
        return None;
    }

    let segment = ip.payload().payload;
    // An unfinished checksum means that GRO has merged verified segments, or that the packet has never been
    // on a wire.
    if !offloads.needs_csum
        && pseudo_header_sum(segment.len() as u16).add_slice(segment).ones_complement() != 0
    {
        return None;
    }

    let tcp = TcpSlice::from_slice(segment).ok()?;
    tcp.payload().chunks_exact(SEGMENT_LEN).map(ProbePacket::parse).collect()
}

fn pseudo_header_sum(tcp_len: u16) -> Sum16BitWords {
    let addresses = Sum16BitWords::new().add_4bytes(SOURCE).add_4bytes(DESTINATION);
    addresses.add_2bytes([0, IpNumber::TCP.0]).add_2bytes(tcp_len.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_from_a_wire_needs_a_complete_checksum() {
        let probe = ProbePacket::request(7, 1);
        let (offloads, mut packet) = wrap(&[probe.to_bytes()], 50_000).unwrap();
        assert_eq!(extract(offloads, &packet), Some(vec![probe]));
        assert_eq!(extract(VnetHeader::default(), &packet), None);

        let checksum = Sum16BitWords::new().add_slice(&packet[20..]).ones_complement();
        packet[36..38].copy_from_slice(&checksum.to_ne_bytes());
        assert_eq!(extract(VnetHeader::default(), &packet), Some(vec![probe]));
        for index in 0..packet.len() {
            let mut damaged = packet.clone();
            damaged[index] ^= 1;
            assert_eq!(extract(VnetHeader::default(), &damaged), None, "byte {index}");
        }
    }
}
