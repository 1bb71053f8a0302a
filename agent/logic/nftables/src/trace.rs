//! Reads the kernel's reports about traced packets, which `nft monitor trace` also shows.
//!
//! The numbers are those of `enum nft_trace_attributes` in linux/netfilter/nf_tables.h.

use crate::expression::Verdict;
use crate::object::{Object, kind};

/// `NFT_MSG_TRACE`.
const MESSAGE: u16 = kind::SUBSYSTEM | 17;
const TABLE: u16 = 1;
const CHAIN: u16 = 2;
const RULE_HANDLE: u16 = 3;
const VERDICT: u16 = 5;
const ID: u16 = 6;
const NETWORK_HEADER: u16 = 8;
const TRANSPORT_HEADER: u16 = 9;
const POLICY: u16 = 16;
/// `NF_DROP`.
const DROP: [u8; 4] = [0; 4];

/// A traced packet has matched a rule, or has reached the end of a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceEvent {
    /// Identifies the packet while it passes one base chain.
    pub id: u32,
    /// The table family, as nft names it.
    pub table_family: &'static str,
    /// The table's name.
    pub table: String,
    /// The chain's name.
    pub chain: String,
    /// The rule's handle. `None` at the end of a chain.
    pub rule: Option<u64>,
    /// Whether the rule or the chain's policy has dropped or rejected the packet.
    pub is_dropped: bool,
    /// The packet's network header and the beginning of its transport header. Only the first event in each base chain has
    /// them.
    pub headers: Vec<u8>,
}

impl TraceEvent {
    /// The netlink group that gets these messages (`NFNLGRP_NFTRACE`).
    pub const GROUP: u32 = 9;

    /// Reads the payload of a netlink message. `None` for other types of messages.
    pub fn decode(kind: u16, payload: &[u8]) -> Option<Self> {
        if kind != MESSAGE {
            return None;
        }
        let (&[table_family, _, _, _], attributes) = payload.split_first_chunk()?;
        let event = Object { table_family, kind, attributes: attributes.to_vec() };
        let policy = event.value(POLICY);
        // An event with a policy comes from the end of a chain.
        let handle = if policy.is_some() { None } else { event.value(RULE_HANDLE) };
        let headers = [NETWORK_HEADER, TRANSPORT_HEADER].map(|part| event.value(part).unwrap_or_default());
        Some(Self {
            id: u32::from_be_bytes(event.value(ID)?.try_into().ok()?),
            table_family: event.table_family_name(),
            table: event.text(TABLE).to_owned(),
            chain: event.text(CHAIN).to_owned(),
            rule: handle.and_then(|handle| handle.try_into().ok()).map(u64::from_be_bytes),
            is_dropped: policy == Some(&DROP)
                || event.value(VERDICT).and_then(Verdict::decode) == Some(Verdict::Drop),
            headers: headers.concat(),
        })
    }
}
