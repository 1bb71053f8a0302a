//! The virtio header before each packet of a TUN device with `IFF_VNET_HDR` (linux/virtio_net.h).
//!
//! It says which offloads are still to be done for the packet: segmentation (`gso_*`) and the transport
//! checksum (`csum_*`). Numbers are in the byte order of the machine.

/// Length of the header.
pub const VNET_LEN: usize = 10;

const NEEDS_CSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const GSO_UDP_L4: u8 = 5;

/// The kind of a GSO packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[expect(missing_docs, reason = "the names explain the other variants")]
pub enum Gso {
    /// A single packet.
    #[default]
    None,
    TcpV4,
    TcpV6,
    /// UDP over IPv4 or IPv6.
    Udp,
}

/// The header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VnetHeader {
    /// Whether the transport checksum is missing. Its field then contains the sum of the pseudo-header.
    pub needs_csum: bool,
    /// The kind of the packet.
    pub gso: Gso,
    /// Length of all headers of the packet. Only a hint, so this crate does not read it.
    pub header_len: u16,
    /// Payload bytes per segment.
    pub gso_size: u16,
    /// Where the transport header starts in the packet.
    pub csum_start: u16,
    /// Where the checksum is in the transport header.
    pub csum_offset: u16,
}

/// The kernel used a kind of GSO packet that this program does not enable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown kind of GSO packet")]
pub struct UnknownGso;

impl VnetHeader {
    /// Parses the header.
    ///
    /// # Errors
    /// Returns an error if the kind of GSO packet is unknown.
    #[inline]
    pub const fn parse(bytes: &[u8; VNET_LEN]) -> Result<Self, UnknownGso> {
        let [flags, gso, h0, h1, g0, g1, s0, s1, o0, o1] = *bytes;
        let gso = match gso {
            GSO_NONE => Gso::None,
            GSO_TCPV4 => Gso::TcpV4,
            GSO_TCPV6 => Gso::TcpV6,
            GSO_UDP_L4 => Gso::Udp,
            _ => return Err(UnknownGso),
        };
        Ok(Self {
            needs_csum: flags & NEEDS_CSUM != 0,
            gso,
            header_len: u16::from_ne_bytes([h0, h1]),
            gso_size: u16::from_ne_bytes([g0, g1]),
            csum_start: u16::from_ne_bytes([s0, s1]),
            csum_offset: u16::from_ne_bytes([o0, o1]),
        })
    }

    /// Encodes the header.
    #[inline]
    pub const fn to_bytes(self) -> [u8; VNET_LEN] {
        let [h0, h1] = self.header_len.to_ne_bytes();
        let [g0, g1] = self.gso_size.to_ne_bytes();
        let [s0, s1] = self.csum_start.to_ne_bytes();
        let [o0, o1] = self.csum_offset.to_ne_bytes();
        let gso = match self.gso {
            Gso::None => GSO_NONE,
            Gso::TcpV4 => GSO_TCPV4,
            Gso::TcpV6 => GSO_TCPV6,
            Gso::Udp => GSO_UDP_L4,
        };
        [if self.needs_csum { NEEDS_CSUM } else { 0 }, gso, h0, h1, g0, g1, s0, s1, o0, o1]
    }
}
