//! Computes the first split: equal shares for the founders.
//!
//! The range is divided into equal blocks. Their number is a power of two, at least [`BLOCKS_PER_FOUNDER`]
//! per founder. Founder number i of N, in the order of names, gets the blocks from i/N to (i+1)/N. So two
//! shares differ by at most one block, and a share consists of few aligned blocks. For example, three
//! founders of 10.32.0.0/12 get 21, 21 and 22 blocks of size /18.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_proto::addr::{address_at, position};
use weave_proto::{Cidr, PeerName};

/// The minimum number of blocks per share. With sixteen, the largest share is at most a sixteenth larger than
/// the smallest, and a share needs only a few routes.
pub const BLOCKS_PER_FOUNDER: u128 = 16;

/// Returns the first address of each founder's share, in ascending order. Each share ends where the next
/// begins. If there are fewer addresses than founders, the last founders get none.
pub fn equal_shares(range: Cidr, founders: &BTreeSet<PeerName>) -> Vec<(IpAddr, PeerName)> {
    let count = founders.len() as u128;
    // For the whole IPv6 address space, `len` is one too small: 2^128 does not fit. Every other length is a
    // power of two already.
    let addresses: u128 = 1 << range.len().ilog2();
    let blocks = count.saturating_mul(BLOCKS_PER_FOUNDER).next_power_of_two().min(addresses);
    let first_block = |index: u128| (index * blocks).div_ceil(count);
    let mut shares = Vec::new();
    for (&founder, index) in founders.iter().zip(0..) {
        if first_block(index) < first_block(index + 1) {
            let offset = first_block(index) * (addresses / blocks);
            shares.push((address_at(position(range.first()) + offset, range.first()), founder));
        }
    }
    shares
}

#[cfg(test)]
mod tests;
