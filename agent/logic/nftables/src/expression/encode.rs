//! Writes the expressions of a rule as netlink attributes.
//!
//! The kernel knows each kind of expression by a name, such as `cmp`, and has an enum with its attributes.

use super::{
    COUNTER, CT_LABELS, DATA_VALUE, Expression, Field, IpFamily, Layer, Register, Source, SourcePorts, octets,
};
use crate::message::{LIST_ELEM, Message};

/// Flags of a translation (`NF_NAT_RANGE_…`). Later kernels add `MAP_IPS` themselves and list it, so it is set here for the
/// comparison.
const MAP_IPS: u32 = 0x1;
/// The kinds of translation (`NFT_NAT_SNAT`, `NFT_NAT_DNAT`).
const SOURCE_NAT: u32 = 0;
const DESTINATION_NAT: u32 = 1;
const PROTO_SPECIFIED: u32 = 0x2;
const PROTO_RANDOM_FULLY: u32 = 0x10;
/// Length of an iptables comment (`XT_MAX_COMMENT_LEN`).
const IPTABLES_COMMENT_LEN: usize = 256;
/// The kernel's numbers of the register for verdicts, and of the first one for values.
const VERDICT_REGISTER: u32 = 0;
const FIRST_REGISTER: u32 = Register::FIRST.number();
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_CMP_GTE: u32 = 5;

impl Expression {
    pub(crate) fn encode(&self, list: &mut Message) {
        match self {
            Self::Load(field, register) => load(list, field, *register),
            Self::Equals(value) => compare(list, NFT_CMP_EQ, value),
            Self::Differs(value) => compare(list, NFT_CMP_NEQ, value),
            Self::AtLeast(value) => compare(list, NFT_CMP_GTE, value),
            Self::Within(set) | Self::Outside(set) | Self::Map(set) => append(list, "lookup", |data| {
                data.text(1, set); // NFTA_LOOKUP_SET
                data.number(2, FIRST_REGISTER); // NFTA_LOOKUP_SREG
                if matches!(self, Self::Map(_)) {
                    data.number(3, VERDICT_REGISTER); // NFTA_LOOKUP_DREG
                }
                data.number(5, matches!(self, Self::Outside(_)).into()); // NFTA_LOOKUP_FLAGS: invert
            }),
            Self::AddToSet(set) => update_set(list, set, "counter", |_| {}),
            Self::RateAbove(set, per_second, burst) => update_set(list, set, "limit", |data| {
                rate(data, (*per_second).into());
                data.number(3, *burst); // NFTA_LIMIT_BURST
                data.number(5, 1); // NFTA_LIMIT_FLAGS: invert
            }),
            Self::SetFrameDestination(mac) => set_frame_destination(list, *mac),
            Self::SetLabels(labels) => set_labels(list, labels),
            Self::ClampMss => clamp_mss(list),
            Self::Count(counter) => append(list, "objref", |data| {
                data.number(1, COUNTER); // NFTA_OBJREF_IMM_TYPE
                data.text(2, counter); // NFTA_OBJREF_IMM_NAME
            }),
            Self::CountHere => append(list, "counter", |_| {}),
            Self::Comment(text) => append(list, "match", |data| {
                let mut comment = text.as_bytes().to_vec();
                comment.resize(IPTABLES_COMMENT_LEN, 0);
                data.text(1, "comment"); // NFTA_MATCH_NAME
                data.number(2, 0); // NFTA_MATCH_REV
                data.bytes(3, &comment); // NFTA_MATCH_INFO
            }),
            Self::Untrack => list.nest(LIST_ELEM, |item| item.text(1, "notrack")), // NFTA_EXPR_NAME
            Self::Limit(per_second) => append(list, "limit", |data| rate(data, *per_second)),
            Self::Trace => trace(list),
            Self::Queue(number) => queue(list, *number),
            Self::DestinationNat(address) => {
                load_constant(list, Register::FIRST, &octets(*address));
                nat(list, DESTINATION_NAT, IpFamily::of(*address), MAP_IPS);
            }
            Self::DestinationNatByMap(family, map) => destination_nat_by_map(list, *family, map),
            Self::SourceNat(address) => {
                load_constant(list, Register::FIRST, &octets(*address));
                nat(list, SOURCE_NAT, IpFamily::of(*address), PROTO_RANDOM_FULLY | MAP_IPS);
            }
            Self::SourceNatToRegister => nat(list, SOURCE_NAT, IpFamily::V4, MAP_IPS),
            Self::Masquerade(ports) => append(list, "masq", |data| data.number(1, nat_flags(*ports))), // NFTA_MASQ_FLAGS
            Self::MasqueradeToPorts(ports, first, last) => masquerade_to_ports(list, *ports, *first, *last),
            Self::Verdict(verdict) => append(list, "immediate", |data| {
                data.number(1, VERDICT_REGISTER); // NFTA_IMMEDIATE_DREG
                data.nest(2, |data| verdict.encode(data)); // NFTA_IMMEDIATE_DATA
            }),
        }
    }
}

/// Appends an expression of the kernel to a rule's list.
fn append(list: &mut Message, name: &str, attributes: impl FnOnce(&mut Message)) {
    list.expression(LIST_ELEM, name, attributes);
}

fn load_constant(list: &mut Message, register: Register, value: &[u8]) {
    append(list, "immediate", |data| {
        data.number(1, register.number()); // NFTA_IMMEDIATE_DREG
        data.nest(2, |data| data.bytes(DATA_VALUE, value)); // NFTA_IMMEDIATE_DATA
    });
}

fn load(list: &mut Message, field: &Field, to: Register) {
    let register = to.number();
    match field.source {
        Source::Meta(key) => append(list, "meta", |data| {
            data.number(1, register); // NFTA_META_DREG
            data.number(2, key); // NFTA_META_KEY
        }),
        Source::Payload(layer, offset) => append(list, "payload", |data| {
            data.number(1, register); // NFTA_PAYLOAD_DREG
            data.number(2, layer as u32); // NFTA_PAYLOAD_BASE
            data.number(3, offset); // NFTA_PAYLOAD_OFFSET
            data.number(4, field.length); // NFTA_PAYLOAD_LEN
        }),
        Source::DestinationType => append(list, "fib", |data| {
            data.number(1, register); // NFTA_FIB_DREG
            data.number(2, 3); // NFTA_FIB_RESULT: the type of the address
            data.number(3, 2); // NFTA_FIB_FLAGS: look up the destination
        }),
        Source::Connection(key) => append(list, "ct", |data| {
            data.number(1, register); // NFTA_CT_DREG
            data.number(2, key); // NFTA_CT_KEY
        }),
        Source::Zero => load_constant(list, to, &vec![0; field.length as usize]),
    }
    if let Some((mask, inverted)) = &field.mask {
        append(list, "bitwise", |data| {
            data.number(1, register); // NFTA_BITWISE_SREG
            data.number(2, register); // NFTA_BITWISE_DREG
            data.number(3, field.length); // NFTA_BITWISE_LEN
            data.nest(4, |data| data.bytes(DATA_VALUE, mask)); // NFTA_BITWISE_MASK
            data.nest(5, |data| data.bytes(DATA_VALUE, inverted)); // NFTA_BITWISE_XOR
        });
    }
}

/// Adds the loaded value to a set, or lets its lifetime begin again. Each element has an expression of the kind `name`.
fn update_set(list: &mut Message, set: &str, name: &str, attributes: impl FnOnce(&mut Message)) {
    append(list, "dynset", |data| {
        data.text(1, set); // NFTA_DYNSET_SET_NAME
        data.number(3, 1); // NFTA_DYNSET_OP: update
        data.number(4, FIRST_REGISTER); // NFTA_DYNSET_SREG_KEY
        data.expression(7, name, attributes); // NFTA_DYNSET_EXPR
    });
}

fn rate(limit: &mut Message, per_second: u64) {
    limit.bytes(1, &per_second.to_be_bytes()); // NFTA_LIMIT_RATE
    limit.bytes(2, &1_u64.to_be_bytes()); // NFTA_LIMIT_UNIT: one second
}

fn set_labels(list: &mut Message, labels: &[u8; 16]) {
    load_constant(list, Register::FIRST, labels);
    append(list, "ct", |data| {
        data.number(2, CT_LABELS); // NFTA_CT_KEY
        data.number(4, FIRST_REGISTER); // NFTA_CT_SREG
    });
}

fn clamp_mss(list: &mut Message) {
    append(list, "rt", |data| {
        data.number(1, FIRST_REGISTER); // NFTA_RT_DREG
        data.number(2, 3); // NFTA_RT_KEY: the MSS
    });
    append(list, "byteorder", |data| {
        data.number(1, FIRST_REGISTER); // NFTA_BYTEORDER_SREG
        data.number(2, FIRST_REGISTER); // NFTA_BYTEORDER_DREG
        data.number(3, 1); // NFTA_BYTEORDER_OP: to network byte order
        data.number(4, 2); // NFTA_BYTEORDER_LEN
        data.number(5, 2); // NFTA_BYTEORDER_SIZE
    });
    append(list, "exthdr", |data| {
        data.bytes(2, &[2]); // NFTA_EXTHDR_TYPE: the option MSS
        data.number(3, 2); // NFTA_EXTHDR_OFFSET
        data.number(4, 2); // NFTA_EXTHDR_LEN
        data.number(6, 1); // NFTA_EXTHDR_OP: an option of TCP
        data.number(7, FIRST_REGISTER); // NFTA_EXTHDR_SREG
    });
}

fn set_frame_destination(list: &mut Message, mac: [u8; 6]) {
    load_constant(list, Register::FIRST, &mac);
    append(list, "payload", |data| {
        data.number(2, Layer::Link as u32); // NFTA_PAYLOAD_BASE
        data.number(3, 0); // NFTA_PAYLOAD_OFFSET
        data.number(4, 6); // NFTA_PAYLOAD_LEN
        data.number(5, FIRST_REGISTER); // NFTA_PAYLOAD_SREG
    });
}

fn compare(list: &mut Message, operator: u32, value: &[u8]) {
    append(list, "cmp", |data| {
        data.number(1, FIRST_REGISTER); // NFTA_CMP_SREG
        data.number(2, operator); // NFTA_CMP_OP
        data.nest(3, |data| data.bytes(DATA_VALUE, value)); // NFTA_CMP_DATA
    });
}

const fn nat_flags(ports: SourcePorts) -> u32 {
    match ports {
        SourcePorts::Keep => 0,
        SourcePorts::Random => PROTO_RANDOM_FULLY,
    }
}

fn masquerade_to_ports(list: &mut Message, ports: SourcePorts, first: u16, last: u16) {
    // As nft does, put the last port into the second 16-byte register.
    let second = Register::FIRST.after(16);
    load_constant(list, Register::FIRST, &first.to_be_bytes());
    load_constant(list, second, &last.to_be_bytes());
    append(list, "masq", |data| {
        data.number(1, nat_flags(ports) | PROTO_SPECIFIED); // NFTA_MASQ_FLAGS
        data.number(2, FIRST_REGISTER); // NFTA_MASQ_REG_PROTO_MIN
        data.number(3, second.number()); // NFTA_MASQ_REG_PROTO_MAX
    });
}

fn trace(list: &mut Message) {
    load_constant(list, Register::FIRST, &[1]);
    append(list, "meta", |data| {
        data.number(2, 12); // NFTA_META_KEY: nftrace
        data.number(3, FIRST_REGISTER); // NFTA_META_SREG
    });
}

/// Appends the target NFQUEUE of iptables. Some kernels have it although they lack the expression `queue`.
fn queue(list: &mut Message, number: u16) {
    const BYPASS: u16 = 1;
    // This is `struct xt_NFQ_info_v3`: the first queue, the number of queues, flags, and padding.
    let options = [number, 1, BYPASS, 0].map(u16::to_ne_bytes).concat();
    append(list, "target", |data| {
        data.text(1, "NFQUEUE"); // NFTA_TARGET_NAME
        data.number(2, 3); // NFTA_TARGET_REV
        data.bytes(3, &options); // NFTA_TARGET_INFO
    });
}

fn destination_nat_by_map(list: &mut Message, family: IpFamily, map: &str) {
    append(list, "lookup", |data| {
        data.text(1, map); // NFTA_LOOKUP_SET
        data.number(2, FIRST_REGISTER); // NFTA_LOOKUP_SREG
        data.number(3, FIRST_REGISTER); // NFTA_LOOKUP_DREG
        data.number(5, 0); // NFTA_LOOKUP_FLAGS
    });
    nat(list, DESTINATION_NAT, family, MAP_IPS);
}

fn nat(list: &mut Message, kind: u32, family: IpFamily, flags: u32) {
    append(list, "nat", |data| {
        data.number(1, kind); // NFTA_NAT_TYPE
        data.number(2, u32::from(family.number())); // NFTA_NAT_FAMILY
        data.number(3, FIRST_REGISTER); // NFTA_NAT_REG_ADDR_MIN
        data.number(7, flags); // NFTA_NAT_FLAGS
    });
}
