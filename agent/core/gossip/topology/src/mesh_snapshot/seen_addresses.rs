//! The addresses at which other peers see each peer.
//!
//! A peer's *witnesses* are its reachable neighbours. Their advertisements say at which addresses they see
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use weave_proto::PeerName;

use crate::peers::{Peers, link_to};
use crate::routes::Graph;

/// The maximum number of addresses to try per peer. Nodes have few interfaces, but a broken NAT may report
/// many addresses.
const MAX_ADDRESSES: usize = 3;
/// The search for a peer's addresses ends when this many witnesses have reported one. Most of them report the
/// same ones.
const MAX_WITNESSES: usize = 16;

#[derive(Debug, Default)]
pub(super) struct SeenAddresses {
    /// No list is empty.
    by_peer: BTreeMap<PeerName, Vec<SocketAddr>>,
    outdated: BTreeSet<PeerName>,
}

impl SeenAddresses {
    pub(super) fn get(&self, peer: PeerName) -> Option<&[SocketAddr]> {
        self.by_peer.get(&peer).map(Vec::as_slice)
    }

    /// Notes that these peers may have other witnesses, or that their witnesses may report other addresses.
    pub(super) fn invalidate(&mut self, peers: impl Iterator<Item = PeerName>) {
        self.outdated.extend(peers);
    }

    /// Reads the outdated addresses of other peers again. Returns the peers whose addresses have changed.
    pub(super) fn refresh(&mut self, me: PeerName, graph: &Graph, peers: &Peers) -> Vec<PeerName> {
        let mut changed = Vec::new();
        for peer in std::mem::take(&mut self.outdated).into_iter().filter(|&peer| peer != me) {
            let addresses = witnessed_addresses(peer, graph, peers);
            if self.get(peer).unwrap_or_default() == addresses.as_slice() {
                continue;
            }

            changed.push(peer);
            if addresses.is_empty() {
                self.by_peer.remove(&peer);
            } else {
                self.by_peer.insert(peer, addresses);
            }
        }
        changed
    }
}

/// The address at which one witness sees a peer. Addresses that the witness has dialled sort first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Sighting {
    is_inbound: bool,
    addr: SocketAddr,
}

/// Returns the addresses at which reachable neighbours of `peer` see it. Addresses that a neighbour has
/// dialled come first, because they have worked at least once.
pub(super) fn witnessed_addresses(peer: PeerName, graph: &Graph, peers: &Peers) -> Vec<SocketAddr> {
    let mut sightings = Vec::new();
    for witness in graph.neighbours(peer) {
        if sightings.len() == MAX_WITNESSES {
            break;
        }
        if graph.is_reachable(witness)
            && let Some(advertisement) = peers.advertisement(witness)
            && let Some(link) = link_to(advertisement, peer)
            && let Some(addr) = link.udp_addr()
        {
            sightings.push(Sighting { is_inbound: !link.outbound, addr });
        }
    }
    sightings.sort_unstable();

    let mut addresses = Vec::new();
    for Sighting { addr, .. } in sightings {
        if addresses.len() < MAX_ADDRESSES && !addresses.contains(&addr) {
            addresses.push(addr);
        }
    }
    addresses
}
