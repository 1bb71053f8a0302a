//! Generates entries as the kernel lists them.

use std::net::IpAddr;

use proptest::prelude::*;
use weave_nftables::Message;
use weave_nftables::uapi::{IPPROTO_TCP, IPPROTO_UDP};

use super::entry::Tuple;
use crate::netlink::{FAMILY_HEADER, each_message};
use crate::uapi::{
    CTA_MARK, CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, CTA_PROTOINFO_TCP_STATE,
    CTA_STATUS, CTA_TIMEOUT, CTA_TUPLE_ORIG, CTA_TUPLE_REPLY, TCP_CONNTRACK_ESTABLISHED,
};

/// A connection of TCP or UDP.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) original: Tuple,
    pub(super) replies: Tuple,
    /// The state and the flags. `None` for UDP.
    pub(super) tcp: Option<(u8, u8)>,
    pub(super) status: u32,
    pub(super) timeout: u32,
    pub(super) mark: u32,
}

impl Entry {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut message = Message::new(0, 0, 0);
        message.nest(CTA_TUPLE_ORIG, |tuple| self.original.encode(tuple));
        message.nest(CTA_TUPLE_REPLY, |tuple| self.replies.encode(tuple));
        message.number(CTA_STATUS, self.status);
        message.number(CTA_TIMEOUT, self.timeout);
        message.number(CTA_MARK, self.mark);
        if let Some((state, flags)) = self.tcp {
            message.nest(CTA_PROTOINFO, |protocols| {
                protocols.nest(CTA_PROTOINFO_TCP, |tcp| {
                    tcp.bytes(CTA_PROTOINFO_TCP_STATE, &[state]);
                    tcp.bytes(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, &[flags, 0]);
                });
            });
        }
        attributes_of(message)
    }
}

pub(super) fn attributes_of(message: Message) -> Vec<u8> {
    each_message(&message.finish()).next().unwrap().1[FAMILY_HEADER..].to_vec()
}

pub(super) fn entry() -> impl Strategy<Value = Entry> {
    let addresses = prop_oneof![
        any::<[[u8; 4]; 4]>().prop_map(|all| all.map(IpAddr::from)),
        any::<[u128; 4]>().prop_map(|all| all.map(|bits| IpAddr::V6(bits.into()))),
    ];
    let tcp = proptest::option::of((prop_oneof![Just(TCP_CONNTRACK_ESTABLISHED), 0_u8..10], any::<u8>()));
    let number = || prop_oneof![Just(0), 0_u32..600, any::<u32>()];
    (addresses, any::<[u16; 4]>(), tcp, any::<u32>(), number(), number()).prop_map(
        |(addresses, ports, tcp, status, timeout, mark)| {
            let tuple = |at: usize| Tuple {
                source: addresses[at],
                destination: addresses[at + 1],
                protocol: if tcp.is_some() { IPPROTO_TCP } else { IPPROTO_UDP },
                source_port: ports[at],
                destination_port: ports[at + 1],
            };
            Entry { original: tuple(0), replies: tuple(2), tcp, status, timeout, mark }
        },
    )
}
