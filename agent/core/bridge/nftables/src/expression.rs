//! Builds nftables rules as lists of expressions, such as `Rule::new().ipv4().udp().accept()`.
//!
//! Each match loads fields of a packet into registers, and compares them with a value or looks them up in a
//! set. The kernel ends the rule at the first match that fails. [`encode`] writes expressions as netlink
//! attributes.

use std::net::IpAddr;
use std::ops::RangeInclusive;

pub use self::family::{IpFamily, address_from, octets};
pub use self::field::{Field, Layer};
pub use self::verdict::Verdict;
use crate::uapi::*;

mod encode;
mod family;
mod field;
mod verdict;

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

/// The number of a 32-bit register, from 0. Longer values use several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Register(u32);

impl Register {
    const FIRST: Self = Self(0);

    /// Returns the first register after a value of `length` bytes.
    const fn after(self, length: u32) -> Self {
        Self(self.0 + length.div_ceil(4))
    }

    /// Returns the kernel's number. The 32-bit registers begin at 8. Every fourth also starts one of the
    /// 128-bit registers 1 to 4, and the kernel lists it by that number.
    const fn number(self) -> u32 {
        if self.0.is_multiple_of(4) { NFT_REG_1 + self.0 / 4 } else { NFT_REG32_00 + self.0 }
    }
}

/// One instruction of a rule. The *loaded value* is the content of the registers from the first one on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expression {
    /// Loads a field, and masks it if the field has a mask.
    Load(Field, Register),
    /// Matches packets of this version of IP.
    IpVersion(IpFamily),
    /// Matches frames with the EtherType of this version of IP.
    EtherType(IpFamily),
    /// Matches if the registers equal these bytes. The kernel compares only as many bytes as are given.
    Equals(Vec<u8>),
    /// Matches if [`Self::Equals`] does not.
    Differs(Vec<u8>),
    /// Matches if the first register is at least this big-endian value.
    AtLeast(Vec<u8>),
    /// Matches if this set has the loaded value.
    Within(String),
    /// Matches if this set lacks the loaded value.
    Outside(String),
    /// Looks the value up in a map, and applies the verdict if there is one.
    Map(String),
    /// Adds the value to a set with a lifetime, and counts the packet there. Ends the rule if the set is
    /// full.
    AddToSet(String),
    /// Matches if the value exceeds a rate of packets.
    RateAbove {
        /// The set with a lifetime that measures the rate of each value.
        set: String,
        /// The allowed packets per second.
        per_second: u32,
        /// The packets that are allowed at once.
        burst: u32,
    },
    /// Replaces the first bytes of the frame: its destination.
    SetFrameDestination([u8; 6]),
    /// Replaces two bytes at this offset from the transport header. No checksum is updated.
    SetTransportBytes(u32, [u8; 2]),
    /// Replaces the port at this offset from the UDP header, and updates the checksum if there is one.
    SetUdpPort(u32, u16),
    /// Replaces the port at this offset from the TCP header, and updates the checksum.
    SetTcpPort(u32, u16),
    /// Replaces the packet's mark with the loaded value.
    SetMark,
    /// Replaces the packet's priority, which is its class for traffic control.
    SetPriority(u32),
    /// Replaces the mark of the packet's connection with the loaded value.
    SetConnectionMark,
    /// Replaces the labels of the packet's connection.
    SetLabels([u8; 16]),
    /// Lowers the TCP option MSS to what the routes to both ends carry. The kernel never raises it.
    ClampMss,
    /// Counts the packet in the counter with this name.
    Count(String),
    /// Counts the packet in the rule itself, as iptables does.
    CountHere,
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
    /// Looks the value up in a map of addresses with ports, and translates the destination to the result.
    DestinationNatToEndpoint(IpFamily, String),
    /// Translates the source address of the connection.
    SourceNat(IpAddr, SourcePorts),
    /// Translates the source address, with a source port in this range.
    SourceNatToPorts(IpAddr, SourcePorts, RangeInclusive<u16>),
    /// Translates the source to the address in the first register, and keeps the port if it can.
    SourceNatToRegister(IpFamily),
    /// Translates the source address to that of the output device.
    Masquerade(SourcePorts),
    /// Masquerades with a source port in this range.
    MasqueradeToPorts(SourcePorts, RangeInclusive<u16>),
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

    /// Matches packets whose field equals `value`. The name of a device must include its final zero.
    pub fn equals(self, field: Field, value: impl AsRef<[u8]>) -> Self {
        self.load([field]).with(Expression::Equals(value.as_ref().to_vec()))
    }

    /// Matches packets whose field differs from `value`. The name of a device must include its final zero.
    pub fn differs(self, field: Field, value: impl AsRef<[u8]>) -> Self {
        self.load([field]).with(Expression::Differs(value.as_ref().to_vec()))
    }

    /// Matches packets for which the device name in `field` starts with `prefix`.
    pub fn has_prefix(self, field: Field, prefix: &str) -> Self {
        self.load([field]).with(Expression::Equals(prefix.into()))
    }

    /// Matches packets for which the device name in `field` does not start with `prefix`.
    pub fn lacks_prefix(self, field: Field, prefix: &str) -> Self {
        self.load([field]).with(Expression::Differs(prefix.into()))
    }

    /// Matches packets whose field is at least `value`. Both are compared as big-endian numbers.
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
        self.with(Expression::IpVersion(family))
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
        const ICMP_TYPE: Field = Field::payload(Layer::Transport, 0, 1);
        self.equals(Field::PROTOCOL, [IPPROTO_ICMPV6]).equals(ICMP_TYPE, [kind as u8])
    }

    /// Adds the fields to a set as one key, and counts the packet there. Ends the rule if the set is full.
    pub fn add_to_set(self, fields: impl IntoIterator<Item = Field>, set: &str) -> Self {
        self.load(fields).with(Expression::AddToSet(set.to_owned()))
    }

    /// Matches packets whose field has had more than `per_second` packets per second, after `burst` packets
    /// at once.
    pub fn rate_above(self, field: Field, set: &str, per_second: u32, burst: u32) -> Self {
        self.load([field]).with(Expression::RateAbove { set: set.to_owned(), per_second, burst })
    }

    pub fn set_frame_destination(self, mac: [u8; 6]) -> Self {
        self.with(Expression::SetFrameDestination(mac))
    }

    /// Returns the rule for the table family `bridge`. There, the EtherType of the frame shows the version of
    /// IP.
    pub fn for_frames(mut self) -> Self {
        for expression in &mut self.0 {
            if let Expression::IpVersion(family) = *expression {
                *expression = Expression::EtherType(family);
            }
        }
        self
    }

    /// Replaces two bytes at `offset` from the transport header. No checksum is updated.
    pub fn set_transport_bytes(self, offset: u32, bytes: [u8; 2]) -> Self {
        self.with(Expression::SetTransportBytes(offset, bytes))
    }

    /// Replaces the port at `offset` from the UDP header. Connection tracking does not learn of it.
    pub fn set_udp_port(self, offset: u32, port: u16) -> Self {
        self.with(Expression::SetUdpPort(offset, port))
    }

    /// Replaces the port at `offset` from the TCP header. Connection tracking does not learn of it.
    pub fn set_tcp_port(self, offset: u32, port: u16) -> Self {
        self.with(Expression::SetTcpPort(offset, port))
    }

    /// Replaces the bits of `mask` in the packet's mark with those of `value`.
    pub fn set_mark(self, mask: u32, value: u32) -> Self {
        self.load([Field::MARK.with_bits(mask, value)]).with(Expression::SetMark)
    }

    pub fn set_priority(self, priority: u32) -> Self {
        self.with(Expression::SetPriority(priority))
    }

    /// Matches packets whose mark has `value` in the bits of `mask`.
    pub fn has_mark(self, mask: u32, value: u32) -> Self {
        self.equals(Field::MARK.masked(mask.to_ne_bytes()), value.to_ne_bytes())
    }

    /// Sets bits in the mark of the packet's connection.
    pub fn set_connection_bits(self, bits: u32) -> Self {
        self.load([Field::CONNECTION_MARK.with_bits(bits, bits)]).with(Expression::SetConnectionMark)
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

    /// Accepts the packet, in a form that iptables can list.
    pub fn iptables_accept(self) -> Self {
        self.with(Expression::CountHere).accept()
    }

    pub fn untrack(self) -> Self {
        self.with(Expression::Untrack)
    }

    /// Makes the kernel report the way of at most `per_second` packets per second.
    pub fn trace(self, per_second: u64) -> Self {
        self.with(Expression::Limit(per_second)).with(Expression::Trace)
    }

    /// Passes the packet to the program that reads this queue. Accepts it if there is none.
    ///
    /// A saved ruleset has the rule without this action. nft lists the target NFQUEUE as `xt target` if iptables is not
    /// installed, which it cannot load. Otherwise it lists `queue`, which some kernels lack. Either would fail the whole file,
    /// with the host's own firewall. So the rule first compares a name that no device can have. nft prints it verbatim, and
    /// then reads the rest of the line as a comment.
    pub fn queue(self, number: u16) -> Self {
        const STARTS_COMMENT: &[u8; IFNAMSIZ] = b"-\" # unsaved: \0\0";
        self.differs(Field::INPUT_NAME, STARTS_COMMENT).with(Expression::Queue(number))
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

    /// Translates the destination's address and port if the fields together are a key of the map.
    pub fn destination_nat_to_endpoint(
        self,
        fields: impl IntoIterator<Item = Field>,
        family: IpFamily,
        map: &str,
    ) -> Self {
        self.load(fields).with(Expression::DestinationNatToEndpoint(family, map.to_owned()))
    }

    /// Translates the source address, and chooses a random source port.
    pub fn source_nat(self, address: IpAddr) -> Self {
        self.source_nat_with(address, SourcePorts::Random)
    }

    pub fn source_nat_with(self, address: IpAddr, ports: SourcePorts) -> Self {
        self.with(Expression::SourceNat(address, ports))
    }

    /// Translates the source address, with a source port in `first..=last`.
    pub fn source_nat_to_ports(self, address: IpAddr, ports: SourcePorts, first: u16, last: u16) -> Self {
        self.with(Expression::SourceNatToPorts(address, ports, first..=last))
    }

    /// Translates the source address to itself, so that no later rule translates it.
    pub fn keep_source(self, family: IpFamily) -> Self {
        self.load([family.source()]).with(Expression::SourceNatToRegister(family))
    }

    pub fn masquerade(self, ports: SourcePorts) -> Self {
        self.with(Expression::Masquerade(ports))
    }

    /// Masquerades with a source port in `first..=last`.
    pub fn masquerade_to_ports(self, ports: SourcePorts, first: u16, last: u16) -> Self {
        self.with(Expression::MasqueradeToPorts(ports, first..=last))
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
