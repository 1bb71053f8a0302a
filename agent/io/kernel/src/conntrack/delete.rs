//! Deletes connection tracking entries that would let packets bypass the present rules.
//!
//! The kernel keeps an entry for minutes (UDP) or days (established TCP). If another pod gets the address in
//! this time, packets of the old connections count as replies. They bypass network policies, and address
//! translations for the old pod apply to the new one. So the agent deletes the entries when it removes a pod.
//!
//! An entry belongs to a pod if the pod's address is the source in one of its two directions. In the reply
//! direction this is also true if a Service's address was translated to the pod's.
//!
//! The rules that close the agents' ports to pods see only the first packet of a connection. So the agent
//! deletes connections to these ports when it adds the rules, and the next packet of such a connection counts
//! as the first one.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST};
use weave_nftables::uapi::{IPPROTO_UDP, NFPROTO_IPV4};
use weave_nftables::{IpFamily, Message};

use super::entry::{SUBSYSTEM, Tuple, change, for_each_entry, list_all, read_number, request_for, tuples};
use crate::Netlink;
use crate::uapi::{
    CTA_FILTER, CTA_FILTER_ORIG_FLAGS, CTA_FILTER_REPLY_FLAGS, CTA_IP_V4_SRC, CTA_MARK, CTA_STATUS,
    CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_TUPLE_REPLY, IPCTNL_MSG_CT_DELETE, IPCTNL_MSG_CT_GET, IPS_SEEN_REPLY,
    IPS_SRC_NAT,
};

/// The flag in a filter to compare the source address. Only net/netfilter/nf_internals.h defines it.
const CTA_FILTER_F_CTA_IP_SRC: u32 = 1;

/// For up to this number of addresses, the kernel filters the entries, and searches its table twice per
/// address. For more addresses, the agent requests all entries once.
const MAX_FILTERED_ADDRESSES: usize = 2;

/// Deletes the entries of these addresses, and returns their number.
pub fn delete_entries(netfilter: &Netlink, addresses: &BTreeSet<IpAddr>) -> io::Result<usize> {
    // Kernels before 5.8 ignore the filter and list all entries.
    delete_matching(netfilter, &lists_for(addresses), |direction| addresses.contains(&direction.source))
}

/// Returns requests for lists that together have at least the entries of these addresses.
pub(super) fn lists_for(addresses: &BTreeSet<IpAddr>) -> Vec<Vec<u8>> {
    let mut requests = Vec::new();
    let mut ipv4 = Vec::new();
    for address in addresses {
        if let IpAddr::V4(address) = address {
            ipv4.push(*address);
        }
    }

    if ipv4.len() <= MAX_FILTERED_ADDRESSES {
        for &address in &ipv4 {
            requests.push(list_from(Direction::Original, address));
            requests.push(list_from(Direction::Reply, address));
        }
    } else {
        requests.push(list_all(IpFamily::V4));
    }

    // The filter of some kernels inverts the comparison of IPv6 addresses, so these entries are listed
    // without one.
    if addresses.iter().any(IpAddr::is_ipv6) {
        requests.push(list_all(IpFamily::V6));
    }
    requests
}

/// Deletes the entries of UDP with one of these ports, and returns their number.
pub fn delete_udp_entries(netfilter: &Netlink, ports: &BTreeSet<u16>) -> io::Result<usize> {
    delete_matching(netfilter, &[list_all(IpFamily::V4), list_all(IpFamily::V6)], |direction| {
        direction.protocol == IPPROTO_UDP
            && (ports.contains(&direction.source_port) || ports.contains(&direction.destination_port))
    })
}

/// Deletes the entries for which `is_obsolete` returns true. It gets the original direction, that of the replies,
/// and the connection's mark.
pub fn delete_connections(
    netfilter: &Netlink,
    is_obsolete: impl Fn(Tuple, Tuple, u32) -> bool,
) -> io::Result<()> {
    let mut deletions = Vec::new();
    for family in [IpFamily::V4, IpFamily::V6] {
        for_each_entry(netfilter, &list_all(family), |entry| {
            if let Some((original, replies)) = tuples(entry)
                && is_obsolete(original, replies, read_number(entry, CTA_MARK).unwrap_or(0))
            {
                deletions.push(deletion(entry, original));
            }
        })?;
    }
    change(netfilter, &deletions)
}

/// Deletes the entries that have had neither source NAT nor a reply, if `needs_nat` returns true for their
/// client and their server.
pub fn delete_untranslated(
    netfilter: &Netlink,
    needs_nat: impl Fn(IpAddr, IpAddr) -> bool,
) -> io::Result<()> {
    let mut deletions = Vec::new();
    for family in [IpFamily::V4, IpFamily::V6] {
        for_each_entry(netfilter, &list_all(family), |entry| {
            let Some((original, replies)) = tuples(entry) else { return };
            let Some(status) = read_number(entry, CTA_STATUS) else { return };
            let has_reply_or_nat = status & (IPS_SEEN_REPLY | IPS_SRC_NAT) != 0;
            if !has_reply_or_nat && needs_nat(original.source, replies.source) {
                deletions.push(deletion(entry, original));
            }
        })?;
    }
    change(netfilter, &deletions)
}

/// Requests lists of entries, and deletes those for which `matches` returns true in one of the two
/// directions.
fn delete_matching(
    netfilter: &Netlink,
    requests: &[Vec<u8>],
    matches: impl Fn(Tuple) -> bool,
) -> io::Result<usize> {
    let mut deletions = BTreeSet::new();
    for request in requests {
        for_each_entry(netfilter, request, |entry| {
            let Some((original, replies)) = tuples(entry) else { return };
            if matches(original) || matches(replies) {
                deletions.insert(deletion(entry, original));
            }
        })?;
    }
    let deletions: Vec<Vec<u8>> = deletions.into_iter().collect();
    change(netfilter, &deletions)?;
    Ok(deletions.len())
}

#[derive(Clone, Copy)]
enum Direction {
    Original,
    Reply,
}

/// Requests the entries that have this source address in one direction.
fn list_from(direction: Direction, address: Ipv4Addr) -> Vec<u8> {
    let (tuple, original_flags, reply_flags) = match direction {
        Direction::Original => (CTA_TUPLE_ORIG, CTA_FILTER_F_CTA_IP_SRC, 0),
        Direction::Reply => (CTA_TUPLE_REPLY, 0, CTA_FILTER_F_CTA_IP_SRC),
    };
    let mut message = Message::new(SUBSYSTEM | IPCTNL_MSG_CT_GET, NLM_F_REQUEST | NLM_F_DUMP, NFPROTO_IPV4);
    message.nest(tuple, |tuple| tuple.nest(CTA_TUPLE_IP, |ip| ip.bytes(CTA_IP_V4_SRC, &address.octets())));
    message.nest(CTA_FILTER, |filter| {
        filter.bytes(CTA_FILTER_ORIG_FLAGS, &original_flags.to_ne_bytes());
        filter.bytes(CTA_FILTER_REPLY_FLAGS, &reply_flags.to_ne_bytes());
    });
    message.finish()
}

/// Returns the request that deletes exactly this entry, by its original direction, zone and ID.
pub(super) fn deletion(entry: &[u8], original: Tuple) -> Vec<u8> {
    request_for(entry, original, IPCTNL_MSG_CT_DELETE).finish()
}
