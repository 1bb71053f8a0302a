//! Describes the NAT in front of a peer for `weave status`: its public address, and how it maps ports.

use std::net::SocketAddr;

use weave_proto::PeerName;
use weave_proto::local::status::{NatKind, NatStatus};
use weave_proto::peer::Features;

use super::Topology;
use crate::links::Link;

impl Topology {
    /// Returns the NAT that a peer, or this one, is behind. `None` if there is none, or if the peer's address
    /// on either side of it is unknown.
    pub fn nat(&self, peer: PeerName) -> Option<NatStatus> {
        if !self.has_feature(peer, Features::BEHIND_NAT) {
            return None;
        }

        let local = self.address_before_nat(peer)?;
        let mut seen = self.snapshot.read_addresses(peer, &self.peers);
        seen.extend(self.links.to(peer).and_then(Link::udp_addr));
        // Neighbours on the same side of the NAT see the untranslated address.
        seen.retain(|&addr| addr != local);
        // IPv6 is rarely translated. So if the peer is seen in both families, the NAT is taken to be for
        // IPv4.
        if seen.iter().any(SocketAddr::is_ipv4) {
            seen.retain(SocketAddr::is_ipv4);
        }

        let address = *seen.first()?;
        Some(NatStatus { kind: nat_kind(local, &seen), address })
    }

    /// Returns the address from which a peer sends. A peer publishes it only after it has dialled a link.
    /// Until then, only the peer itself knows it, from the links that it has accepted.
    fn address_before_nat(&self, peer: PeerName) -> Option<SocketAddr> {
        if peer != self.me() {
            return self.peers.local_address(peer);
        }
        if let Some(dialled_from) = self.own.local() {
            return Some(dialled_from);
        }
        self.links.in_use().find(|link| self.is_translated(link))?.local
    }
}

/// Classifies a NAT by the addresses at which neighbours have `seen` a peer that sends from `local`.
fn nat_kind(local: SocketAddr, seen: &[SocketAddr]) -> NatKind {
    // One match is enough: a router that keeps ports gives another one to a flow whose port is taken.
    let has_kept_port = seen.iter().any(|addr| addr.port() == local.port());
    let has_one_public_port = seen.windows(2).all(|pair| pair[0].port() == pair[1].port());
    if has_kept_port {
        NatKind::KeepsPorts
    } else if has_one_public_port {
        NatKind::ChangesPorts
    } else {
        NatKind::RandomPorts
    }
}
