//! Builds frames as an attacker sends them: with any address, and with correct lengths and checksums.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use etherparse::{ArpEthIpv4Packet, Ethernet2Header, PacketBuilder};

pub use etherparse::{ArpOperation, EtherType};

/// The Ethernet address of all stations of a link.
pub const BROADCAST: [u8; 6] = [0xff; 6];

/// One station of a link.
#[derive(Debug, Clone, Copy)]
pub struct Station {
    /// Its MAC address.
    pub mac: [u8; 6],
    /// Its IP address.
    pub ip: Ipv4Addr,
}

/// Returns an Ethernet frame.
pub fn ethernet(destination: [u8; 6], source: [u8; 6], ether_type: EtherType, payload: &[u8]) -> Vec<u8> {
    let header = Ethernet2Header { destination, source, ether_type };
    [&header.to_bytes()[..], payload].concat()
}

/// Returns a frame from `sender` to the MAC address `destination`, with an ARP packet about `sender` and `target`.
pub fn arp(operation: ArpOperation, sender: Station, target: Station, destination: [u8; 6]) -> Vec<u8> {
    let packet = ArpEthIpv4Packet {
        operation,
        sender_mac: sender.mac,
        sender_ipv4: sender.ip.octets(),
        target_mac: target.mac,
        target_ipv4: target.ip.octets(),
    };
    ethernet(destination, sender.mac, EtherType::ARP, &packet.to_bytes())
}

/// Returns a frame with a UDP datagram. `macs` are the frame's destination and source.
#[must_use]
#[expect(clippy::expect_used, reason = "the tests' datagrams are shorter than 64 KiB")]
pub fn udp_frame(macs: ([u8; 6], [u8; 6]), from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Vec<u8> {
    let (destination, source) = macs;
    let headers = PacketBuilder::ethernet2(source, destination)
        .ipv4(from.ip().octets(), to.ip().octets(), 64)
        .udp(from.port(), to.port());
    let mut frame = Vec::new();
    headers.write_to_vec(&mut frame, payload).expect("a short datagram");
    frame
}

/// Returns an IP packet with a UDP datagram. Both addresses must have the same family.
#[expect(clippy::expect_used, reason = "the tests' datagrams are shorter than 64 KiB")]
pub fn udp(from: SocketAddr, to: SocketAddr, payload: &[u8]) -> Vec<u8> {
    let header = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), 64),
        _ => unreachable!("{from} and {to} differ in their family"),
    };
    let mut packet = Vec::new();
    header.udp(from.port(), to.port()).write_to_vec(&mut packet, payload).expect("a short datagram");
    packet
}

/// Returns what a VXLAN tunnel sends in a UDP datagram for `frame`.
pub fn vxlan(network: u32, frame: &[u8]) -> Vec<u8> {
    let [_, high, middle, low] = network.to_be_bytes();
    [&[0x08, 0, 0, 0, high, middle, low, 0][..], frame].concat()
}
