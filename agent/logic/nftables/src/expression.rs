//! Builds nftables rules as lists of expressions, such as `Rule::new().ipv4().udp().accept()`.
//!
//! Each match loads fields of a packet into registers, and compares them with a value or looks them up in a set. The
//! kernel ends the rule at the first match that fails. [`encode`] writes expressions as netlink attributes.

use std::cmp::Ordering;
use std::net::IpAddr;

use crate::message::{Message, each_attribute};
use crate::uapi::*;

mod encode;

/// A version of IP. Rules that apply to both are written once, in a loop over the versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpFamily {
    /// Returns the family of an address.
    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns IPv4, and then IPv6 if it is wanted.
    pub const fn enabled(has_ipv6: bool) -> &'static [Self] {
        if has_ipv6 { &[Self::V4, Self::V6] } else { &[Self::V4] }
    }

    /// Returns the kernel's number (`NFPROTO_…`, which equals `AF_…`).
    pub const fn number(self) -> u8 {
        match self {
            Self::V4 => NFPROTO_IPV4,
            Self::V6 => NFPROTO_IPV6,
        }
    }

    /// Returns the source address of a packet.
    pub const fn source(self) -> Field {
        match self {
            Self::V4 => Field::IPV4_SOURCE,
            Self::V6 => Field::IPV6_SOURCE,
        }
    }

    /// Returns the destination address of a packet.
    pub const fn destination(self) -> Field {
        match self {
            Self::V4 => Field::IPV4_DESTINATION,
            Self::V6 => Field::IPV6_DESTINATION,
        }
    }
}

/// Returns an address as packets and sets have it.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Reads what [`octets`] returns. `None` for other lengths.
pub fn address_from(octets: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()
}

/// The messages of neighbour discovery (RFC 4861).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the RFC")]
pub enum Icmpv6 {
    RouterSolicitation = 133,
    RouterAdvertisement = 134,
    NeighbourSolicitation = 135,
    NeighbourAdvertisement = 136,
    Redirect = 137,
}

/// A part of a packet, or metadata of the packet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Field {
    source: Source,
    length: u32,
    /// The bits to keep, and the bits to invert after that.
    mask: Option<(Vec<u8>, Vec<u8>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// A `meta` key (`NFT_META_…`).
    Meta(u32),
    Payload(Layer, u32),
    /// The type of the destination address in the routing table.
    DestinationType,
    /// A property of the packet's connection (`NFT_CT_…`).
    Connection(u32),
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
    pub const FAMILY: Self = Self::meta(NFT_META_NFPROTO, 1);
    pub const PROTOCOL: Self = Self::meta(NFT_META_L4PROTO, 1);
    /// The type of the frame's destination (`PACKET_…`). 0 is a unicast frame to this host.
    pub const PACKET_TYPE: Self = Self::meta(NFT_META_PKTTYPE, 1);
    /// The group of the input device (host byte order).
    pub const INPUT_GROUP: Self = Self::meta(NFT_META_IIFGROUP, 4);
    /// The group of the output device (host byte order).
    pub const OUTPUT_GROUP: Self = Self::meta(NFT_META_OIFGROUP, 4);
    /// The type of the destination address (`RTN_…`, host byte order).
    pub const DESTINATION_TYPE: Self = Self { source: Source::DestinationType, length: 4, mask: None };
    /// Flags for the state of the packet's connection (host byte order).
    pub const CONNECTION_STATE: Self =
        Self { source: Source::Connection(NFT_CT_STATE), length: 4, mask: None };
    /// 0 for a packet of the connection's client, 1 for a reply. The rule ends if the packet is not tracked.
    pub const CONNECTION_DIRECTION: Self =
        Self { source: Source::Connection(NFT_CT_DIRECTION), length: 1, mask: None };
    /// Flags for what has happened to the connection (`IPS_…`, host byte order). The rule ends if the packet is not tracked.
    pub const CONNECTION_STATUS: Self =
        Self { source: Source::Connection(NFT_CT_STATUS), length: 4, mask: None };
    /// The labels of the packet's connection, one bit each (host byte order).
    pub const CONNECTION_LABELS: Self =
        Self { source: Source::Connection(NFT_CT_LABELS), length: 16, mask: None };
    /// The port 0, for packets without ports.
    pub const NO_PORT: Self = Self { source: Source::Zero, length: 2, mask: None };

    const fn meta(key: u32, length: u32) -> Self {
        Self { source: Source::Meta(key), length, mask: None }
    }

    /// Returns a field of `length` bytes in the packet.
    pub const fn payload(layer: Layer, offset: u32, length: u32) -> Self {
        Self { source: Source::Payload(layer, offset), length, mask: None }
    }

    /// Clears the bits that are not in `mask`, which is as long as the field.
    pub fn masked(mut self, mask: impl AsRef<[u8]>) -> Self {
        self.mask = Some((mask.as_ref().to_vec(), vec![0; mask.as_ref().len()]));
        self
    }

    /// Sets the bits that are in `bits`, which is as long as the field.
    pub fn filled(mut self, bits: &[u8]) -> Self {
        self.mask = Some((bits.iter().map(|byte| !byte).collect(), bits.to_vec()));
        self
    }

    /// Prepares a match of a prefix: returns the field and `value`, both reduced to their first `bits`. A prefix of whole bytes
    /// shortens the field, and any other masks it.
    pub fn leading(mut self, value: &[u8], bits: u8) -> (Self, Vec<u8>) {
        let whole = usize::from(bits / 8);
        let rest = bits % 8;
        if rest == 0 && whole > 0 {
            self.length = u32::from(bits / 8);
            return (self, value.iter().take(whole).copied().collect());
        }
        let mask = (0..value.len()).map(|index| match index.cmp(&whole) {
            Ordering::Less => u8::MAX,
            Ordering::Equal => !(u8::MAX >> rest),
            Ordering::Greater => 0,
        });
        let mask: Vec<u8> = mask.collect();
        let value = value.iter().zip(&mask).map(|(byte, mask)| byte & mask).collect();
        (self.masked(mask), value)
    }
}

/// The number of a 32-bit register, from 0. Longer values use several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Register(u32);

impl Register {
    const FIRST: Self = Self(0);

    /// Returns the first register after a value of `length` bytes.
    const fn after(self, length: u32) -> Self {
        Self(self.0 + length.div_ceil(4))
    }

    /// Returns the kernel's number. The 32-bit registers begin at 8. Every fourth also starts one of the 128-bit registers 1 to
    /// 4, and the kernel lists it by that number.
    const fn number(self) -> u32 {
        if self.0.is_multiple_of(4) { NFT_REG_1 + self.0 / 4 } else { NFT_REG32_00 + self.0 }
    }
}

/// The decision about a packet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The packet passes this base chain.
    Accept,
    /// The packet is dropped.
    Drop,
    /// Another chain decides.
    Goto(String),
    /// Another chain decides. If it does not, the next rule follows.
    Jump(String),
    /// The packet returns to the chain that jumped to this one.
    Return,
}

impl Verdict {
    pub(crate) fn encode(&self, data: &mut Message) {
        let (code, chain) = match self {
            Self::Accept => (NF_ACCEPT, None),
            Self::Drop => (NF_DROP, None),
            Self::Goto(chain) => (NFT_GOTO, Some(chain)),
            Self::Jump(chain) => (NFT_JUMP, Some(chain)),
            Self::Return => (NFT_RETURN, None),
        };
        data.nest(NFTA_DATA_VERDICT, |verdict| {
            verdict.number(NFTA_VERDICT_CODE, code);
            if let Some(chain) = chain {
                verdict.text(NFTA_VERDICT_CHAIN, chain);
            }
        });
    }

    /// Reads a verdict. `None` for the other kinds of verdicts.
    pub(crate) fn decode(list: &[u8]) -> Option<Self> {
        let mut code = None;
        let mut chain = None;
        for (kind, value) in each_attribute(list) {
            match kind {
                NFTA_VERDICT_CODE => code = value.try_into().ok().map(u32::from_be_bytes),
                NFTA_VERDICT_CHAIN => {
                    chain = Some(String::from_utf8_lossy(value).trim_end_matches('\0').to_owned())
                }
                _ => {}
            }
        }
        match code? {
            NF_ACCEPT => Some(Self::Accept),
            NF_DROP => Some(Self::Drop),
            NFT_GOTO => chain.map(Self::Goto),
            NFT_JUMP => chain.map(Self::Jump),
            NFT_RETURN => Some(Self::Return),
            _ => None,
        }
    }
}

/// One instruction of a rule. The *loaded value* is the content of the registers from the first one on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expression {
    /// Loads a field, and masks it if the field has a mask.
    Load(Field, Register),
    /// Matches if the loaded value starts with these bytes.
    Equals(Vec<u8>),
    /// Matches if the loaded value does not start with these bytes.
    Differs(Vec<u8>),
    /// Matches if the first register is at least this big-endian value.
    AtLeast(Vec<u8>),
    /// Matches if this set has the loaded value.
    Within(String),
    /// Matches if this set lacks the loaded value.
    Outside(String),
    /// Looks the value up in a map, and applies the verdict if there is one.
    Map(String),
    /// Adds the value to a set with a lifetime, and counts the packet there. Ends the rule if the set is full.
    AddToSet(String),
    /// Matches if the value has had more than the first number of packets per second, after a burst of the second number. A set
    /// with a lifetime counts them.
    RateAbove(String, u32, u32),
    /// Replaces the first bytes of the frame: its destination.
    SetFrameDestination([u8; 6]),
    /// Replaces the labels of the packet's connection.
    SetLabels([u8; 16]),
    /// Lowers the TCP option MSS to what the routes to both ends carry. The kernel never raises it.
    ClampMss,
    /// Counts the packet in the counter with this name.
    Count(String),
    /// Counts the packet in the rule itself, as iptables does.
    CountHere,
    /// A comment of iptables, which is a match that always succeeds.
    Comment(String),
    /// Exempts the packet from connection tracking.
    Untrack,
    /// Matches at most this number of packets per second.
    Limit(u64),
    /// Makes the kernel report the packet's way through all later chains ([`crate::TraceEvent`]).
    Trace,
    /// Passes the packet to the program that reads this queue. Accepts it if there is none.
    Queue(u16),
    /// Translates the destination address of the connection, and keeps the port.
    DestinationNat(IpAddr),
    /// Looks the value up in a map of addresses, and translates the destination to the result.
    DestinationNatByMap(IpFamily, String),
    /// Translates the source address of the connection.
    SourceNat(IpAddr),
    /// Translates the source to the IPv4 address in the first register, and keeps the port if it can.
    SourceNatToRegister,
    /// Translates the source address to that of the output device.
    Masquerade(SourcePorts),
    /// Masquerades with a source port from the first to the last one.
    MasqueradeToPorts(SourcePorts, u16, u16),
    /// Ends the rule with a verdict.
    Verdict(Verdict),
}

/// How masquerading chooses the source port of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourcePorts {
    /// It keeps the port if that is allowed and free.
    Keep,
    /// It always takes a random port.
    Random,
}

/// A rule: matches, and an action for packets that pass all of them. Each method appends an expression.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Rule(Vec<Expression>);

#[expect(missing_docs, reason = "the others are named after what they append")]
impl Rule {
    /// Starts a rule that matches all packets.
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Returns the expressions in order.
    pub fn expressions(&self) -> &[Expression] {
        &self.0
    }

    fn with(mut self, expression: Expression) -> Self {
        self.0.push(expression);
        self
    }

    fn load(mut self, fields: impl IntoIterator<Item = Field>) -> Self {
        let mut register = Register::FIRST;
        for field in fields {
            let next = register.after(field.length);
            self.0.push(Expression::Load(field, register));
            register = next;
        }
        self
    }

    /// Matches packets whose field starts with `value`.
    pub fn equals(self, field: Field, value: impl AsRef<[u8]>) -> Self {
        self.load([field]).with(Expression::Equals(value.as_ref().to_vec()))
    }

    /// Matches packets whose field does not start with `value`.
    pub fn differs(self, field: Field, value: impl AsRef<[u8]>) -> Self {
        self.load([field]).with(Expression::Differs(value.as_ref().to_vec()))
    }

    pub fn at_least(self, field: Field, value: impl AsRef<[u8]>) -> Self {
        self.load([field]).with(Expression::AtLeast(value.as_ref().to_vec()))
    }

    /// Matches packets whose fields together are an element of the set.
    pub fn within(self, fields: impl IntoIterator<Item = Field>, set: &str) -> Self {
        self.load(fields).with(Expression::Within(set.to_owned()))
    }

    /// Matches packets whose fields together are not an element of the set.
    pub fn outside(self, fields: impl IntoIterator<Item = Field>, set: &str) -> Self {
        self.load(fields).with(Expression::Outside(set.to_owned()))
    }

    /// Matches packets of one version of IP.
    pub fn ip(self, family: IpFamily) -> Self {
        self.equals(Field::FAMILY, [family.number()])
    }

    pub fn ipv4(self) -> Self {
        self.ip(IpFamily::V4)
    }

    pub fn ipv6(self) -> Self {
        self.ip(IpFamily::V6)
    }

    pub fn tcp(self) -> Self {
        self.equals(Field::PROTOCOL, [IPPROTO_TCP])
    }

    pub fn udp(self) -> Self {
        self.equals(Field::PROTOCOL, [IPPROTO_UDP])
    }

    pub fn icmp(self) -> Self {
        self.equals(Field::PROTOCOL, [IPPROTO_ICMP])
    }

    /// Matches ICMPv6 messages of one type.
    pub fn icmpv6(self, kind: Icmpv6) -> Self {
        self.equals(Field::PROTOCOL, [IPPROTO_ICMPV6])
            .equals(Field::payload(Layer::Transport, 0, 1), [kind as u8])
    }

    pub fn add_to_set(self, fields: impl IntoIterator<Item = Field>, set: &str) -> Self {
        self.load(fields).with(Expression::AddToSet(set.to_owned()))
    }

    /// Matches packets whose field has had more than `per_second` packets per second, after `burst` packets at once.
    pub fn rate_above(self, field: Field, set: &str, per_second: u32, burst: u32) -> Self {
        self.load([field]).with(Expression::RateAbove(set.to_owned(), per_second, burst))
    }

    pub fn set_frame_destination(self, mac: [u8; 6]) -> Self {
        self.with(Expression::SetFrameDestination(mac))
    }

    /// Returns the rule for the table family `bridge`. There, the EtherType of the frame shows the version of IP.
    pub fn for_frames(mut self) -> Self {
        const ETHER_TYPE: Field = Field::payload(Layer::Link, 12, 2);
        let mut follows_family = false;
        for expression in &mut self.0 {
            if follows_family && let Expression::Equals(value) | Expression::Differs(value) = expression {
                let ether_type = if *value == [NFPROTO_IPV4] { ETH_P_IP } else { ETH_P_IPV6 };
                *value = ether_type.to_be_bytes().to_vec();
            }
            follows_family = *expression == Expression::Load(Field::FAMILY, Register::FIRST);
            if follows_family {
                *expression = Expression::Load(ETHER_TYPE, Register::FIRST);
            }
        }
        self
    }

    pub fn set_labels(self, labels: [u8; 16]) -> Self {
        self.with(Expression::SetLabels(labels))
    }

    /// Lowers the MSS in both segments that open a TCP connection.
    pub fn clamp_mss(self) -> Self {
        const SYN: u8 = 0x02;
        const RST: u8 = 0x04;
        self.tcp().equals(Field::TCP_FLAGS.masked([SYN | RST]), [SYN]).with(Expression::ClampMss)
    }

    pub fn count(self, counter: &str) -> Self {
        self.with(Expression::Count(counter.to_owned()))
    }

    /// Accepts the packet, in a form that iptables can list. The comment has at most 255 bytes.
    pub fn iptables_accept(self, comment: &str) -> Self {
        self.with(Expression::Comment(comment.to_owned())).with(Expression::CountHere).accept()
    }

    pub fn untrack(self) -> Self {
        self.with(Expression::Untrack)
    }

    /// Makes the kernel report the way of at most `per_second` packets per second.
    pub fn trace(self, per_second: u64) -> Self {
        self.with(Expression::Limit(per_second)).with(Expression::Trace)
    }

    /// Passes the packet to the program that reads this queue. Accepts it if there is none.
    pub fn queue(self, number: u16) -> Self {
        self.with(Expression::Queue(number))
    }

    /// Applies the map's verdict for the field, if there is one.
    pub fn map(self, field: Field, map: &str) -> Self {
        self.load([field]).with(Expression::Map(map.to_owned()))
    }

    pub fn destination_nat(self, address: IpAddr) -> Self {
        self.with(Expression::DestinationNat(address))
    }

    /// Translates the destination if it is a key of the map.
    pub fn destination_nat_by_map(self, family: IpFamily, map: &str) -> Self {
        self.load([family.destination()]).with(Expression::DestinationNatByMap(family, map.to_owned()))
    }

    pub fn source_nat(self, address: IpAddr) -> Self {
        self.with(Expression::SourceNat(address))
    }

    /// Translates the source address to itself, so that no later rule translates it.
    pub fn keep_ipv4_source(self) -> Self {
        self.load([Field::IPV4_SOURCE]).with(Expression::SourceNatToRegister)
    }

    pub fn masquerade(self, ports: SourcePorts) -> Self {
        self.with(Expression::Masquerade(ports))
    }

    pub fn masquerade_to_ports(self, ports: SourcePorts, first: u16, last: u16) -> Self {
        self.with(Expression::MasqueradeToPorts(ports, first, last))
    }

    pub fn accept(self) -> Self {
        self.verdict(Verdict::Accept)
    }

    pub fn drop(self) -> Self {
        self.verdict(Verdict::Drop)
    }

    /// Continues in another chain.
    pub fn goto(self, chain: &str) -> Self {
        self.verdict(Verdict::Goto(chain.to_owned()))
    }

    pub fn verdict(self, verdict: Verdict) -> Self {
        self.with(Expression::Verdict(verdict))
    }
}
