//! The compiled policies for the pods of one node.
//!
//! The kernel runs them as chains, sets and maps of nftables, and [`Ruleset::allows`] returns what they
//! decide. Maps and sets list pods by their IPv4 addresses, from which their IPv6 addresses follow. So both
//! families share the chains.

mod interpreter;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use arcstr::ArcStr;
use serde::Serialize;
use weave_proto::{Cidr, Ipv6Range, Names};

use crate::domain::DomainPattern;
use crate::model::Direction;
use crate::ports::{PortRange, Protocol};

pub use self::interpreter::Packet;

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
    /// The node has translated the destination from an address that is no pod's, as for a published port.
    Published,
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

impl Ruleset {
    /// Returns whether a policy applies to a pod of this node.
    pub fn restricts_pods(&self) -> bool {
        !self.egress.is_empty() || !self.ingress.is_empty()
    }

    /// Returns the addresses of the pods to which a policy applies, in both families.
    pub fn restricted_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let twin = |pod| Some(IpAddr::V6(self.ipv6?.address(pod)?));
        let pods = self.egress.keys().chain(self.ingress.keys());
        pods.flat_map(move |&pod| [Some(pod.into()), twin(pod)]).flatten()
    }

    /// Returns whether the agent reads the DNS packets of some pods.
    pub fn watches_dns(&self) -> bool {
        !self.domain_sets.is_empty() && !self.resolvers.is_empty()
    }

    /// Computes [`Self::domain_sets`] from the chains.
    pub(crate) fn update_domain_sets(&mut self) {
        if !self.sets.values().any(|set| matches!(set, Elements::Domains(_))) {
            self.domain_sets.clear();
            return;
        }
        let of_pods = self.egress.iter().map(|(pod, chain)| (*pod, self.domain_sets_of(chain)));
        self.domain_sets = of_pods.filter(|(_, sets)| !sets.is_empty()).collect();
    }

    /// Returns the sets of domain names in a chain, and in those that it leads to. Chains form no cycle,
    /// because a chain's name is a hash that covers the names of its targets.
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

    /// Returns whether there is a chain for this pod.
    pub(crate) fn has_pod(&self, address: Ipv4Addr) -> bool {
        self.egress.contains_key(&address) || self.ingress.contains_key(&address)
    }

    /// Removes chains that no pod uses, directly or through another chain.
    pub(crate) fn remove_unused_chains(&mut self) {
        let mut used = BTreeSet::new();
        let mut next: Vec<&str> =
            self.egress.values().chain(self.ingress.values()).map(String::as_str).collect();
        // Replicas share their chains, and mostly have adjacent addresses.
        next.dedup();

        while let Some(name) = next.pop() {
            if used.contains(name) {
                continue;
            }
            let Some(chain) = self.chains.get(name) else { continue };
            used.insert(name.to_owned());
            for rule in &chain.rules {
                if let ChainVerdict::Goto(chain) = &rule.verdict {
                    next.push(chain);
                }
            }
        }

        self.chains.retain(|name, _| used.contains(name));
    }

    /// Returns the names of the sets to which the chains refer.
    pub(crate) fn used_sets(&self) -> BTreeSet<String> {
        let rules = self.chains.values().flat_map(|chain| &chain.rules);
        rules.flat_map(|rule| &rule.conditions).filter_map(Condition::set).cloned().collect()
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
            Self::Itself | Self::Published => None,
        }
    }
}
