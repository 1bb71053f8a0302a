//! Finds what new policies would allow that the present ones deny, whether the flow log has seen it or not.
//!
//! Such a difference is an *opening*. For each pod whose policies change, one example of each other end and
//! of each range of ports is evaluated before and after the change.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use weave_policy::{
    Action, ClusterState, Connection, Direction, Endpoint, Peer, Pod, Policy, PortMatch, PortRange, Protocol,
    Rule, decide,
};
use weave_proto::text::abridged;

/// The most other ends that one opening names.
const MAX_NAMED: usize = 5;
/// No connection goes to port 0.
const LOWEST_PORT: u16 = 1;
/// Stands for any host on the internet. No private or reserved range has it.
const OUTSIDE_HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 17, 255, 254));

/// What a change of policies opens, or may open. It is displayed as an item in a list of what becomes open.
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Opening<'a> {
    /// No policy applies to the pod in this direction any more.
    LostIsolation { pod: &'a Pod, direction: Direction },
    /// The pod gains connections on `ports`, such as `TCP 80`, with the other `ends`.
    Ports { pod: &'a Pod, direction: Direction, ports: String, ends: Vec<String> },
    /// This policy is changed or removed, but has no pod on which that can be tried.
    Unchecked(&'a Policy),
}

impl fmt::Display for Opening<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LostIsolation { pod, direction } => {
                write!(f, "{} loses its isolation for {direction}", pod.workload_name())
            }
            Self::Ports { pod, direction, ports, ends } => {
                let pod = pod.workload_name();
                let ends = abridged(ends, MAX_NAMED);
                match direction {
                    Direction::Ingress => write!(f, "{pod} accepts {ports} from {ends}"),
                    Direction::Egress => write!(f, "{pod} may connect to {ports} of {ends}"),
                }
            }
            Self::Unchecked(policy) => {
                write!(f, "possibly the containers of {policy}: none runs, so its change is not checked")
            }
        }
    }
}

/// Returns what a change of policies and namespaces opens.
///
/// Both states must have the same pods and nodes. The labels of nodes may differ as far as they follow from
/// the namespaces: see [`ClusterState::label_nodes`].
pub fn openings<'a>(before: &'a ClusterState, after: &'a ClusterState) -> Vec<Opening<'a>> {
    let change = Change { before, after };
    let mut found = Vec::new();
    for pod in after.pods.values() {
        for direction in [Direction::Ingress, Direction::Egress] {
            found.extend(change.openings_of_pod(pod, direction));
        }
    }
    found.extend(change.unchecked_policies());
    found
}

/// Returns the policies with a new rule that admits pods which do not run, to or from an isolated pod that does.
/// [`openings`] has no example on which it could try such a rule.
pub fn policies_for_future_pods<'a>(before: &'a ClusterState, after: &'a ClusterState) -> Vec<&'a Policy> {
    let has_no_pod = |peer: &&Peer| matches!(peer, Peer::Pods(selector) if !after.pods.values().any(|pod| after.selects(selector, pod)));
    let mut found = Vec::new();
    for pod in after.pods.values() {
        for direction in [Direction::Ingress, Direction::Egress] {
            let old = before.policies_of(pod, direction);
            let is_admitted = |peer: &Peer, rule: &Rule| {
                old.iter().flat_map(|policy| policy.rules(direction)).flatten().any(|old| {
                    old.action == rule.action
                        && old.peers.as_ref().is_none_or(|peers| peers.contains(peer))
                        && (old.ports.is_none() || old.ports == rule.ports)
                })
            };
            let opens = |rule: &Rule| {
                rule.action != Action::Deny
                    && rule.peers.iter().flatten().filter(has_no_pod).any(|peer| !is_admitted(peer, rule))
            };
            for policy in after.policies_of(pod, direction) {
                let is_new = !old.is_empty() && !old.contains(&policy) && !found.contains(&policy);
                if is_new && policy.rules(direction).into_iter().flatten().any(opens) {
                    found.push(policy);
                }
            }
        }
    }
    found
}

/// The objects of a cluster before and after a change.
#[derive(Clone, Copy)]
struct Change<'a> {
    before: &'a ClusterState,
    after: &'a ClusterState,
}

impl<'a> Change<'a> {
    fn openings_of_pod(self, pod: &'a Pod, direction: Direction) -> Vec<Opening<'a>> {
        let Self { before, after } = self;
        let old = before.policies_of(pod, direction);
        // Without a policy, everything is open already.
        if old.is_empty() {
            return Vec::new();
        }
        let new = after.policies_of(pod, direction);
        if new.is_empty() {
            return vec![Opening::LostIsolation { pod, direction }];
        }
        // The same rules match other pods and nodes if the labels of namespaces change.
        if old == new && before.namespaces == after.namespaces {
            return Vec::new();
        }
        PodChange { before, after, pod, direction, old, new }.openings()
    }

    /// Returns the changed or removed policies that have no pod on which they can be tried.
    fn unchecked_policies(self) -> Vec<Opening<'a>> {
        let Self { before, after } = self;
        let mut unchecked = Vec::new();
        for (name, policy) in &before.policies {
            let has_pods = before.pods.values().any(|pod| before.selects(&policy.subject, pod));
            if !has_pods && after.policies.get(name) != Some(policy) {
                unchecked.push(Opening::Unchecked(policy));
            }
        }
        unchecked
    }
}

/// An example of the other end of a pod's connections.
struct OtherEnd<'a> {
    /// What a sentence calls it. Several ends can have one name.
    name: String,
    endpoint: Endpoint<'a>,
}

/// One direction of a pod whose policies change.
struct PodChange<'a> {
    before: &'a ClusterState,
    after: &'a ClusterState,
    pod: &'a Pod,
    direction: Direction,
    /// Its policies in `before`.
    old: Vec<&'a Policy>,
    /// Its policies in `after`.
    new: Vec<&'a Policy>,
}

impl<'a> PodChange<'a> {
    fn policies(&self) -> impl Iterator<Item = &'a Policy> {
        self.old.iter().chain(&self.new).copied()
    }

    fn openings(&self) -> Vec<Opening<'a>> {
        let patterns = BTreeSet::from_iter(self.policies().flat_map(Policy::domains));
        // One example name per pattern. An `Endpoint` borrows its names as a slice.
        let domains = Vec::from_iter(patterns.iter().map(|pattern| [pattern.representative()]));
        let mut ends = self.ends_with_addresses();
        if self.direction == Direction::Egress {
            for (pattern, names) in patterns.iter().zip(&domains) {
                let endpoint = Endpoint { names, ..Endpoint::default() };
                ends.push(OtherEnd { name: pattern.to_string(), endpoint });
            }
        }

        let opened = self.opened_ports(ends);
        let Self { pod, direction, .. } = *self;
        opened.into_iter().map(|(ports, ends)| Opening::Ports { pod, direction, ports, ends }).collect()
    }

    /// Returns each list of ports that the change opens, with the names of the ends for which it does.
    fn opened_ports(&self, ends: Vec<OtherEnd<'_>>) -> BTreeMap<String, Vec<String>> {
        let spans = self.port_spans();
        let mut names_by_ports = BTreeMap::<String, Vec<String>>::new();
        for OtherEnd { name, endpoint } in ends {
            let opened = Vec::from_iter(spans.iter().copied().filter(|&span| self.is_opened(endpoint, span)));
            if opened.is_empty() {
                continue;
            }
            let ports = if opened == spans { "all ports".to_owned() } else { describe(&opened) };
            let names = names_by_ports.entry(ports).or_default();
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names_by_ports
    }

    /// Returns an outside host, all pods, all nodes, and both ends of each range in the policies.
    fn ends_with_addresses(&self) -> Vec<OtherEnd<'_>> {
        let outside = self.after.endpoint(OUTSIDE_HOST);
        let mut ends = vec![OtherEnd { name: "any outside host".to_owned(), endpoint: outside }];
        for pod in self.after.pods.values() {
            ends.push(OtherEnd { name: pod.workload_name(), endpoint: Endpoint::from(&**pod) });
        }
        for node in self.after.nodes.values() {
            let address = node.addresses.first().copied();
            let endpoint = Endpoint { node: Some(node), address, ..Endpoint::default() };
            ends.push(OtherEnd { name: format!("the node {}", node.host_name()), endpoint });
        }
        for peer in self.policies().flat_map(Policy::peers) {
            let Peer::Block(block) = peer else { continue };
            for range in std::iter::once(&block.cidr).chain(&block.except) {
                for address in [range.network(), range.broadcast()] {
                    let endpoint = Endpoint { address: Some(address), ..Endpoint::default() };
                    ends.push(OtherEnd { name: range.to_string(), endpoint });
                }
            }
        }
        ends
    }

    /// Returns the numbers for which a port of a rule may stand. A named port can differ from pod to pod.
    fn numbers_of(&self, port: &PortMatch) -> Vec<PortRange> {
        match port {
            &PortMatch::Numbers { protocol, first, last } => vec![PortRange { protocol, first, last }],
            PortMatch::Name { name, .. } => {
                let declared = self.after.pods.values().flat_map(|pod| pod.ports.iter());
                declared
                    .filter(|port| port.name == *name)
                    .map(|port| PortRange { protocol: port.protocol, first: port.number, last: port.number })
                    .collect()
            }
        }
    }

    /// Divides all ports into ranges that each rule treats alike.
    fn port_spans(&self) -> Vec<PortRange> {
        let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
        let mut starts = BTreeSet::from(protocols.map(|protocol| (protocol, LOWEST_PORT)));
        let rules = self.policies().flat_map(|policy| policy.rules(self.direction).unwrap_or_default());
        for port in rules.flat_map(|rule| rule.ports.iter().flatten()) {
            for PortRange { protocol, first, last } in self.numbers_of(port) {
                starts.insert((protocol, first));
                if let Some(next) = last.checked_add(1) {
                    starts.insert((protocol, next));
                }
            }
        }

        let mut spans = Vec::<PortRange>::new();
        for (protocol, first) in starts {
            if let Some(previous) = spans.last_mut()
                && previous.protocol == protocol
            {
                // The starts are sorted and distinct, so `first` is above `previous.first`.
                previous.last = first - 1;
            }
            spans.push(PortRange { protocol, first, last: u16::MAX });
        }
        spans
    }

    fn is_opened(&self, other: Endpoint<'_>, span: PortRange) -> bool {
        self.is_allowed(self.after, &self.new, other, span)
            && !self.is_allowed(self.before, &self.old, other, span)
    }

    fn is_allowed(
        &self,
        cluster: &ClusterState,
        policies: &[&Policy],
        other: Endpoint<'_>,
        span: PortRange,
    ) -> bool {
        // The labels of a node can differ between the two states.
        let other = Endpoint { node: other.node.and_then(|node| cluster.nodes.get(&node.name)), ..other };
        let own = Endpoint::from(self.pod);
        let (source, destination) = match self.direction {
            Direction::Ingress => (other, own),
            Direction::Egress => (own, other),
        };

        let connection = Connection { source, destination, protocol: span.protocol, port: span.first };
        decide(cluster, policies, self.direction, &connection).is_allowed()
    }
}

fn describe(spans: &[PortRange]) -> String {
    let mut parts = Vec::new();
    for PortRange { protocol, first, last } in spans {
        parts.push(if first == last {
            format!("{protocol} {first}")
        } else {
            format!("{protocol} {first}-{last}")
        });
    }
    parts.join(", ")
}
