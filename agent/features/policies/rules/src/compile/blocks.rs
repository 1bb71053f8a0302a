//! Turns blocks, which are networks with exceptions, into the ranges of addresses that the kernel's sets take.
//!
//! Both families are computed alike, as [`Span`]s.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnetwork::IpNetwork;
use weave_proto::addr::position;

use crate::model::IpBlock;
use crate::ruleset::Ipv6Ranges;

/// Consecutive addresses, as numbers. Both bounds are included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    first: u128,
    last: u128,
}

impl From<&IpNetwork> for Span {
    fn from(network: &IpNetwork) -> Self {
        Self { first: position(network.network()), last: position(network.broadcast()) }
    }
}

/// Returns the first and the last address of each IPv4 range of the blocks.
pub(super) fn ipv4_ranges(blocks: &BTreeSet<IpBlock>) -> BTreeSet<(Ipv4Addr, Ipv4Addr)> {
    let spans = disjoint_spans(blocks.iter().filter(|block| block.cidr.is_ipv4()));
    spans.into_iter().map(|span| (ipv4_at(span.first), ipv4_at(span.last))).collect()
}

#[expect(clippy::cast_possible_truncation, reason = "the spans of an IPv4 block have only 32 bits")]
const fn ipv4_at(position: u128) -> Ipv4Addr {
    Ipv4Addr::from_bits(position as u32)
}

/// Returns the first and the last address of each IPv6 range of the blocks.
pub(super) fn ipv6_ranges(blocks: &BTreeSet<IpBlock>) -> Ipv6Ranges {
    let spans = disjoint_spans(blocks.iter().filter(|block| block.cidr.is_ipv6()));
    spans.into_iter().map(|span| (span.first.into(), span.last.into())).collect()
}

/// Returns the addresses of blocks of one family. Joins spans that overlap, because the kernel refuses them.
fn disjoint_spans<'a>(blocks: impl Iterator<Item = &'a IpBlock>) -> Vec<Span> {
    let mut spans: Vec<Span> = blocks.flat_map(spans_of).collect();
    spans.sort_unstable();

    let mut disjoint: Vec<Span> = Vec::new();
    for span in spans {
        match disjoint.last_mut() {
            Some(previous) if span.first <= previous.last => previous.last = previous.last.max(span.last),
            Some(_) | None => disjoint.push(span),
        }
    }
    disjoint
}

/// Returns the parts of a block between its exceptions.
fn spans_of(block: &IpBlock) -> Vec<Span> {
    let of_family = block.except.iter().filter(|part| part.is_ipv4() == block.cidr.is_ipv4());
    let mut holes: Vec<Span> = of_family.map(Span::from).collect();
    holes.sort_unstable();

    let mut spans = Vec::new();
    // The part of the block behind the holes so far. It is never empty.
    let mut rest = Span::from(&block.cidr);
    for hole in holes {
        if hole.last < rest.first || rest.last < hole.first {
            continue;
        }
        if rest.first < hole.first {
            spans.push(Span { first: rest.first, last: hole.first - 1 });
        }
        if rest.last <= hole.last {
            return spans;
        }
        rest.first = hole.last + 1;
    }
    spans.push(rest);
    spans
}
