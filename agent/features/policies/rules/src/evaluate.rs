//! Decides whether the policies allow a connection.
//!
//! The source's egress and the destination's ingress are decided separately. In each tier, the first matching
//! rule counts. The tier Admin comes first. If it has no match or passes, the pod's NetworkPolicies decide,
//! and deny what they do not accept. Only a pod without NetworkPolicies gets to the tier Baseline, and
//! what that does not decide is left to the [networks](crate::separation) of both ends.

use std::collections::BTreeSet;
use std::fmt;

use crate::annotation::DOMAINS_ANNOTATION;
use crate::domain::DomainPattern;
use crate::model::{
    Action, ClusterState, Direction, Endpoint, NamedPort, Peer, Pod, Policy, PortMatch, Rule, Tier,
};
use crate::ports::Protocol;
use crate::separation::{Separated, is_withheld, separated};

/// A new connection. Its addresses are those after a Service address is translated, and before the source is
/// masqueraded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection<'a> {
    /// The end that opens it.
    pub source: Endpoint<'a>,
    /// The end that accepts it.
    pub destination: Endpoint<'a>,
    /// Its protocol.
    pub protocol: Protocol,
    /// The destination port. 0 if the protocol has no ports.
    pub port: u16,
}

impl Connection<'_> {
    /// Returns whether a node connects to one of its own pods.
    fn is_from_own_node(&self) -> bool {
        match (self.source.node, self.destination.pod) {
            (Some(node), Some(pod)) => *node.name == *pod.node,
            _ => false,
        }
    }

    fn is_to_itself(&self) -> bool {
        self.source.address.is_some() && self.source.address == self.destination.address
    }
}

/// What the policies of both ends decide. The connection needs the consent of both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict<'a> {
    /// The decision for the pod that opens the connection.
    pub egress: Decision<'a>,
    /// The decision for the pod that accepts it.
    pub ingress: Decision<'a>,
}

impl Verdict<'_> {
    /// Returns whether the connection is allowed.
    pub fn is_allowed(&self) -> bool {
        self.egress.is_allowed() && self.ingress.is_allowed()
    }

    /// Returns why the networks of its ends forbid the connection, for each direction in which they do.
    pub fn separations(&self) -> impl Iterator<Item = &Separated> {
        [&self.egress, &self.ingress].into_iter().filter_map(|decision| {
            if let Decision::Separated(reason) = decision { Some(reason) } else { None }
        })
    }
}

/// What is decided for one direction, and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision<'a> {
    /// Allowed, because no policy decides.
    Unrestricted,
    /// Allowed, because a node always reaches its own pods.
    OwnNode,
    /// Allowed, because a NetworkPolicy cannot separate a pod from itself. This happens when a pod reaches
    /// itself through a Service.
    Itself,
    /// Allowed by a rule.
    Accepted(RuleId<'a>),
    /// Denied by a rule.
    Denied(RuleId<'a>),
    /// Denied, because the other end's labels are not known, and this Deny or Pass rule might select it.
    Unlabelled(RuleId<'a>),
    /// Denied, because these policies isolate the pod, and none of their rules accepts the connection.
    Isolated(Vec<&'a Policy>),
    /// Denied, because no policy decides, and the networks of the containers forbid it.
    Separated(Separated),
}

impl Decision<'_> {
    /// Returns whether the connection is allowed in this direction.
    pub fn is_allowed(&self) -> bool {
        match self {
            Self::Unrestricted | Self::OwnNode | Self::Itself | Self::Accepted(_) => true,
            Self::Denied(_) | Self::Unlabelled(_) | Self::Isolated(_) | Self::Separated(_) => false,
        }
    }
}

impl fmt::Display for Decision<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unrestricted => f.write_str("allowed, no policy decides"),
            Self::OwnNode => f.write_str("allowed, a node always reaches its own pods"),
            Self::Itself => f.write_str("allowed, a pod always reaches itself"),
            Self::Accepted(rule) => write!(f, "allowed by {rule}"),
            Self::Denied(rule) => write!(f, "denied by {rule}"),
            Self::Separated(reason) => write!(f, "denied, {reason}"),
            Self::Unlabelled(rule) => {
                write!(f, "denied, no labels are known for the other end, so it may match {rule}")
            }
            Self::Isolated(policies) => {
                let names: Vec<_> = policies.iter().map(ToString::to_string).collect();
                write!(f, "denied, no rule allows it in {}", names.join(", "))
            }
        }
    }
}

/// A rule of a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RuleId<'a> {
    /// The policy.
    pub policy: &'a Policy,
    /// The list that has the rule.
    pub direction: Direction,
    /// The rule's place in the list, from 0.
    pub index: usize,
}

impl fmt::Display for RuleId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rule = self.policy.rules(self.direction).and_then(|rules| rules.get(self.index));
        let has_domains = rule.is_some_and(|rule| rule.domains().next().is_some());
        // A NetworkPolicy gets domain names only from its annotation, so such a rule has no place in `spec`.
        if has_domains && self.policy.tier == Tier::NetworkPolicy {
            return write!(f, "{}, annotation {DOMAINS_ANNOTATION}", self.policy);
        }
        write!(f, "{}, spec.{}[{}]", self.policy, self.direction, self.index)?;
        match rule {
            Some(rule) if !rule.name.is_empty() => write!(f, " ({})", rule.name),
            Some(_) | None => Ok(()),
        }
    }
}

/// Decides on a connection in both directions.
pub fn evaluate<'a>(cluster: &'a ClusterState, connection: &Connection<'_>) -> Verdict<'a> {
    Verdict {
        egress: decide_direction(cluster, Direction::Egress, connection),
        ingress: decide_direction(cluster, Direction::Ingress, connection),
    }
}

/// Decides by the policies of the source for egress, and by those of the destination for ingress.
fn decide_direction<'a>(
    cluster: &'a ClusterState,
    direction: Direction,
    connection: &Connection<'_>,
) -> Decision<'a> {
    let subject = match direction {
        Direction::Egress => connection.source,
        Direction::Ingress => connection.destination,
    };
    let policies = match subject.pod {
        Some(pod) => cluster.policies_of(pod, direction),
        None => Vec::new(),
    };
    decide(cluster, &policies, direction, connection)
}

/// Returns whether the ingress policies of a pod may deny one of its ports to some source. A Deny rule
/// counts even if it selects no pod now, or if an earlier rule accepts its pods.
pub fn restricts_port(cluster: &ClusterState, pod: &Pod, protocol: Protocol, port: u16) -> bool {
    let policies = cluster.policies_of(pod, Direction::Ingress);
    // A source without a pod, a node or an address matches only the rules that apply to every source.
    let from_anywhere = Connection { source: Endpoint::default(), destination: pod.into(), protocol, port };
    if !decide(cluster, &policies, Direction::Ingress, &from_anywhere).is_allowed() {
        return true;
    }

    // The ingress rules of a ClusterNetworkPolicy deny selected pods, so that source has missed them.
    ingress_denials(&policies).any(|rule| rule.has_port(&from_anywhere, NamedPorts::Match))
}

/// Returns the Deny rules among the ingress policies of one pod. A NetworkPolicy overrides the tier Baseline.
pub fn ingress_denials<'a>(policies: &[&'a Policy]) -> impl Iterator<Item = &'a Rule> {
    let is_isolated = policies.iter().any(|policy| policy.tier == Tier::NetworkPolicy);
    let deciding =
        policies.iter().filter(move |policy| !is_isolated || matches!(policy.tier, Tier::Admin(_)));
    deciding.flat_map(|policy| policy.ingress.iter().flatten()).filter(|rule| rule.action == Action::Deny)
}

/// Returns the domain names that would allow the connection, if its source had got the destination's address
/// for one of them.
pub fn allowing_domains<'a>(
    cluster: &'a ClusterState,
    connection: &Connection<'_>,
) -> BTreeSet<&'a DomainPattern> {
    let Some(pod) = connection.source.pod else { return BTreeSet::new() };
    let mut allowing = BTreeSet::new();
    for pattern in cluster.policies_of(pod, Direction::Egress).into_iter().flat_map(Policy::domains) {
        let destination = Endpoint { names: &[pattern.representative()], ..connection.destination };
        if evaluate(cluster, &Connection { destination, ..*connection }).is_allowed() {
            allowing.insert(pattern);
        }
    }
    allowing
}

/// Decides on a connection by the policies that apply to one of its ends, as [`ClusterState::policies_of`]
/// returns them.
pub fn decide<'a>(
    cluster: &ClusterState,
    policies: &[&'a Policy],
    direction: Direction,
    connection: &Connection<'_>,
) -> Decision<'a> {
    if direction == Direction::Ingress && connection.is_from_own_node() {
        return Decision::OwnNode;
    }
    if is_withheld(cluster, direction, connection.source, connection.destination) {
        return Decision::Separated(Separated::ReusedAddress);
    }

    let isolating: Vec<_> =
        policies.iter().copied().filter(|policy| policy.tier == Tier::NetworkPolicy).collect();
    let evaluation = Evaluation::new(cluster, direction, connection);

    let admin = policies.iter().copied().filter(|policy| matches!(policy.tier, Tier::Admin(_)));
    if let Some(decision) = evaluation.decide_tier(admin) {
        return decision;
    }

    if isolating.is_empty() {
        let baseline = policies.iter().copied().filter(|policy| matches!(policy.tier, Tier::Baseline(_)));
        return evaluation.decide_tier(baseline).unwrap_or_else(|| {
            separated(cluster, direction, connection.source, connection.destination)
                .map_or(Decision::Unrestricted, Decision::Separated)
        });
    }
    if connection.is_to_itself() {
        return Decision::Itself;
    }
    evaluation.decide_tier(isolating.iter().copied()).unwrap_or(Decision::Isolated(isolating))
}

/// One direction of a connection, which is compared with rules.
struct Evaluation<'a> {
    cluster: &'a ClusterState,
    direction: Direction,
    connection: &'a Connection<'a>,
    /// Whether the other end may be a container whose labels have not arrived.
    is_peer_unlabelled: bool,
}

impl<'a> Evaluation<'a> {
    fn new(cluster: &'a ClusterState, direction: Direction, connection: &'a Connection<'a>) -> Self {
        let peer = match direction {
            Direction::Ingress => connection.source,
            Direction::Egress => connection.destination,
        };
        Self { cluster, direction, connection, is_peer_unlabelled: cluster.is_unlabelled(peer) }
    }

    /// Returns the decision of the first matching rule in the policies of one tier. `None` if no rule
    /// matches, or if that rule passes.
    fn decide_tier<'p>(&self, policies: impl Iterator<Item = &'p Policy>) -> Option<Decision<'p>> {
        let Self { cluster, direction, connection, is_peer_unlabelled } = *self;
        for policy in policies {
            for (index, rule) in policy.rules(direction).unwrap_or_default().iter().enumerate() {
                let id = RuleId { policy, direction, index };
                let may_restrict_peer = is_peer_unlabelled && rule.restricts_pods();
                if may_restrict_peer && rule.has_port(connection, NamedPorts::Match) {
                    return Some(Decision::Unlabelled(id));
                }
                if rule.matches(cluster, direction, connection) {
                    return match rule.action {
                        Action::Accept => Some(Decision::Accepted(id)),
                        Action::Deny => Some(Decision::Denied(id)),
                        Action::Pass => None,
                    };
                }
            }
        }
        None
    }
}

/// Whether the ports that a rule gives by name can match.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NamedPorts {
    Match,
    Ignore,
}

impl Rule {
    fn has_port(&self, connection: &Connection<'_>, names: NamedPorts) -> bool {
        let Some(ports) = &self.ports else { return true };
        ports.iter().any(|port| port.matches(connection, names))
    }

    fn matches(&self, cluster: &ClusterState, direction: Direction, connection: &Connection<'_>) -> bool {
        let Some(peers) = &self.peers else { return self.has_port(connection, NamedPorts::Match) };
        if self.matches_translated_dns(cluster, direction, connection) {
            return true;
        }

        peers.iter().any(|peer| match direction {
            Direction::Ingress => {
                peer.matches(cluster, connection.source) && self.has_port(connection, NamedPorts::Match)
            }
            Direction::Egress => {
                peer.matches(cluster, connection.destination) && self.has_port(connection, peer.named_ports())
            }
        })
    }

    /// Returns whether the rule is for the shared DNS address, and the connection is a query that a node has
    /// translated to its own address.
    fn matches_translated_dns(
        &self,
        cluster: &ClusterState,
        direction: Direction,
        connection: &Connection<'_>,
    ) -> bool {
        if connection.destination.node.is_none() {
            return false;
        }
        self.translated_dns_rule(direction).is_some_and(|rule| rule.matches(cluster, direction, connection))
    }
}

impl Peer {
    /// Returns whether named ports apply to this peer as a destination. Nodes and domain names have none.
    const fn named_ports(&self) -> NamedPorts {
        match self {
            Self::Pods(_) | Self::Block(_) => NamedPorts::Match,
            Self::Nodes(_) | Self::Domain(_) => NamedPorts::Ignore,
        }
    }

    pub(crate) fn matches(&self, cluster: &ClusterState, end: Endpoint<'_>) -> bool {
        match self {
            Self::Pods(selector) => end.pod.is_some_and(|pod| cluster.selects(selector, pod)),
            Self::Block(block) => block.contains(end.address),
            Self::Domain(pattern) => end.names.iter().any(|name| pattern.matches(name)),
            Self::Nodes(selector) => end.node.is_some_and(|node| node.is_selected_by(selector)),
        }
    }
}

impl PortMatch {
    fn matches(&self, connection: &Connection<'_>, names: NamedPorts) -> bool {
        match self {
            Self::Numbers { protocol, first, last } => {
                *protocol == connection.protocol && (*first..=*last).contains(&connection.port)
            }
            Self::Name { protocol, name } => {
                let Some(pod) = connection.destination.pod else { return false };
                let is_destination =
                    |port: &NamedPort| port.protocol == connection.protocol && port.number == connection.port;
                names == NamedPorts::Match
                    && pod.ports.iter().any(|port| port.is_named(name, *protocol) && is_destination(port))
            }
        }
    }
}
