//! The compiled policies for the pods of one node.
//!
//! The kernel runs them as chains, sets and maps of nftables, and [`Ruleset::allows`] returns what they
//! decide. Maps and sets list pods by their IPv4 addresses, from which their IPv6 addresses follow. So both
//! families share the chains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use arcstr::ArcStr;
use serde::Serialize;
use weave_proto::{Cidr, Ipv6Range, Names};

use crate::domain::{DomainName, DomainPattern};
use crate::model::Direction;
use crate::ports::{PortRange, Protocol};

/// The compiled policies for the pods of a node.
///
/// The name of a chain is a hash of its rules, so that a chain never changes. A set keeps its name while its
/// elements change. Clones share their contents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// The chain that decides on connections from each pod. Pods to which no policy applies are missing.
    pub egress: BTreeMap<Ipv4Addr, String>,
    /// The chain that decides on connections to each pod. Pods to which no policy applies are missing.
    pub ingress: BTreeMap<Ipv4Addr, String>,
    /// The chains by name.
    pub chains: BTreeMap<String, Arc<Chain>>,
    /// The sets by name.
    pub sets: BTreeMap<String, Elements>,
    /// The IPv6 addresses of pods. With `None`, the rules apply only to IPv4.
    pub ipv6: Option<Ipv6Range>,
    /// The IPv6 addresses of nodes and of blocks, by the name of their set.
    pub ipv6_sets: BTreeMap<String, Arc<Ipv6Ranges>>,
    /// The IPv4 addresses of the pods that multicast can reach. `None` if multicast is off.
    pub multicast_range: Option<Cidr>,
    /// The name of each local pod's port at the bridge. Empty if multicast is off.
    pub ports: BTreeMap<Ipv4Addr, String>,
    /// The names of the bridge and its ports.
    pub names: &'static Names,
    /// The sets of [`Elements::Domains`] in the egress chains of each pod. Pods without such a set are
    /// missing.
    pub domain_sets: DomainSets,
    /// The elements of these sets. They follow from [`crate::Resolutions`], so the compiler leaves them
    /// empty.
    pub openings: Arc<BTreeSet<Opening>>,
    /// The DNS servers whose answers to the pods in `domain_sets` the agent reads. The compiler leaves them
    /// empty, too.
    pub resolvers: BTreeSet<IpAddr>,
}

/// The domain names of one rule.
pub type DomainPatterns = Arc<BTreeSet<DomainPattern>>;

/// For each pod, the names and the patterns of some sets.
pub type DomainSets = BTreeMap<Ipv4Addr, BTreeMap<ArcStr, DomainPatterns>>;

/// An element of a set of [`Elements::Domains`]: a pod has got an address for a name that the set's patterns
/// match.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Opening {
    /// The set's name.
    pub set: ArcStr,
    /// The pod's address.
    pub pod: Ipv4Addr,
    /// The address to which the pod may connect.
    pub address: IpAddr,
}

/// Ranges of addresses: first and last address. They do not overlap.
pub type Ipv6Ranges = BTreeSet<(Ipv6Addr, Ipv6Addr)>;

/// Rules in the order in which they decide. A chain allows what none of its rules matches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Chain {
    /// Whether it decides on connections from a pod or to a pod.
    pub direction: Direction,
    /// The rules.
    pub rules: Vec<ChainRule>,
}

/// A rule of a chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ChainRule {
    /// The conditions that a connection must all meet.
    pub conditions: Vec<Condition>,
    /// What happens to connections that meet them.
    pub verdict: ChainVerdict,
}

/// What a rule demands of a connection. The *peer* is the destination in an egress chain, and the source in
/// an ingress chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Condition {
    /// The peer's address is in this set of [`Elements::Addresses`].
    Peer(String),
    /// The peer's address is not in this set of [`Elements::Addresses`].
    OtherPeer(String),
    /// The protocol and the destination port are in this set of [`Elements::Ports`].
    Port(String),
    /// The peer's address, the protocol and the destination port are in this set of [`Elements::PodPorts`] or
    /// [`Elements::Blocks`].
    PeerAndPort(String),
    /// The source has got the destination's address for a name in this set of [`Elements::Domains`].
    Domain(String),
    /// Source and destination are the same pod.
    Itself,
}

/// What a rule does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum ChainVerdict {
    /// Allows the connection in this direction.
    Allow,
    /// Drops the packet.
    Deny,
    /// Leaves the decision to another chain.
    Goto(String),
}

/// The elements of a set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Elements {
    /// Addresses.
    Addresses(Arc<BTreeSet<Ipv4Addr>>),
    /// Ranges of ports. They do not overlap.
    Ports(Arc<BTreeSet<PortRange>>),
    /// Ports of pods.
    PodPorts(Arc<BTreeSet<PodPort>>),
    /// Ranges of addresses, with all their ports: first and last address. They do not overlap.
    Blocks(Arc<BTreeSet<(Ipv4Addr, Ipv4Addr)>>),
    /// Domain names. The kernel's set has their [`Ruleset::openings`].
    Domains(DomainPatterns),
}

/// An element of a set of [`Elements::PodPorts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodPort {
    /// The pod's address.
    pub address: Ipv4Addr,
    /// The protocol of the port.
    pub protocol: Protocol,
    /// The number to which the pod has given a name.
    pub port: u16,
}

impl PodPort {
    /// Returns the bounds of all elements with this address.
    pub(crate) const fn all_of(address: Ipv4Addr) -> RangeInclusive<Self> {
        let first = Self { address, protocol: Protocol::MIN, port: 0 };
        let last = Self { address, protocol: Protocol::MAX, port: u16::MAX };
        first..=last
    }
}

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
        for (chains, address) in [(&self.egress, packet.source), (&self.ingress, packet.destination)] {
            if let Some(pod) = self.listed_as(address)
                && let Some(chain) = chains.get(&pod)
                && !self.chain_allows(chain, packet, names)
            {
                return false;
            }
        }
        true
    }

    /// Returns whether a policy applies to a pod of this node.
    pub fn restricts_pods(&self) -> bool {
        !self.egress.is_empty() || !self.ingress.is_empty()
    }

    /// Returns whether the agent reads the DNS packets of some pods.
    pub fn watches_dns(&self) -> bool {
        !self.domain_sets.is_empty() && !self.resolvers.is_empty()
    }

    /// Computes [`Self::domain_sets`] from the chains.
    pub(crate) fn update_domain_sets(&mut self) {
        let of_pods = self.egress.iter().map(|(pod, chain)| (*pod, self.domain_sets_of(chain)));
        self.domain_sets = of_pods.filter(|(_, sets)| !sets.is_empty()).collect();
    }

    /// Returns the sets of domain names in a chain, and in those that it leads to.
    fn domain_sets_of(&self, chain: &str) -> BTreeMap<ArcStr, DomainPatterns> {
        let mut sets = BTreeMap::new();
        let mut next_chains = BTreeSet::new();
        for rule in self.chains.get(chain).into_iter().flat_map(|chain| &chain.rules) {
            for condition in &rule.conditions {
                if let Condition::Domain(name) = condition
                    && let Some(Elements::Domains(patterns)) = self.sets.get(name)
                {
                    sets.insert(name.into(), Arc::clone(patterns));
                }
            }
            if let ChainVerdict::Goto(next) = &rule.verdict {
                next_chains.insert(next);
            }
        }
        sets.extend(next_chains.into_iter().flat_map(|next| self.domain_sets_of(next)));
        sets
    }

    /// Returns whether a pattern in the set matches one of the names.
    fn set_has_domain(&self, set: &str, names: &[DomainName]) -> bool {
        let Some(Elements::Domains(patterns)) = self.sets.get(set) else { return false };
        names.iter().any(|name| patterns.iter().any(|pattern| pattern.matches(name)))
    }

    /// Returns the IPv4 address under which maps and sets list an address. `None` for IPv6 outside the range
    /// of pods.
    pub(crate) fn listed_as(&self, address: IpAddr) -> Option<Ipv4Addr> {
        match address {
            IpAddr::V4(ipv4) => Some(ipv4),
            IpAddr::V6(_) => self.ipv6?.ipv4(address),
        }
    }

    /// Returns the IPv6 addresses of the nodes or blocks in a set.
    pub(crate) fn ipv6_ranges(&self, set: &str) -> impl Iterator<Item = &(Ipv6Addr, Ipv6Addr)> + use<'_> {
        self.ipv6_sets.get(set).into_iter().flat_map(|ranges| ranges.iter())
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
        let Some(set) = self.sets.get(name) else { return false };
        let contains = |address| set.contains(address, packet.protocol, packet.port);
        match (peer, set) {
            (IpAddr::V4(peer), _) => contains(peer),
            // A set of ports ignores the address.
            (IpAddr::V6(_), Elements::Ports(_)) => contains(Ipv4Addr::UNSPECIFIED),
            (IpAddr::V6(ipv6), _) => {
                self.has_ipv6_address(name, ipv6)
                    || (set.applies_to_both_families() && self.listed_as(peer).is_some_and(contains))
            }
        }
    }

    /// Returns whether there is a chain for this pod.
    pub(crate) fn has_pod(&self, address: Ipv4Addr) -> bool {
        self.egress.contains_key(&address) || self.ingress.contains_key(&address)
    }

    /// Removes chains that no pod uses, and returns the names of the sets that the others use.
    pub(crate) fn remove_unused_chains(&mut self) -> BTreeSet<String> {
        let mut used = BTreeSet::new();
        let mut sets = BTreeSet::new();
        let mut next: Vec<&str> =
            self.egress.values().chain(self.ingress.values()).map(String::as_str).collect();

        while let Some(name) = next.pop() {
            let Some(chain) = self.chains.get(name) else { continue };
            if !used.insert(name.to_owned()) {
                continue;
            }
            for rule in &chain.rules {
                sets.extend(rule.conditions.iter().filter_map(Condition::set).cloned());
                if let ChainVerdict::Goto(chain) = &rule.verdict {
                    next.push(chain);
                }
            }
        }

        self.chains.retain(|name, _| used.contains(name));
        sets
    }

    fn chain_allows(&self, name: &str, packet: &Packet, names: &[DomainName]) -> bool {
        // A chain that does not exist is a bug. Then the packet is denied.
        let Some(chain) = self.chains.get(name) else { return false };
        let peer = match chain.direction {
            Direction::Egress => packet.destination,
            Direction::Ingress => packet.source,
        };
        let meets = |condition: &Condition| match condition {
            Condition::Itself => packet.source == packet.destination,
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
            Some(ChainVerdict::Goto(next)) => self.chain_allows(next, packet, names),
        }
    }
}

impl Condition {
    /// Returns the name of the set to which the condition refers.
    pub(crate) const fn set(&self) -> Option<&String> {
        match self {
            Self::Peer(set)
            | Self::OtherPeer(set)
            | Self::Port(set)
            | Self::PeerAndPort(set)
            | Self::Domain(set) => Some(set),
            Self::Itself => None,
        }
    }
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
            Self::Domains(_) => false,
            // The ranges do not overlap, so only the last one that begins before the value can have it.
            Self::Ports(ports) => {
                let before = ports.range(..=PortRange { protocol, first: port, last: u16::MAX }).next_back();
                before.is_some_and(|range| range.contains(protocol, port))
            }
            Self::PodPorts(ports) => ports.contains(&PodPort { address, protocol, port }),
            Self::Blocks(blocks) => {
                let before = blocks.range(..=(address, Ipv4Addr::BROADCAST)).next_back();
                before.is_some_and(|&(_, last)| address <= last)
            }
        }
    }
}
