//! Runs the chains of a [`Ruleset`] on one packet, as the kernel would.
//!
//! In a chain, the *peer* is the other end of the connection: the destination for egress, and the source for
//! ingress.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{ChainVerdict, Condition, Elements, PodPort, Ruleset};
use crate::domain::DomainName;
use crate::model::Direction;
use crate::ports::{PortRange, Protocol};

/// A packet that opens a connection, or one without connection tracking. Its addresses are those after the
/// translation of Service addresses, and before that of the sender's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet {
    /// The sender's address.
    pub source: IpAddr,
    /// The receiver's address.
    pub destination: IpAddr,
    /// The protocol.
    pub protocol: Protocol,
    /// The destination port. 0 if the protocol has no ports.
    pub port: u16,
}

impl Ruleset {
    /// Returns whether the chains of both ends allow the connection that this packet opens.
    pub fn allows(&self, packet: &Packet) -> bool {
        self.allows_by_names(packet, &[])
    }

    /// Like [`Self::allows`], if the source has got the destination's address for these domain names.
    pub fn allows_by_names(&self, packet: &Packet, names: &[DomainName]) -> bool {
        self.allows_translated(packet, packet.destination, names)
    }

    /// Like [`Self::allows_by_names`], if the packet was sent to `original_destination`.
    pub fn allows_translated(
        &self,
        packet: &Packet,
        original_destination: IpAddr,
        names: &[DomainName],
    ) -> bool {
        let is_published = !self.listed_as(original_destination).is_some_and(|pod| self.has_pod(pod));
        for (chains, address) in [(&self.egress, packet.source), (&self.ingress, packet.destination)] {
            if let Some(pod) = self.listed_as(address)
                && let Some(chain) = chains.get(&pod)
                && !self.chain_allows(chain, packet, names, is_published)
            {
                return false;
            }
        }
        true
    }

    fn chain_allows(&self, name: &str, packet: &Packet, names: &[DomainName], is_published: bool) -> bool {
        // A chain that does not exist is a bug. Then the packet is denied.
        let Some(chain) = self.chains.get(name) else { return false };
        let peer = match chain.direction {
            Direction::Egress => packet.destination,
            Direction::Ingress => packet.source,
        };
        let meets = |condition: &Condition| match condition {
            Condition::Itself => packet.source == packet.destination,
            Condition::Published => is_published,
            Condition::OtherPeer(set) => !self.set_contains(set, peer, packet),
            Condition::Domain(set) => self.set_has_domain(set, names),
            Condition::Peer(set) | Condition::Port(set) | Condition::PeerAndPort(set) => {
                self.set_contains(set, peer, packet)
            }
        };

        let first_match = chain.rules.iter().find(|rule| rule.conditions.iter().all(meets));
        match first_match.map(|rule| &rule.verdict) {
            None | Some(ChainVerdict::Allow) => true,
            Some(ChainVerdict::Deny) => false,
            Some(ChainVerdict::Goto(next)) => self.chain_allows(next, packet, names, is_published),
        }
    }

    /// Returns whether a pattern in the set matches one of the names.
    fn set_has_domain(&self, set: &str, names: &[DomainName]) -> bool {
        let Some(Elements::Domains(patterns)) = self.sets.get(set) else { return false };
        names.iter().any(|name| patterns.iter().any(|pattern| pattern.matches(name)))
    }

    /// Returns whether a node or a block in the set has this address.
    fn has_ipv6_address(&self, set: &str, address: Ipv6Addr) -> bool {
        let Some(ranges) = self.ipv6_sets.get(set) else { return false };
        // The ranges do not overlap, so only the last one that begins before the address can have it.
        let before = ranges.range(..=(address, Ipv6Addr::from_bits(u128::MAX))).next_back();
        before.is_some_and(|&(_, last)| address <= last)
    }

    /// Returns whether the set has an element for the peer's address, and the packet's protocol and port.
    fn set_contains(&self, name: &str, peer: IpAddr, packet: &Packet) -> bool {
        // The compiler creates every set that a rule names, so this fallback is not reached.
        let Some(set) = self.sets.get(name) else { return false };
        let contains = |address| set.contains(address, packet.protocol, packet.port);
        match (peer, set) {
            (IpAddr::V4(peer), _) => contains(peer),
            (IpAddr::V6(_), Elements::Ports(ports)) => has_port(ports, packet.protocol, packet.port),
            (IpAddr::V6(ipv6), _) => {
                self.has_ipv6_address(name, ipv6)
                    || (set.applies_to_both_families() && self.listed_as(peer).is_some_and(contains))
            }
        }
    }
}

fn has_port(ranges: &BTreeSet<PortRange>, protocol: Protocol, port: u16) -> bool {
    // The ranges do not overlap, so only the last one that begins at or before the port can have it.
    let before = ranges.range(..=PortRange { protocol, first: port, last: u16::MAX }).next_back();
    before.is_some_and(|range| range.contains(protocol, port))
}

impl Elements {
    /// Returns whether an element with an IPv4 address of the mesh also stands for the IPv6 address that
    /// belongs to it. A block has only the family in which it is written.
    const fn applies_to_both_families(&self) -> bool {
        matches!(self, Self::Addresses(_) | Self::PodPorts(_))
    }

    /// Returns whether the set has an element for this address, protocol and port. Each kind of set compares
    /// only some of them.
    fn contains(&self, address: Ipv4Addr, protocol: Protocol, port: u16) -> bool {
        match self {
            Self::Addresses(addresses) => addresses.contains(&address),
            // Such a set has patterns instead of addresses: see `Ruleset::set_has_domain`.
            Self::Domains(_) => false,
            Self::Ports(ports) => has_port(ports, protocol, port),
            Self::PodPorts(ports) => ports.contains(&PodPort { address, protocol, port }),
            Self::Blocks(blocks) => {
                let before = blocks.range(..=(address, Ipv4Addr::BROADCAST)).next_back();
                before.is_some_and(|&(_, last)| address <= last)
            }
        }
    }
}
