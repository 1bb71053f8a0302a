//! Builds and parses the Ethernet frames that carry probes over VXLAN.
//!
//! Each frame begins with a [`VnetHeader`], as on a packet socket. Frames are not authenticated.

use std::io;

use etherparse::{EtherType, Ethernet2Header};
use weave_proto::PeerName;
use weave_sleeve::vnet::{VNET_LEN, VnetHeader};

use crate::packet::{PROBE_LEN, Padding, ProbePacket};
use crate::tcp;

/// The EtherType of frames that probe a VXLAN path: "Local Experimental EtherType 1" of IEEE 802.
pub const PROBE_ETHERTYPE: u16 = 0x88b5;

/// Number of bytes that are read of a frame. All probes in TCP fit, also if GRO has merged them.
pub const READ_LEN: usize = 2048;

/// A flag in the first byte of a MAC address (IEEE 802).
const LOCALLY_ADMINISTERED_BIT: u8 = 0x02;

/// A probe packet from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedProbe {
    /// The peer that the frame's source address names.
    pub from: PeerName,
    /// The packet without its padding.
    pub packet: ProbePacket,
}

/// Returns the MAC address to which probes for a peer are sent: the peer's own without the bit "locally
/// administered". All peers' names have this bit, so no peer has this address.
pub const fn destination_mac(peer: PeerName) -> [u8; 6] {
    let mut mac = peer.mac();
    mac[0] ^= LOCALLY_ADMINISTERED_BIT;
    mac
}

/// Returns a frame whose payload is one probe packet.
pub fn build(from: PeerName, to: PeerName, packet: ProbePacket, padding: Padding) -> Vec<u8> {
    let header = ethernet_header(from, to, EtherType(PROBE_ETHERTYPE));
    let mut frame = [&VnetHeader::default().to_bytes()[..], &header, &packet.to_bytes()].concat();
    frame.resize(VNET_LEN + Ethernet2Header::LEN + padding.total_len(), 0);
    frame
}

/// Returns a frame with probes in one TCP packet, whose checksums and segments the NIC computes if it can.
///
/// # Errors
/// Returns an error if the probes do not fit into one IPv4 packet.
pub fn build_in_tcp(
    from: PeerName,
    to: PeerName,
    probes: &[[u8; PROBE_LEN]],
    source_port: u16,
) -> io::Result<Vec<u8>> {
    let (offloads, packet) = tcp::wrap(probes, source_port)?;
    Ok([&offloads.to_bytes()[..], &ethernet_header(from, to, EtherType::IPV4), &packet].concat())
}

fn ethernet_header(from: PeerName, to: PeerName, ether_type: EtherType) -> [u8; Ethernet2Header::LEN] {
    Ethernet2Header { destination: destination_mac(to), source: from.mac(), ether_type }.to_bytes()
}

/// Returns the probes in a frame. `None` if it is malformed, or is no probe of another peer to `own`.
pub fn parse(own: PeerName, received: &[u8]) -> Option<Vec<ReceivedProbe>> {
    let (offloads, frame) = received.split_first_chunk::<VNET_LEN>()?;
    let (header, content) = Ethernet2Header::from_slice(frame).ok()?;
    let from = PeerName::from_bits(header.source);
    if header.destination != destination_mac(own) || from == own {
        return None;
    }

    let packets = match header.ether_type {
        EtherType(PROBE_ETHERTYPE) => vec![ProbePacket::parse(content)?],
        EtherType::IPV4 => tcp::extract(VnetHeader::parse(offloads).ok()?, content)?,
        _ => return None,
    };
    Some(packets.into_iter().map(|packet| ReceivedProbe { from, packet }).collect())
}

#[cfg(test)]
mod properties;
