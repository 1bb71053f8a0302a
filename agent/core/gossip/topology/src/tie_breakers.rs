//! Orders peers and addresses that are otherwise equal.
//!
//! Each agent has its own salt. So its order is stable, but differs from the orders of other agents.

use std::net::{IpAddr, SocketAddr};

use weave_proto::PeerName;
use weave_proto::hash::mix;

/// Returns a pseudorandom number for a peer. It depends only on the salt and the peer.
pub(crate) fn tie_breaker(salt: u64, peer: PeerName) -> u64 {
    hash(salt, &peer.mac())
}

/// Returns a pseudorandom number for an address at which no peer is known.
pub(crate) fn address_tie_breaker(salt: u64, addr: SocketAddr) -> u64 {
    let port = u64::from(addr.port());
    match addr.ip() {
        IpAddr::V4(ip) => hash(salt ^ port, &ip.octets()),
        IpAddr::V6(ip) => hash(salt ^ port, &ip.octets()),
    }
}

fn hash(salt: u64, bytes: &[u8]) -> u64 {
    mix(bytes.iter().fold(salt, |bits, &byte| bits.rotate_left(8) ^ u64::from(byte)))
}
