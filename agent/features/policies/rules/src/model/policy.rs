//! Policies and their rules, in one form for NetworkPolicies and ClusterNetworkPolicies.

use std::fmt;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weave_proto::ports::{DNS_ADDRESS, DNS_PORT};

use self::saved_rule::SavedRule;
use super::{Node, ObjectName};
use crate::domain::DomainPattern;
use crate::ports::Protocol;
use crate::selector::Selector;

mod saved_rule;

/// A policy of either kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// Its namespace. Empty for a ClusterNetworkPolicy.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its place in the order in which policies decide.
    pub tier: Tier,
    /// The pods to which it applies.
    pub subject: PodSelector,
    /// The rules for connections to these pods. `None` if the policy does not apply to them.
    pub ingress: Option<Vec<Rule>>,
    /// The rules for connections from these pods. `None` if the policy does not apply to them.
    pub egress: Option<Vec<Rule>>,
}

/// When a policy decides. Lower values decide first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tier {
    /// A ClusterNetworkPolicy of the tier Admin, with its priority.
    Admin(u16),
    /// A NetworkPolicy. It isolates its pods: what no rule accepts is denied.
    NetworkPolicy,
    /// A ClusterNetworkPolicy of the tier Baseline, with its priority.
    Baseline(u16),
}

/// A rule of a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "SavedRule", from = "SavedRule")]
pub struct Rule {
    /// Its name. Empty if it has none.
    pub name: String,
    /// What happens to connections that match.
    pub action: Action,
    /// The other ends of matching connections. `None` for any.
    pub peers: Option<Vec<Peer>>,
    /// The destination ports of matching connections. `None` for any port of any protocol.
    pub ports: Option<Vec<PortMatch>>,
}

/// What a rule does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Allows the connection in this direction.
    Accept,
    /// Forbids the connection.
    Deny,
    /// Leaves the decision to the next tier.
    Pass,
}

/// The other ends of connections that a rule matches. This is Kubernetes' term, and does not mean a peer of
/// the mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Peer {
    /// Pods.
    Pods(PodSelector),
    /// Addresses, of pods too.
    Block(IpBlock),
    /// Nodes with these labels.
    Nodes(Selector),
    /// The addresses that the source of the connection has got for these names. Only egress rules that accept
    /// have it.
    Domain(DomainPattern),
}

/// Selects pods by the labels of their namespaces and their own.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodSelector {
    /// The namespaces.
    pub namespaces: Selector,
    /// The pods in these namespaces.
    pub pods: Selector,
}

/// A range of addresses with exceptions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IpBlock {
    /// The range.
    pub cidr: IpNetwork,
    /// Parts of the range that do not belong to the block.
    pub except: Vec<IpNetwork>,
}

/// Destination ports that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PortMatch {
    /// Ports by number.
    Numbers {
        /// Their protocol.
        protocol: Protocol,
        /// The first port.
        first: u16,
        /// The last port.
        last: u16,
    },
    /// The port to which the destination pod gives this name.
    Name {
        /// Its protocol. `None` for the one that the pod gives it.
        protocol: Option<Protocol>,
        /// Its name.
        name: String,
    },
}

impl Policy {
    /// Returns the policy's name.
    pub fn object_name(&self) -> ObjectName {
        ObjectName::new(&self.namespace, &self.name)
    }

    /// Returns the peers of all rules.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.ingress.iter().chain(&self.egress).flatten().flat_map(|rule| rule.peers.iter().flatten())
    }

    /// Returns whether a rule singles this node out, by a label or by one of its addresses.
    pub fn names_node(&self, node: &Node) -> bool {
        self.peers().any(|peer| match peer {
            Peer::Nodes(selector) => {
                // A selector that also matches a node without labels singles out no node.
                let needs_label = !Node::default().is_selected_by(selector);
                needs_label && node.is_selected_by(selector)
            }
            Peer::Block(block) => block.single_addresses().any(|address| node.addresses.contains(&address)),
            Peer::Pods(_) | Peer::Domain(_) => false,
        })
    }

    /// Returns the domain names in the policy's rules.
    pub fn domains(&self) -> impl Iterator<Item = &DomainPattern> {
        self.egress.iter().flatten().flat_map(Rule::domains)
    }

    /// Returns the rules for a direction. `None` if the policy does not apply to it.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }

    /// Returns whether the policy may forbid connections in this direction for a pod of which nothing is
    /// known.
    pub(crate) fn may_restrict_unknown_pod(&self, direction: Direction) -> bool {
        // The policy may also apply to the other end. The pod would escape a Deny or Pass there, because no
        // selector matches it.
        let rules_of_other_end = match direction {
            Direction::Ingress => &self.egress,
            Direction::Egress => &self.ingress,
        };
        self.rules(direction).is_some() || rules_of_other_end.iter().flatten().any(Rule::restricts_pods)
    }
}

impl Rule {
    /// Returns whether the rule denies or passes pods that it selects. A pod without known labels must not
    /// escape it.
    pub(crate) fn restricts_pods(&self) -> bool {
        self.action != Action::Accept && self.peers.iter().flatten().any(|peer| matches!(peer, Peer::Pods(_)))
    }

    /// Returns the additional rule that an egress rule for exactly [`DNS_ADDRESS`] implies. `None` for all
    /// other rules.
    ///
    /// A node translates that address to its own before policies see the query, so the original rule cannot
    /// match. The additional one applies the same action to the addresses of nodes. It has only those DNS
    /// ports that the original has.
    pub(crate) fn translated_dns_rule(&self, direction: Direction) -> Option<Self> {
        let server = IpNetwork::from(IpAddr::V4(DNS_ADDRESS));
        let is_server = |peer: &Peer| matches!(peer, Peer::Block(block) if block.cidr == server);
        if direction != Direction::Egress || !self.peers.iter().flatten().any(is_server) {
            return None;
        }

        let mut ports = Vec::new();
        for wanted in [Protocol::Tcp, Protocol::Udp] {
            let has_dns = |port: &PortMatch| match port {
                PortMatch::Numbers { protocol, first, last } => {
                    *protocol == wanted && (*first..=*last).contains(&DNS_PORT)
                }
                PortMatch::Name { .. } => false,
            };
            if self.ports.as_ref().is_none_or(|ports| ports.iter().any(has_dns)) {
                ports.push(PortMatch::Numbers { protocol: wanted, first: DNS_PORT, last: DNS_PORT });
            }
        }

        let peers = Some(vec![Peer::Nodes(Selector::default())]);
        Some(Self { name: self.name.clone(), action: self.action, peers, ports: Some(ports) })
    }

    /// Returns the domain names among the rule's peers.
    pub fn domains(&self) -> impl Iterator<Item = &DomainPattern> {
        self.peers.iter().flatten().filter_map(|peer| match peer {
            Peer::Domain(pattern) => Some(pattern),
            Peer::Pods(_) | Peer::Block(_) | Peer::Nodes(_) => None,
        })
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.tier {
            Tier::NetworkPolicy => write!(f, "NetworkPolicy {}/{}", self.namespace, self.name),
            Tier::Admin(_) | Tier::Baseline(_) => write!(f, "ClusterNetworkPolicy {}", self.name),
        }
    }
}

impl IpBlock {
    /// Returns the addresses that the block or its exceptions name one by one.
    pub fn single_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let ranges = std::iter::once(&self.cidr).chain(&self.except);
        ranges.filter(|range| **range == IpNetwork::from(range.ip())).map(IpNetwork::ip)
    }

    /// Returns whether the address belongs to the block. An unknown address belongs only to the block of all
    /// addresses.
    pub fn contains(&self, address: Option<IpAddr>) -> bool {
        match address {
            Some(address) => {
                self.cidr.contains(address) && !self.except.iter().any(|part| part.contains(address))
            }
            None => self.cidr.prefix() == 0 && self.except.is_empty(),
        }
    }
}

/// The direction of a connection, as seen from the pod to which a policy applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Direction {
    /// To the pod.
    Ingress,
    /// From the pod.
    Egress,
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }
}
