//! Finds the headers of an *inner* packet, which is a pod's packet in the tunnel. Updates the few fields that
//! the tunnel changes.
//!
//! `etherparse` parses the headers. This module writes single fields by their offsets, without copying the
//! headers.

use std::net::IpAddr;
use std::ops::Range;

use etherparse::{IpNumber, Ipv4HeaderSlice, Ipv6ExtensionsSlice, Ipv6Header, Ipv6HeaderSlice};
use etherparse::{TcpHeaderSlice, UdpHeader};

use crate::checksum::{fold, sum_words};
use crate::ecn::Ecn;

// Positions in the IP header. The addresses are the source, then the destination.
const IPV4_TOTAL_LEN: Range<usize> = 2..4;
pub(crate) const IPV4_ID: usize = 4;
/// The flags, the fragment offset, the TTL and the protocol.
pub(crate) const IPV4_FRAGMENT_TO_PROTOCOL: Range<usize> = 6..10;
const IPV4_CSUM: Range<usize> = 10..12;
pub(crate) const IPV4_ADDRESSES: Range<usize> = 12..20;
const IPV6_PAYLOAD_LEN: Range<usize> = 4..6;
const IPV6_ADDRESSES: Range<usize> = 8..40;

// Positions in the transport header.
pub(crate) const TCP_SEQUENCE: usize = 4;
pub(crate) const TCP_FLAGS: usize = 13;
const TCP_CSUM: usize = 16;
const UDP_LEN_FIELD: usize = 4;
const UDP_CSUM: usize = 6;

/// The ECN codepoint in the second byte of the IP header. The traffic class of IPv6 begins after the
/// version's four bits.
const IPV4_ECN_MASK: u8 = 0b11;
const IPV6_ECN_SHIFT: u32 = 4;
const IPV6_ECN_MASK: u8 = IPV4_ECN_MASK << IPV6_ECN_SHIFT;

pub(crate) const TCP_FIN: u8 = 0x01;
pub(crate) const TCP_PSH: u8 = 0x08;
pub(crate) const TCP_ACK: u8 = 0x10;
pub(crate) const TCP_CWR: u8 = 0x80;

/// Maximum length of all headers of a packet whose segments are split and joined: IPv6 with some extension
/// headers, and TCP with all options.
pub(crate) const MAX_HEADERS_LEN: usize = 160;

/// The version of an IP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpVersion {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// The transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// TCP with a complete header.
    Tcp,
    /// UDP with a complete header.
    Udp,
    /// Another protocol, a fragment, or an incomplete header.
    Other,
}

impl Transport {
    /// Returns the position of the checksum in the transport header.
    pub(crate) const fn checksum_offset(self) -> Option<usize> {
        match self {
            Self::Tcp => Some(TCP_CSUM),
            Self::Udp => Some(UDP_CSUM),
            Self::Other => None,
        }
    }
}

/// The positions of an inner packet's headers.
///
/// The `packet` of each method must begin with the headers that [`Self::parse`] has found. The methods panic
/// if it is shorter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InnerHeaders {
    /// The version of the IP header.
    pub version: IpVersion,
    /// The transport protocol.
    pub transport: Transport,
    /// Length of the IP headers, with options and extensions.
    pub ip_len: usize,
    /// Length of all headers.
    pub header_len: usize,
    /// Length of the packet according to its IP header.
    pub claimed_len: usize,
}

/// The bytes are not an IP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a well-formed IP packet")]
pub struct MalformedPacket;

/// The two addresses of an IP header, in their order.
#[derive(Clone, Copy)]
enum AddressField {
    Source,
    Destination,
}

/// What the IP headers of a packet say.
struct IpLayer<'a> {
    version: IpVersion,
    claimed_len: usize,
    /// `None` for a fragment, because its transport header is not used.
    protocol: Option<IpNumber>,
    payload: &'a [u8],
}

impl<'a> IpLayer<'a> {
    #[inline]
    fn parse(packet: &'a [u8]) -> Result<Self, MalformedPacket> {
        if let Ok(ip) = Ipv4HeaderSlice::from_slice(packet) {
            return Ok(Self {
                version: IpVersion::V4,
                claimed_len: usize::from(ip.total_len()),
                protocol: if ip.is_fragmenting_payload() { None } else { Some(ip.protocol()) },
                payload: &packet[ip.slice().len()..],
            });
        }

        // Both parsers check the version, so a malformed IPv4 packet fails here, too.
        let ip = Ipv6HeaderSlice::from_slice(packet).map_err(|_| MalformedPacket)?;
        // The data after a fragment header can look like a malformed extension header. After any error,
        // `protocol` is that of the extension, so the packet passes as `Transport::Other`.
        let (extensions, protocol, payload, _) =
            Ipv6ExtensionsSlice::from_slice_lax(ip.next_header(), &packet[Ipv6Header::LEN..]);
        Ok(Self {
            version: IpVersion::V6,
            claimed_len: Ipv6Header::LEN + usize::from(ip.payload_length()),
            protocol: if extensions.is_fragmenting_payload() { None } else { Some(protocol) },
            payload,
        })
    }
}

impl InnerHeaders {
    /// Finds the headers. Does not compare [`Self::claimed_len`] with the bytes, because the segments of a
    /// GSO packet have the length of the whole packet there.
    ///
    /// # Errors
    /// Returns an error if the bytes do not start with a complete IPv4 or IPv6 header, or if an IPv4 packet
    /// claims to be shorter than its header.
    #[inline]
    pub fn parse(packet: &[u8]) -> Result<Self, MalformedPacket> {
        let IpLayer { version, claimed_len, protocol, payload } = IpLayer::parse(packet)?;
        let (transport, transport_len) = match protocol {
            Some(IpNumber::TCP) => match TcpHeaderSlice::from_slice(payload) {
                Ok(tcp) => (Transport::Tcp, tcp.slice().len()),
                // The tunnel carries such a packet unchanged, and the receiving kernel judges it.
                Err(_) => (Transport::Other, 0),
            },
            Some(IpNumber::UDP) if payload.len() >= UdpHeader::LEN => (Transport::Udp, UdpHeader::LEN),
            _ => (Transport::Other, 0),
        };

        let ip_len = packet.len() - payload.len();
        if version == IpVersion::V4 && claimed_len < ip_len {
            return Err(MalformedPacket);
        }
        Ok(Self { version, transport, ip_len, header_len: ip_len + transport_len, claimed_len })
    }

    /// Returns whether the packet is IPv4.
    #[inline]
    pub const fn is_ipv4(&self) -> bool {
        matches!(self.version, IpVersion::V4)
    }

    /// Returns the packet's ECN codepoint.
    #[inline]
    pub fn ecn(&self, packet: &[u8]) -> Ecn {
        Ecn::of(self.traffic_class(packet))
    }

    /// Returns the packet's IPv4 TOS or IPv6 traffic class byte: its DSCP and ECN codepoint.
    #[inline]
    pub fn traffic_class(&self, packet: &[u8]) -> u8 {
        if self.is_ipv4() { packet[1] } else { (packet[0] << 4) | (packet[1] >> 4) }
    }

    /// Returns the packet's source address.
    #[inline]
    pub fn source(&self, packet: &[u8]) -> IpAddr {
        self.address(packet, AddressField::Source)
    }

    /// Returns the packet's destination address.
    #[inline]
    pub fn destination(&self, packet: &[u8]) -> IpAddr {
        self.address(packet, AddressField::Destination)
    }

    #[inline]
    fn address(&self, packet: &[u8], field: AddressField) -> IpAddr {
        let index = field as usize;
        if self.is_ipv4() {
            IpAddr::from(packet[IPV4_ADDRESSES].as_chunks::<4>().0[index])
        } else {
            IpAddr::from(packet[IPV6_ADDRESSES].as_chunks::<16>().0[index])
        }
    }

    /// Writes the ECN codepoint, and updates the IPv4 header checksum (RFC 1624).
    pub fn set_ecn(&self, packet: &mut [u8], ecn: Ecn) {
        if self.is_ipv4() {
            let before = u16::from_be_bytes([packet[0], packet[1]]);
            packet[1] = (packet[1] & !IPV4_ECN_MASK) | ecn as u8;
            let after = u16::from_be_bytes([packet[0], packet[1]]);

            let checksum = u16::from_be_bytes([packet[IPV4_CSUM.start], packet[IPV4_CSUM.start + 1]]);
            // RFC 1624, equation 3: HC' = ~(~HC + ~m + m').
            let sum = u32::from(!checksum) + u32::from(!before) + u32::from(after);
            packet[IPV4_CSUM].copy_from_slice(&(!fold(sum)).to_be_bytes());
        } else {
            packet[1] = (packet[1] & !IPV6_ECN_MASK) | ((ecn as u8) << IPV6_ECN_SHIFT);
        }
    }

    /// Writes the lengths in the IP and UDP headers and the IPv4 header checksum. The transport checksum gets
    /// the sum of the pseudo-header only, because the kernel adds the rest.
    pub fn fill_in_headers(&self, packet: &mut [u8]) {
        let transport_len = packet.len() - self.ip_len;
        if self.is_ipv4() {
            let packet_len = packet.len();
            packet[IPV4_TOTAL_LEN].copy_from_slice(&be16(packet_len));
            packet[IPV4_CSUM].copy_from_slice(&[0, 0]);
            let sum = fold(sum_words(&packet[..self.ip_len]));
            packet[IPV4_CSUM].copy_from_slice(&(!sum).to_be_bytes());
        } else {
            let payload_len = packet.len() - Ipv6Header::LEN;
            packet[IPV6_PAYLOAD_LEN].copy_from_slice(&be16(payload_len));
        }

        let (IpNumber(protocol), at) = match self.transport {
            Transport::Tcp => (IpNumber::TCP, self.ip_len + TCP_CSUM),
            Transport::Udp => {
                packet[self.ip_len + UDP_LEN_FIELD..][..2].copy_from_slice(&be16(transport_len));
                (IpNumber::UDP, self.ip_len + UDP_CSUM)
            }
            Transport::Other => return,
        };

        let addresses = if self.is_ipv4() { IPV4_ADDRESSES } else { IPV6_ADDRESSES };
        let len_word = u32::from(u16::from_be_bytes(be16(transport_len)));
        let sum = fold(sum_words(&packet[addresses]) + len_word + u32::from(protocol));
        packet[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    }
}

/// Computes a transport checksum that the kernel left to this program. For TCP and UDP, that is normally left
/// to the receiver, unless the packet is split into fragments.
///
/// The checksum's field already contains the sum of the pseudo-header. So it is the sum of all bytes from
/// `start`, where the transport header begins. The field is at `offset` in that header.
pub(crate) fn finish_checksum(packet: &mut [u8], start: usize, offset: usize) -> Result<(), MalformedPacket> {
    let at = start.checked_add(offset).ok_or(MalformedPacket)?;
    if start > packet.len() || at + 2 > packet.len() {
        return Err(MalformedPacket);
    }
    let sum = !fold(sum_words(&packet[start..]));
    // In UDP, zero means that there is no checksum. 0xffff is the same number in ones' complement.
    let sum = if sum == 0 && offset == UDP_CSUM { 0xffff } else { sum };
    packet[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    Ok(())
}

/// Encodes a length for a header field. Packets have at most 65,535 bytes.
#[expect(
    clippy::cast_possible_truncation,
    reason = "the receiving kernel drops a packet with a wrong length"
)]
const fn be16(len: usize) -> [u8; 2] {
    (len as u16).to_be_bytes()
}

#[cfg(test)]
mod tests;
