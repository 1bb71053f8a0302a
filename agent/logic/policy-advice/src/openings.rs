//! Finds what new policies would allow that the present ones deny, whether the flow log has seen it or not.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use weave_policy::{
    ClusterState, Connection, Direction, Endpoint, Peer, Pod, Policy, PortMatch, PortRange, Protocol,
    evaluate,
};
use weave_proto::text::abridged;

/// The most other ends that one opening names.
const MAX_NAMED: usize = 5;
/// Stands for any host on the internet.
const OUTSIDE_HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 17, 255, 254));

/// Returns one sentence for each opening. Both states must have the same pods and nodes.
pub fn openings(before: &ClusterState, after: &ClusterState) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for pod in after.pods.values() {
        for direction in [Direction::Ingress, Direction::Egress] {
            let old = before.policies_of(pod, direction);
            let new = after.policies_of(pod, direction);
            if old.is_empty() || (old == new && before.namespaces == after.namespaces) {
                continue;
            }
            if new.is_empty() {
                found.insert(format!("{pod} loses its isolation for {direction}"));
                continue;
            }
            let change = PodChange { before, after, pod, direction, policies: [old, new].concat() };
            found.extend(change.openings());
        }
    }

    for (name, policy) in &before.policies {
        let has_pods = before.pods.values().any(|pod| before.selects(&policy.subject, pod));
        if !has_pods && after.policies.get(name) != Some(policy) {
            found.insert(format!(
                "possibly the containers of {policy}: none runs, so its change is not checked"
            ));
        }
    }
    found
}

/// One direction of a pod whose policies change.
struct PodChange<'a> {
    before: &'a ClusterState,
    after: &'a ClusterState,
    pod: &'a Pod,
    direction: Direction,
    /// Its old and its new policies.
    policies: Vec<&'a Policy>,
}

impl PodChange<'_> {
    fn openings(&self) -> Vec<String> {
        let patterns = BTreeSet::from_iter(self.policies.iter().flat_map(|policy| policy.domains()));
        let domains = Vec::from_iter(patterns.iter().map(|pattern| [pattern.representative()]));
        let mut ends = self.other_ends();
        if self.direction == Direction::Egress {
            for (pattern, names) in patterns.iter().zip(&domains) {
                ends.push((pattern.to_string(), Endpoint { names, ..Endpoint::default() }));
            }
        }

        let spans = self.port_spans();
        let mut names_by_ports = BTreeMap::<String, Vec<String>>::new();
        for (name, end) in ends {
            let opened = Vec::from_iter(spans.iter().copied().filter(|&span| self.is_opened(end, span)));
            if opened.is_empty() {
                continue;
            }
            let ports = if opened == spans { "all ports".to_owned() } else { describe(&opened) };
            let names = names_by_ports.entry(ports).or_default();
            if !names.contains(&name) {
                names.push(name);
            }
        }

        let mut sentences = Vec::new();
        for (ports, names) in names_by_ports {
            let names = abridged(names, MAX_NAMED);
            sentences.push(match self.direction {
                Direction::Ingress => format!("{} accepts {ports} from {names}", self.pod),
                Direction::Egress => format!("{} may connect to {ports} of {names}", self.pod),
            });
        }
        sentences
    }

    fn other_ends(&self) -> Vec<(String, Endpoint<'_>)> {
        let mut ends = vec![("any outside host".to_owned(), self.after.endpoint(OUTSIDE_HOST))];
        for pod in self.after.pods.values() {
            ends.push((pod.to_string(), Endpoint::from(&**pod)));
        }
        for node in self.after.nodes.values() {
            let end = Endpoint {
                node: Some(node),
                address: node.addresses.first().copied(),
                ..Endpoint::default()
            };
            ends.push((format!("the node {}", node.host_name()), end));
        }
        for peer in self.policies.iter().flat_map(|policy| policy.peers()) {
            let Peer::Block(block) = peer else { continue };
            for range in std::iter::once(&block.cidr).chain(&block.except) {
                for address in [range.network(), range.broadcast()] {
                    ends.push((
                        range.to_string(),
                        Endpoint { address: Some(address), ..Endpoint::default() },
                    ));
                }
            }
        }
        ends
    }

    /// Divides all ports into ranges that each rule treats alike.
    fn port_spans(&self) -> Vec<PortRange> {
        let mut starts = BTreeSet::from([(Protocol::Tcp, 1), (Protocol::Udp, 1), (Protocol::Sctp, 1)]);
        let rules = self.policies.iter().flat_map(|policy| policy.rules(self.direction).unwrap_or_default());
        for port in rules.flat_map(|rule| rule.ports.iter().flatten()) {
            if let PortMatch::Numbers { protocol, first, last } = *port {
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
                previous.last = first - 1;
            }
            spans.push(PortRange { protocol, first, last: u16::MAX });
        }
        spans
    }

    fn is_opened(&self, other: Endpoint<'_>, span: PortRange) -> bool {
        self.is_allowed(self.after, other, span) && !self.is_allowed(self.before, other, span)
    }

    fn is_allowed(&self, cluster: &ClusterState, other: Endpoint<'_>, span: PortRange) -> bool {
        // The labels of a node can differ between the two states.
        let other = Endpoint { node: other.node.and_then(|node| cluster.nodes.get(&node.name)), ..other };
        let own = Endpoint::from(self.pod);
        let inbound =
            Connection { source: other, destination: own, protocol: span.protocol, port: span.first };
        match self.direction {
            Direction::Ingress => evaluate(cluster, &inbound).ingress.is_allowed(),
            Direction::Egress => {
                evaluate(cluster, &Connection { source: own, destination: other, ..inbound })
                    .egress
                    .is_allowed()
            }
        }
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
