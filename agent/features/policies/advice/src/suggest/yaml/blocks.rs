//! Replaces long lists of outside addresses in a rule by one block per family.

use std::net::IpAddr;

use weave_proto::Cidr;
use weave_proto::addr::family_bits;
use weave_proto::ports::DNS_ADDRESS;

use crate::suggest::peers::Peer;

/// The most outside addresses of one family in a rule. More are the clients of a public server, or the
/// servers of a cloud. Tomorrow they are others, so the rule gets one block around them.
const MAX_OUTSIDE_ADDRESSES: usize = 16;

/// The peers of a rule, with a block in place of the addresses of each family that has too many.
pub(super) struct ShortenedPeers {
    pub(super) peers: Vec<Peer>,
    /// How many addresses the blocks have replaced.
    pub(super) replaced: usize,
}

impl ShortenedPeers {
    pub(super) fn new(peers: Vec<Peer>) -> Self {
        let (ipv4, ipv6): (Vec<_>, Vec<_>) =
            peers.iter().filter_map(outside_address).partition(IpAddr::is_ipv4);
        let mut shortened = Self { peers, replaced: 0 };
        shortened.replace_if_too_many(&ipv4);
        shortened.replace_if_too_many(&ipv6);
        shortened
    }

    /// `addresses` are all outside addresses of one family among the peers.
    fn replace_if_too_many(&mut self, addresses: &[IpAddr]) {
        if addresses.len() <= MAX_OUTSIDE_ADDRESSES {
            return;
        }

        let Some(block) = block_around(addresses) else { return };
        self.peers.retain(|peer| outside_address(peer).is_none_or(|address| !block.contains(address)));
        self.peers.push(Peer::Network(block));
        self.replaced += addresses.len();
    }
}

/// Returns the address of a peer that is a single host. The shared DNS address belongs to the nodes.
fn outside_address(peer: &Peer) -> Option<IpAddr> {
    let Peer::Address(address) = *peer else { return None };
    if address == DNS_ADDRESS { None } else { Some(address) }
}

/// Returns the smallest block that has all these addresses of one family. `None` if there are none.
fn block_around(addresses: &[IpAddr]) -> Option<Cidr> {
    let first = *addresses.first()?;
    let mut blocks = (0..=family_bits(first)).rev().filter_map(|prefix| Cidr::containing(first, prefix));
    blocks.find(|block| addresses.iter().all(|&address| block.contains(address)))
}
