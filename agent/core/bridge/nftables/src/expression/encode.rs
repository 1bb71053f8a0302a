//! Writes the expressions of a rule as netlink attributes.
//!
//! The kernel knows each kind of expression by a name, such as `cmp`, and has an enum with its attributes.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::field::{Mask, Source};
use super::{Expression, Field, IpFamily, Layer, Register, SourcePorts, octets};
use crate::message::Message;
use crate::uapi::*;

/// The kernel's number of the first register for values.
const FIRST_REGISTER: u32 = Register::FIRST.number();
/// The MSS has two bytes, and follows the kind and the length of its TCP option (RFC 9293).
const MSS_OFFSET: u32 = 2;
const MSS_LEN: u32 = 2;
/// The revision of the target NFQUEUE that takes a `struct xt_NFQ_info_v3`.
const NFQUEUE_REVISION: u32 = 3;
/// The attributes that update the checksum of TCP, which is at the offset 16.
const TCP_CHECKSUM: &[(u16, u32)] =
    &[(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET), (NFTA_PAYLOAD_CSUM_OFFSET, 16)];
/// The same for UDP. Only this form keeps the value 0, which means that the datagram has no checksum.
const UDP_CHECKSUM: &[(u16, u32)] = &[(NFTA_PAYLOAD_CSUM_FLAGS, NFT_PAYLOAD_L4CSUM_PSEUDOHDR)];

impl Expression {
    pub(crate) fn encode(&self, list: &mut Message) {
        match self {
            Self::Load(field, register) => load(list, field, *register),
            Self::IpVersion(family) => match_field(list, &Field::FAMILY, &[family.number()]),
            Self::EtherType(IpFamily::V4) => match_field(list, &Field::ETHER_TYPE, &ETH_P_IP.to_be_bytes()),
            Self::EtherType(IpFamily::V6) => match_field(list, &Field::ETHER_TYPE, &ETH_P_IPV6.to_be_bytes()),
            Self::Equals(value) => compare(list, NFT_CMP_EQ, value),
            Self::Differs(value) => compare(list, NFT_CMP_NEQ, value),
            Self::AtLeast(value) => compare(list, NFT_CMP_GTE, value),
            Self::Within(set) => look_up(list, set, Lookup::MatchIfFound),
            Self::Outside(set) => look_up(list, set, Lookup::MatchIfMissing),
            Self::Map(map) => look_up(list, map, Lookup::LoadInto(NFT_REG_VERDICT)),
            Self::AddToSet(set) => update_set(list, set, "counter", |_| {}),
            Self::RateAbove { set, per_second, burst } => update_set(list, set, "limit", |data| {
                rate(data, (*per_second).into());
                data.number(NFTA_LIMIT_BURST, *burst);
                data.number(NFTA_LIMIT_FLAGS, NFT_LIMIT_F_INV);
            }),
            Self::SetFrameDestination(mac) => set_payload(list, Layer::Link, 0, mac, &[]),
            Self::SetTransportBytes(offset, bytes) => {
                set_payload(list, Layer::Transport, *offset, bytes, &[])
            }
            Self::SetUdpPort(offset, port) => {
                set_payload(list, Layer::Transport, *offset, &port.to_be_bytes(), UDP_CHECKSUM)
            }
            Self::SetTcpPort(offset, port) => {
                set_payload(list, Layer::Transport, *offset, &port.to_be_bytes(), TCP_CHECKSUM)
            }
            Self::SetMark => append(list, "meta", |data| {
                data.number(NFTA_META_KEY, NFT_META_MARK);
                data.number(NFTA_META_SREG, FIRST_REGISTER);
            }),
            Self::SetPriority(priority) => {
                load_constant(list, Register::FIRST, &priority.to_ne_bytes());
                append(list, "meta", |data| {
                    data.number(NFTA_META_KEY, NFT_META_PRIORITY);
                    data.number(NFTA_META_SREG, FIRST_REGISTER);
                });
            }
            Self::SetConnectionMark => append(list, "ct", |data| {
                data.number(NFTA_CT_KEY, NFT_CT_MARK);
                data.number(NFTA_CT_SREG, FIRST_REGISTER);
            }),
            Self::SetLabels(labels) => set_labels(list, labels),
            Self::ClampMss => clamp_mss(list),
            Self::Count(counter) => append(list, "objref", |data| {
                data.number(NFTA_OBJREF_IMM_TYPE, NFT_OBJECT_COUNTER);
                data.text(NFTA_OBJREF_IMM_NAME, counter);
            }),
            Self::CountHere => append(list, "counter", |_| {}),
            // This expression has no attributes, so it needs no `NFTA_EXPR_DATA`.
            Self::Untrack => list.nest(NFTA_LIST_ELEM, |item| item.text(NFTA_EXPR_NAME, "notrack")),
            Self::Limit(per_second) => append(list, "limit", |data| rate(data, *per_second)),
            Self::Trace => trace(list),
            Self::Queue(number) => queue(list, *number),
            Self::DestinationNat(address) => {
                load_constant(list, Register::FIRST, &octets(*address));
                nat(list, NFT_NAT_DNAT, IpFamily::of(*address), SourcePorts::Keep);
            }
            Self::DestinationNatByMap(family, map) => {
                look_up(list, map, Lookup::LoadInto(FIRST_REGISTER));
                nat(list, NFT_NAT_DNAT, *family, SourcePorts::Keep);
            }
            Self::DestinationNatToEndpoint(family, map) => {
                look_up(list, map, Lookup::LoadInto(FIRST_REGISTER));
                nat_to_endpoint(list, *family);
            }
            Self::SourceNat(address, ports) => {
                load_constant(list, Register::FIRST, &octets(*address));
                nat(list, NFT_NAT_SNAT, IpFamily::of(*address), *ports);
            }
            Self::SourceNatToPorts(address, choice, ports) => {
                source_nat_to_ports(list, *address, *choice, ports)
            }
            Self::SourceNatToRegister(family) => nat(list, NFT_NAT_SNAT, *family, SourcePorts::Keep),
            Self::Masquerade(ports) => {
                append(list, "masq", |data| data.number(NFTA_MASQ_FLAGS, nat_flags(*ports)))
            }
            Self::MasqueradeToPorts(choice, ports) => masquerade_to_ports(list, *choice, ports),
            Self::Verdict(verdict) => append(list, "immediate", |data| {
                data.number(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT);
                data.nest(NFTA_IMMEDIATE_DATA, |data| verdict.encode(data));
            }),
        }
    }
}

/// Appends an expression of the kernel to a rule's list.
fn append(list: &mut Message, name: &str, attributes: impl FnOnce(&mut Message)) {
    list.expression(NFTA_LIST_ELEM, name, attributes);
}

fn load_constant(list: &mut Message, register: Register, value: &[u8]) {
    append(list, "immediate", |data| {
        data.number(NFTA_IMMEDIATE_DREG, register.number());
        data.nest(NFTA_IMMEDIATE_DATA, |data| data.bytes(NFTA_DATA_VALUE, value));
    });
}

fn load(list: &mut Message, field: &Field, to: Register) {
    let register = to.number();
    match field.source {
        Source::Meta(key) => append(list, "meta", |data| {
            data.number(NFTA_META_DREG, register);
            data.number(NFTA_META_KEY, key);
        }),
        Source::Payload(layer, offset) => append(list, "payload", |data| {
            data.number(NFTA_PAYLOAD_DREG, register);
            data.number(NFTA_PAYLOAD_BASE, layer as u32);
            data.number(NFTA_PAYLOAD_OFFSET, offset);
            data.number(NFTA_PAYLOAD_LEN, field.length);
        }),
        Source::AddressType(address) => append(list, "fib", |data| {
            data.number(NFTA_FIB_DREG, register);
            data.number(NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE);
            data.number(NFTA_FIB_FLAGS, address);
        }),
        Source::Connection(key) => append(list, "ct", |data| {
            data.number(NFTA_CT_DREG, register);
            data.number(NFTA_CT_KEY, key);
        }),
        Source::Original(key) => append(list, "ct", |data| {
            data.number(NFTA_CT_DREG, register);
            data.number(NFTA_CT_KEY, key);
            data.bytes(NFTA_CT_DIRECTION, &[IP_CT_DIR_ORIGINAL]);
        }),
        Source::Route(key) => append(list, "rt", |data| {
            data.number(NFTA_RT_DREG, register);
            data.number(NFTA_RT_KEY, key);
        }),
        Source::Zero => load_constant(list, to, &vec![0; field.length as usize]),
    }

    if let Some(Mask { keep, invert }) = &field.mask {
        append(list, "bitwise", |data| {
            data.number(NFTA_BITWISE_SREG, register);
            data.number(NFTA_BITWISE_DREG, register);
            data.number(NFTA_BITWISE_LEN, field.length);
            data.nest(NFTA_BITWISE_MASK, |data| data.bytes(NFTA_DATA_VALUE, keep));
            data.nest(NFTA_BITWISE_XOR, |data| data.bytes(NFTA_DATA_VALUE, invert));
        });
    }
}

/// Adds the loaded value to a set, or lets its lifetime begin again. Each element has an expression of the
/// kind `name`.
fn update_set(list: &mut Message, set: &str, name: &str, attributes: impl FnOnce(&mut Message)) {
    append(list, "dynset", |data| {
        data.text(NFTA_DYNSET_SET_NAME, set);
        data.number(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE);
        data.number(NFTA_DYNSET_SREG_KEY, FIRST_REGISTER);
        data.expression(NFTA_DYNSET_EXPR, name, attributes);
    });
}

fn rate(limit: &mut Message, per_second: u64) {
    limit.bytes(NFTA_LIMIT_RATE, &per_second.to_be_bytes());
    limit.bytes(NFTA_LIMIT_UNIT, &1_u64.to_be_bytes()); // one second
}

fn set_labels(list: &mut Message, labels: &[u8; 16]) {
    load_constant(list, Register::FIRST, labels);
    append(list, "ct", |data| {
        data.number(NFTA_CT_KEY, NFT_CT_LABELS);
        data.number(NFTA_CT_SREG, FIRST_REGISTER);
    });
}

fn clamp_mss(list: &mut Message) {
    append(list, "rt", |data| {
        data.number(NFTA_RT_DREG, FIRST_REGISTER);
        data.number(NFTA_RT_KEY, NFT_RT_TCPMSS);
    });
    append(list, "byteorder", |data| {
        data.number(NFTA_BYTEORDER_SREG, FIRST_REGISTER);
        data.number(NFTA_BYTEORDER_DREG, FIRST_REGISTER);
        data.number(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON);
        data.number(NFTA_BYTEORDER_LEN, MSS_LEN);
        data.number(NFTA_BYTEORDER_SIZE, MSS_LEN);
    });
    append(list, "exthdr", |data| {
        data.bytes(NFTA_EXTHDR_TYPE, &[TCPOPT_MAXSEG]);
        data.number(NFTA_EXTHDR_OFFSET, MSS_OFFSET);
        data.number(NFTA_EXTHDR_LEN, MSS_LEN);
        data.number(NFTA_EXTHDR_OP, NFT_EXTHDR_OP_TCPOPT);
        data.number(NFTA_EXTHDR_SREG, FIRST_REGISTER);
    });
}

fn set_payload(list: &mut Message, layer: Layer, offset: u32, bytes: &[u8], checksum: &[(u16, u32)]) {
    load_constant(list, Register::FIRST, bytes);
    append(list, "payload", |data| {
        data.number(NFTA_PAYLOAD_BASE, layer as u32);
        data.number(NFTA_PAYLOAD_OFFSET, offset);
        data.number(NFTA_PAYLOAD_LEN, bytes.len() as u32);
        data.number(NFTA_PAYLOAD_SREG, FIRST_REGISTER);
        for &(attribute, value) in checksum {
            data.number(attribute, value);
        }
    });
}

fn match_field(list: &mut Message, field: &Field, value: &[u8]) {
    load(list, field, Register::FIRST);
    compare(list, NFT_CMP_EQ, value);
}

fn compare(list: &mut Message, operator: u32, value: &[u8]) {
    append(list, "cmp", |data| {
        data.number(NFTA_CMP_SREG, FIRST_REGISTER);
        data.number(NFTA_CMP_OP, operator);
        data.nest(NFTA_CMP_DATA, |data| data.bytes(NFTA_DATA_VALUE, value));
    });
}

const fn nat_flags(ports: SourcePorts) -> u32 {
    match ports {
        SourcePorts::Keep => 0,
        SourcePorts::Random => NF_NAT_RANGE_PROTO_RANDOM_FULLY,
    }
}

fn masquerade_to_ports(list: &mut Message, choice: SourcePorts, ports: &RangeInclusive<u16>) {
    // As nft does, put the last port into the second 16-byte register.
    let second = Register::FIRST.after(16);
    load_constant(list, Register::FIRST, &ports.start().to_be_bytes());
    load_constant(list, second, &ports.end().to_be_bytes());
    append(list, "masq", |data| {
        data.number(NFTA_MASQ_FLAGS, nat_flags(choice) | NF_NAT_RANGE_PROTO_SPECIFIED);
        data.number(NFTA_MASQ_REG_PROTO_MIN, FIRST_REGISTER);
        data.number(NFTA_MASQ_REG_PROTO_MAX, second.number());
    });
}

fn source_nat_to_ports(
    list: &mut Message,
    address: IpAddr,
    choice: SourcePorts,
    ports: &RangeInclusive<u16>,
) {
    // As nft does, give each value a 16-byte register.
    let first_port = Register::FIRST.after(16);
    let last_port = first_port.after(16);
    load_constant(list, Register::FIRST, &octets(address));
    load_constant(list, first_port, &ports.start().to_be_bytes());
    load_constant(list, last_port, &ports.end().to_be_bytes());
    append(list, "nat", |data| {
        data.number(NFTA_NAT_TYPE, NFT_NAT_SNAT);
        data.number(NFTA_NAT_FAMILY, u32::from(IpFamily::of(address).number()));
        data.number(NFTA_NAT_REG_ADDR_MIN, FIRST_REGISTER);
        data.number(NFTA_NAT_REG_PROTO_MIN, first_port.number());
        data.number(NFTA_NAT_REG_PROTO_MAX, last_port.number());
        data.number(NFTA_NAT_FLAGS, nat_flags(choice) | NF_NAT_RANGE_MAP_IPS | NF_NAT_RANGE_PROTO_SPECIFIED);
    });
}

fn trace(list: &mut Message) {
    load_constant(list, Register::FIRST, &[1]);
    append(list, "meta", |data| {
        data.number(NFTA_META_KEY, NFT_META_NFTRACE);
        data.number(NFTA_META_SREG, FIRST_REGISTER);
    });
}

/// Appends the target NFQUEUE of iptables. Some kernels have it although they lack the expression `queue`.
fn queue(list: &mut Message, number: u16) {
    // This is `struct xt_NFQ_info_v3`: the first queue, the number of queues, flags, and padding.
    let options = [number, 1, NFQ_FLAG_BYPASS, 0].map(u16::to_ne_bytes).concat();
    append(list, "target", |data| {
        data.text(NFTA_TARGET_NAME, "NFQUEUE");
        data.number(NFTA_TARGET_REV, NFQUEUE_REVISION);
        data.bytes(NFTA_TARGET_INFO, &options);
    });
}

/// What a rule does with the result of a lookup.
#[derive(Clone, Copy)]
enum Lookup {
    MatchIfFound,
    MatchIfMissing,
    /// Writes the value that a map has for the key to the register with this number.
    LoadInto(u32),
}

/// Looks the loaded value up in a set or a map.
fn look_up(list: &mut Message, set: &str, lookup: Lookup) {
    let flags = match lookup {
        Lookup::MatchIfMissing => NFT_LOOKUP_F_INV,
        Lookup::MatchIfFound | Lookup::LoadInto(_) => 0,
    };
    append(list, "lookup", |data| {
        data.text(NFTA_LOOKUP_SET, set);
        data.number(NFTA_LOOKUP_SREG, FIRST_REGISTER);
        if let Lookup::LoadInto(register) = lookup {
            data.number(NFTA_LOOKUP_DREG, register);
        }
        data.number(NFTA_LOOKUP_FLAGS, flags);
    });
}

/// Translates to the address in the first register. `kind` is `NFT_NAT_SNAT` or `NFT_NAT_DNAT`.
fn nat(list: &mut Message, kind: u32, family: IpFamily, ports: SourcePorts) {
    append(list, "nat", |data| {
        data.number(NFTA_NAT_TYPE, kind);
        data.number(NFTA_NAT_FAMILY, u32::from(family.number()));
        data.number(NFTA_NAT_REG_ADDR_MIN, FIRST_REGISTER);
        // Later kernels add this flag themselves and list it. Without it, `crate::difference` would
        // report the rule as changed.
        data.number(NFTA_NAT_FLAGS, nat_flags(ports) | NF_NAT_RANGE_MAP_IPS);
    });
}

/// Translates the destination to the address in the first register, and to the port that follows it.
fn nat_to_endpoint(list: &mut Message, family: IpFamily) {
    let port = Register::FIRST.after(family.destination().length);
    append(list, "nat", |data| {
        data.number(NFTA_NAT_TYPE, NFT_NAT_DNAT);
        data.number(NFTA_NAT_FAMILY, u32::from(family.number()));
        data.number(NFTA_NAT_REG_ADDR_MIN, FIRST_REGISTER);
        data.number(NFTA_NAT_REG_PROTO_MIN, port.number());
        data.number(NFTA_NAT_FLAGS, NF_NAT_RANGE_MAP_IPS | NF_NAT_RANGE_PROTO_SPECIFIED);
    });
}
