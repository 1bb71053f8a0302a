//! Reads the kernel's reports about traced packets, which `nft monitor trace` also shows.

use crate::expression::Verdict;
use crate::message::{be_u32, be_u64};
use crate::object::{Object, kind};
use crate::uapi::{
    NF_DROP, NFNLGRP_NFTRACE, NFT_MSG_TRACE, NFTA_TRACE_CHAIN, NFTA_TRACE_ID, NFTA_TRACE_NETWORK_HEADER,
    NFTA_TRACE_POLICY, NFTA_TRACE_RULE_HANDLE, NFTA_TRACE_TABLE, NFTA_TRACE_TRANSPORT_HEADER,
    NFTA_TRACE_VERDICT,
};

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
    /// The packet's network header and the beginning of its transport header. Only the first event in each
    /// base chain has them. Empty in the others.
    pub headers: Vec<u8>,
}

impl TraceEvent {
    /// The netlink group that gets these messages.
    pub const GROUP: u32 = NFNLGRP_NFTRACE;

    /// Reads the payload of a netlink message. `None` if it is no trace message, or lacks the netfilter
    /// header or the packet's ID.
    pub fn decode(kind: u16, payload: &[u8]) -> Option<Self> {
        if kind != kind::SUBSYSTEM | NFT_MSG_TRACE {
            return None;
        }
        // `struct nfgenmsg` has the family, a version and a resource ID.
        let (&[table_family, _, _, _], attributes) = payload.split_first_chunk()?;
        let event = Object { table_family, kind, attributes: attributes.to_vec() };
        let policy = event.value(NFTA_TRACE_POLICY);
        // An event with a policy comes from the end of a chain.
        let handle = if policy.is_some() { None } else { event.value(NFTA_TRACE_RULE_HANDLE) };
        let network_header = event.value(NFTA_TRACE_NETWORK_HEADER).unwrap_or_default();
        let transport_header = event.value(NFTA_TRACE_TRANSPORT_HEADER).unwrap_or_default();

        let verdict = event.value(NFTA_TRACE_VERDICT).and_then(Verdict::decode);
        let is_dropped_by_rule = verdict == Some(Verdict::Drop);
        let is_dropped_by_policy = policy == Some(&NF_DROP.to_be_bytes());

        Some(Self {
            id: event.value(NFTA_TRACE_ID).and_then(be_u32)?,
            table_family: event.table_family_name(),
            table: event.text(NFTA_TRACE_TABLE).to_owned(),
            chain: event.text(NFTA_TRACE_CHAIN).to_owned(),
            rule: handle.and_then(be_u64),
            is_dropped: is_dropped_by_rule || is_dropped_by_policy,
            headers: [network_header, transport_header].concat(),
        })
    }
}
