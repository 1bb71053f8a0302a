//! Collects the peers and ports that each workload of a namespace needs. These workloads are the *subjects* of the policies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_flow_log::{End, Flow};
use weave_policy::{DomainName, Protocol};

use crate::cluster::{Cluster, WorkloadName, domain_of, is_subject_to_policies};

/// A resolver repeats a question by TCP if the answer is large. That is rare, so the log may have only UDP.
const DNS_PORTS: [Port; 2] =
    [Port { protocol: Protocol::Tcp, number: 53 }, Port { protocol: Protocol::Udp, number: 53 }];
/// The namespace of the cluster's DNS server.
pub(super) const DNS_NAMESPACE: &str = "kube-system";
/// The kinds of workloads outside Kubernetes.
const CONTAINER_KINDS: [&str; 2] = ["Compose", "Container"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Port {
    pub(super) protocol: Protocol,
    pub(super) number: u16,
}

/// The other end of a subject's connections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Peer {
    Workload(WorkloadName),
    /// The pods that serve DNS in most clusters. This stands in if the log names no DNS server.
    UsualDnsServer,
    /// The DNS server of the agent, on whichever node the subject runs.
    AgentDnsServer,
    Node {
        address: IpAddr,
        name: String,
    },
    Outside(IpAddr),
}

/// The destination ports that are used with each peer.
pub(super) type PortsByPeer = BTreeMap<Peer, BTreeSet<Port>>;

/// The connections that a subject accepts and opens.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub(super) ingress: PortsByPeer,
    pub(super) egress: PortsByPeer,
    /// The outside hosts that it has found by name. These are not in `egress`.
    pub(super) domains: BTreeSet<(DomainName, Port)>,
}

type TrafficBySubject = BTreeMap<WorkloadName, Traffic>;

/// Returns the traffic of each subject: its flows, and DNS if it opens any connection.
pub(super) fn collect<'a>(
    subjects: impl Iterator<Item = &'a WorkloadName>,
    flows: &[&Flow],
    cluster: &Cluster,
) -> TrafficBySubject {
    let mut traffic: TrafficBySubject = subjects.map(|name| (name.clone(), Traffic::default())).collect();
    for flow in flows.iter().filter(|flow| is_subject_to_policies(flow)) {
        let port = Port { protocol: flow.key.protocol.for_policies(), number: flow.key.port };
        // Only a rule without ports would match such a flow, and that would open all ports.
        if port.protocol == Protocol::Other || port.number == 0 {
            continue;
        }
        let Some(source) = peer_of(&flow.key.source, cluster) else { continue };
        if let Some(domain) = domain_of(&flow.key.destination) {
            if let Some(subject) = subject_of(&mut traffic, &source) {
                subject.domains.insert((domain, port));
            }
            continue;
        }
        let Some(destination) = peer_of(&flow.key.destination, cluster) else { continue };
        if !DNS_PORTS.contains(&port) {
            allow(&mut traffic, &source, &destination, &[port]);
        } else if matches!(destination, Peer::Node { address, .. } if cluster.is_agent_dns(address)) {
            allow(&mut traffic, &source, &Peer::AgentDnsServer, &DNS_PORTS);
        } else {
            allow(&mut traffic, &source, &destination, &DNS_PORTS);
        }
    }
    allow_missing_dns(&mut traffic);
    traffic
}

/// Returns `None` if no policy can name the end.
fn peer_of(end: &End, cluster: &Cluster) -> Option<Peer> {
    match end {
        End::Workload(workload) => cluster.knows(end).then(|| Peer::Workload(workload.into())),
        End::Node { name, address } => address.map(|address| Peer::Node { address, name: name.clone() }),
        End::Outside { address, .. } => Some(Peer::Outside(*address)),
        End::Container { .. } | End::Unnamed { .. } | End::Many => None,
    }
}

/// Adds connections to the traffic of those of their ends that are subjects.
fn allow(traffic: &mut TrafficBySubject, source: &Peer, destination: &Peer, ports: &[Port]) {
    if let Some(subject) = subject_of(traffic, source) {
        subject.egress.entry(destination.clone()).or_default().extend(ports);
    }
    if let Some(subject) = subject_of(traffic, destination) {
        subject.ingress.entry(source.clone()).or_default().extend(ports);
    }
}

fn subject_of<'a>(traffic: &'a mut TrafficBySubject, peer: &Peer) -> Option<&'a mut Traffic> {
    let Peer::Workload(name) = peer else { return None };
    traffic.get_mut(name)
}

/// Allows the cluster's DNS for each subject that opens connections, but has asked no resolver. It may have looked up its
/// names before the log began, and will do so again in its next pod. Outside Kubernetes, there is no usual server.
fn allow_missing_dns(traffic: &mut TrafficBySubject) {
    let is_in_dns_namespace =
        |peer: &&Peer| matches!(peer, Peer::Workload(name) if name.namespace == DNS_NAMESPACE);
    let mut servers: BTreeSet<_> =
        traffic.values().flat_map(Traffic::resolvers).filter(is_in_dns_namespace).cloned().collect();
    if servers.is_empty() {
        servers.insert(Peer::UsualDnsServer);
    }
    let clients: Vec<_> = traffic
        .iter()
        .filter(|(name, subject)| subject.lacks_resolver() && !CONTAINER_KINDS.contains(&name.kind.as_str()))
        .map(|(name, _)| Peer::Workload(name.clone()))
        .collect();
    for client in &clients {
        for server in &servers {
            allow(traffic, client, server, &DNS_PORTS);
        }
    }
}

impl Traffic {
    /// Returns whether the subject opens connections, but may ask no DNS server.
    pub(super) fn lacks_resolver(&self) -> bool {
        let opens_connections = !self.egress.is_empty() || !self.domains.is_empty();
        opens_connections && self.resolvers().next().is_none()
    }

    /// Returns the peers to which the subject sends DNS queries.
    fn resolvers(&self) -> impl Iterator<Item = &Peer> {
        let has_dns = |ports: &BTreeSet<Port>| DNS_PORTS.iter().all(|port| ports.contains(port));
        self.egress.iter().filter(move |(_, ports)| has_dns(ports)).map(|(peer, _)| peer)
    }
}
