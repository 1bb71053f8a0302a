//! The fields of a packet and its metadata that a rule can load.

use crate::uapi::*;

/// A part of a packet, or metadata of the packet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Field {
    pub(super) source: Source,
    pub(super) length: u32,
    pub(super) mask: Option<Mask>,
}

/// Turns a loaded value into `value & keep ^ invert`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mask {
    pub(super) keep: Vec<u8>,
    pub(super) invert: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// A `meta` key (`NFT_META_…`).
    Meta(u32),
    /// Bytes of the packet, at an offset from the start of a header.
    Payload(Layer, u32),
    /// The type of an address (`NFTA_FIB_F_…`) in the routing table.
    AddressType(u32),
    /// A property of the packet's connection (`NFT_CT_…`).
    Connection(u32),
    /// A property of the first packet of that connection, before any translation (`NFT_CT_…`).
    Original(u32),
    /// A property of the packet's route (`NFT_RT_…`).
    Route(u32),
    /// A constant with all bits cleared.
    Zero,
}

/// The header from which a payload's offset counts (`NFT_PAYLOAD_…`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Layer {
    /// The Ethernet header.
    Link = NFT_PAYLOAD_LL_HEADER,
    /// The IP or ARP header.
    Network = NFT_PAYLOAD_NETWORK_HEADER,
    /// The UDP, TCP or ICMP header.
    Transport = NFT_PAYLOAD_TRANSPORT_HEADER,
}

#[expect(missing_docs, reason = "the names explain the other fields")]
impl Field {
    /// The packet's mark (host byte order).
    pub const MARK: Self = Self::meta(NFT_META_MARK, 4);
    /// The index of the input device (host byte order). 0 for the node's own packets.
    pub const INPUT_INDEX: Self = Self::meta(NFT_META_IIF, 4);
    /// The name of the input device, padded to 16 bytes.
    pub const INPUT_NAME: Self = Self::meta(NFT_META_IIFNAME, 16);
    /// The name of the output device, padded to 16 bytes.
    pub const OUTPUT_NAME: Self = Self::meta(NFT_META_OIFNAME, 16);
    /// The hardware type of the input device (host byte order).
    pub const INPUT_TYPE: Self = Self::meta(NFT_META_IIFTYPE, 2);
    pub const IPV4_SOURCE: Self = Self::payload(Layer::Network, 12, 4);
    pub const IPV4_DESTINATION: Self = Self::payload(Layer::Network, 16, 4);
    pub const IPV6_SOURCE: Self = Self::payload(Layer::Network, 8, 16);
    pub const IPV6_DESTINATION: Self = Self::payload(Layer::Network, 24, 16);
    /// The source port of TCP, UDP and SCTP.
    pub const SOURCE_PORT: Self = Self::payload(Layer::Transport, 0, 2);
    /// The destination port of TCP, UDP and SCTP.
    pub const DESTINATION_PORT: Self = Self::payload(Layer::Transport, 2, 2);
    pub(crate) const TCP_FLAGS: Self = Self::payload(Layer::Transport, 13, 1);
    /// The protocol family (IPv4 or IPv6).
    pub(super) const FAMILY: Self = Self::meta(NFT_META_NFPROTO, 1);
    pub(super) const ETHER_TYPE: Self = Self::payload(Layer::Link, 12, 2);
    /// The EtherType of the packet's protocol, also if the packet has no frame.
    pub const NETWORK_PROTOCOL: Self = Self::meta(NFT_META_PROTOCOL, 2);
    pub const PROTOCOL: Self = Self::meta(NFT_META_L4PROTO, 1);
    /// The type of the frame's destination (`PACKET_…`). 0 is a unicast frame to this host.
    pub const PACKET_TYPE: Self = Self::meta(NFT_META_PKTTYPE, 1);
    /// The group of the input device (host byte order).
    pub const INPUT_GROUP: Self = Self::meta(NFT_META_IIFGROUP, 4);
    /// The group of the output device (host byte order).
    pub const OUTPUT_GROUP: Self = Self::meta(NFT_META_OIFGROUP, 4);
    /// The type of the destination address (`RTN_…`, host byte order).
    pub const DESTINATION_TYPE: Self = Self::address_type(NFTA_FIB_F_DADDR);
    /// The same for the source address.
    pub const SOURCE_TYPE: Self = Self::address_type(NFTA_FIB_F_SADDR);
    /// Flags for the state of the packet's connection (host byte order).
    pub const CONNECTION_STATE: Self = Self::connection(NFT_CT_STATE, 4);
    /// 0 for a packet of the connection's client, 1 for a reply. The rule ends if the packet is not tracked.
    pub const CONNECTION_DIRECTION: Self = Self::connection(NFT_CT_DIRECTION, 1);
    /// Flags for what has happened to the connection (`IPS_…`, host byte order). The rule ends if the packet
    /// is not tracked.
    pub const CONNECTION_STATUS: Self = Self::connection(NFT_CT_STATUS, 4);
    /// The mark of the packet's connection (host byte order). The rule ends if the packet is not tracked.
    pub const CONNECTION_MARK: Self = Self::connection(NFT_CT_MARK, 4);
    /// The destination of the packet's connection before DNAT. The rule ends if the packet is not tracked.
    pub const ORIGINAL_IPV4_DESTINATION: Self =
        Self { source: Source::Original(NFT_CT_DST_IP), length: 4, mask: None };
    pub const ORIGINAL_IPV6_DESTINATION: Self =
        Self { source: Source::Original(NFT_CT_DST_IP6), length: 16, mask: None };
    /// The labels of the packet's connection, one bit each (host byte order).
    pub const CONNECTION_LABELS: Self = Self::connection(NFT_CT_LABELS, 16);
    /// The router to which a packet is sent, or its destination if there is none. Known only after routing.
    pub const IPV4_NEXT_HOP: Self = Self { source: Source::Route(NFT_RT_NEXTHOP4), length: 4, mask: None };
    pub const IPV6_NEXT_HOP: Self = Self { source: Source::Route(NFT_RT_NEXTHOP6), length: 16, mask: None };
    /// The port 0, for packets without ports.
    pub const NO_PORT: Self = Self { source: Source::Zero, length: 2, mask: None };

    const fn meta(key: u32, length: u32) -> Self {
        Self { source: Source::Meta(key), length, mask: None }
    }

    const fn address_type(address: u32) -> Self {
        Self { source: Source::AddressType(address), length: 4, mask: None }
    }

    const fn connection(key: u32, length: u32) -> Self {
        Self { source: Source::Connection(key), length, mask: None }
    }

    /// Returns a field of `length` bytes in the packet.
    pub const fn payload(layer: Layer, offset: u32, length: u32) -> Self {
        Self { source: Source::Payload(layer, offset), length, mask: None }
    }

    /// Clears the bits that are not in `mask`, which must be as long as the field. Replaces an earlier mask.
    pub fn masked(mut self, mask: impl AsRef<[u8]>) -> Self {
        let mask = mask.as_ref();
        self.mask = Some(Mask { keep: mask.to_vec(), invert: vec![0; mask.len()] });
        self
    }

    /// Sets the bits that are in `bits`, which must be as long as the field. Replaces an earlier mask.
    pub fn filled(mut self, bits: &[u8]) -> Self {
        let keep = bits.iter().map(|byte| !byte).collect();
        self.mask = Some(Mask { keep, invert: bits.to_vec() });
        self
    }

    /// Replaces the bits of `mask` in a number with those of `value`.
    pub(super) fn with_bits(mut self, mask: u32, value: u32) -> Self {
        self.mask = Some(Mask { keep: (!mask).to_ne_bytes().to_vec(), invert: value.to_ne_bytes().to_vec() });
        self
    }

    /// Prepares a match of a prefix: returns the field and `value`, both reduced to their first `bits`. A
    /// prefix of whole bytes shortens the field, as nft does. Any other masks it.
    ///
    /// The field must be a payload without a mask, and `value` must have at least `bits` bits.
    pub fn leading(mut self, value: &[u8], bits: u8) -> (Self, Vec<u8>) {
        // The kernel refuses a load of zero bytes, so the empty prefix needs a mask.
        if bits > 0 && bits.is_multiple_of(8) {
            let bytes = bits / 8;
            self.length = bytes.into();
            return (self, value.iter().take(bytes.into()).copied().collect());
        }

        let mask = prefix_mask(value.len(), bits);
        let value = value.iter().zip(&mask).map(|(byte, mask)| byte & mask).collect();
        (self.masked(mask), value)
    }
}

/// Returns `length` bytes in which only the first `bits` are set.
fn prefix_mask(length: usize, bits: u8) -> Vec<u8> {
    let mut mask = vec![u8::MAX; usize::from(bits / 8)];
    mask.push(!(u8::MAX >> (bits % 8)));
    mask.resize(length, 0);
    mask
}
