//! Collects the peers and ports that each application of a namespace needs.
//!
//! A *subject* is an application that gets a policy. A *doubt* is a comment in that policy: it marks a rule
//! that allows more than the log has, or may not last.

use std::collections::{BTreeMap, BTreeSet};

use weave_flow_log::{End, Flow};
use weave_policy::{DomainName, Protocol};
use weave_proto::ports::DNS_PORT;

use super::applications::{ApplicationId, Applications};
use super::hosts::HostPeers;
use super::peers::{Peer, Port, PortsByPeer, Reason, RulePeer};
use crate::addresses::private_network;
use crate::cluster::{Cluster, domains_of, is_behind_gateway, is_subject_to_policies};
use crate::lookups::{DnsServer, Lookups, is_lookup};
use crate::replay::FlowName;
use crate::risks::FIRST_EPHEMERAL_PORT;
use crate::roles::{NodeRole, node_role};

/// A resolver repeats a question by TCP if the answer is large. That is rare, so the log may have only UDP.
const DNS_PORTS: [Port; 2] =
    [Port { protocol: Protocol::Tcp, number: DNS_PORT }, Port { protocol: Protocol::Udp, number: DNS_PORT }];

/// The connections that a subject accepts and opens.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    pub(super) ingress: PortsByPeer,
    pub(super) egress: PortsByPeer,
    /// The outside hosts that it has found by name. These are not in `egress`.
    pub(super) domains: BTreeSet<(DomainName, Port)>,
    /// The ports that get no rule, because they are taken for those of probes.
    pub(super) possible_probes: BTreeSet<Port>,
    /// The flows whose ports may be others next time.
    pub(super) with_changing_ports: BTreeSet<FlowName>,
}

/// Returns the traffic of each subject: its flows, and DNS if it opens any connection.
pub(super) fn collect(
    namespace: &str,
    flows: &[&Flow],
    applications: &Applications<'_>,
    cluster: &Cluster,
) -> BTreeMap<ApplicationId, Traffic> {
    let subjects =
        applications.all.iter().enumerate().filter(|(_, application)| application.namespace == namespace);
    let traffic = subjects.map(|(id, _)| (id, Traffic::default())).collect();
    let mut collector = Collector { applications, cluster, lookups: Lookups::new(flows, cluster), traffic };

    let mut clients = BTreeSet::new();
    for &flow in flows.iter().filter(|flow| !is_behind_gateway(flow)) {
        collector.add(flow);
        clients.extend(collector.subject(&flow.key.source));
    }
    for id in clients {
        collector.add_presumed_lookups(id);
    }

    collector.find_changing_ports(flows);
    for traffic in collector.traffic.values_mut() {
        traffic.drop_doubts_about_open_ports();
    }
    collector.traffic
}

/// The two ends and the protocol of some flows, and the subject that gets a doubt about them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pair {
    subject: ApplicationId,
    source: String,
    destination: String,
    protocol: weave_flow_log::Protocol,
}

struct Collector<'a> {
    applications: &'a Applications<'a>,
    cluster: &'a Cluster,
    lookups: Lookups<'a>,
    traffic: BTreeMap<ApplicationId, Traffic>,
}

impl Collector<'_> {
    fn application(&self, end: &End) -> Option<ApplicationId> {
        self.applications.of(end.workload()?)
    }

    fn subject(&self, end: &End) -> Option<ApplicationId> {
        self.application(end).filter(|id| self.traffic.contains_key(id))
    }

    /// Adds a flow to the traffic of those of its ends that are subjects.
    fn add(&mut self, flow: &Flow) {
        let port = Port { protocol: flow.key.protocol.for_policies(), number: flow.key.port };
        // Only a rule without ports would match such a flow, and that would open all ports.
        if port.protocol == Protocol::Other || port.number == 0 {
            return;
        }

        if let Some(id) = self.subject(&flow.key.source) {
            self.add_egress(id, flow, port);
        }
        if let Some(id) = self.subject(&flow.key.destination) {
            self.add_ingress(id, flow, port);
        }
    }

    fn add_egress(&mut self, subject: ApplicationId, flow: &Flow, port: Port) {
        let servers = self.servers(flow);
        let traffic = self.traffic.entry(subject).or_default();
        for domain in domains_of(&flow.key.destination) {
            traffic.domains.insert((domain, port));
        }
        for server in servers {
            traffic.egress.entry(server).or_default().extend(needed_ports(flow, port));
        }
    }

    fn add_ingress(&mut self, subject: ApplicationId, flow: &Flow, port: Port) {
        let client = match node_role(flow, self.cluster) {
            Some(NodeRole::Prober | NodeRole::Exempt) => return,
            Some(NodeRole::PossibleProber) => {
                self.traffic.entry(subject).or_default().possible_probes.insert(port);
                return;
            }
            Some(NodeRole::Client) => match self.cluster.selectable_node(&flow.key.source) {
                Some(node) => Some(RulePeer::certain(Peer::Node(node))),
                None => Some(RulePeer::ANY_CLIENT),
            },
            None => self.client(&flow.key.source),
        };
        if let Some(client) = client {
            let traffic = self.traffic.entry(subject).or_default();
            traffic.ingress.entry(client).or_default().extend(needed_ports(flow, port));
        }
    }

    /// Adds DNS to the traffic of a subject that has made no lookup.
    fn add_presumed_lookups(&mut self, id: ApplicationId) {
        let application = &self.applications.all[id];
        if application.workloads.iter().any(|workload| self.lookups.has_client(workload)) {
            return;
        }

        let presumed = self.lookups.presumed_servers(application.namespace);
        let doubt = if presumed.is_guess { Some(Reason::GuessedDns) } else { None };
        for server in presumed.servers {
            match server {
                DnsServer::Usual => self.add_dns_egress(id, RulePeer { doubt, peer: Peer::UsualDnsServer }),
                DnsServer::Known(server) => self.add_lookup(id, &server, doubt),
            }
        }
    }

    /// Lets a subject ask a DNS server. `doubt` replaces any other doubt about the client's rule.
    fn add_lookup(&mut self, client: ApplicationId, server: &End, doubt: Option<Reason>) {
        let peers = match self.application(server) {
            Some(id) => vec![RulePeer::certain(Peer::Application(id))],
            None => self.hosts().resolvers(server),
        };
        for peer in peers {
            self.add_dns_egress(client, RulePeer { doubt: doubt.or(peer.doubt), ..peer });
        }
        for domain in domains_of(server) {
            let port = Port { protocol: Protocol::Udp, number: DNS_PORT };
            self.traffic.entry(client).or_default().domains.insert((domain, port));
        }

        if let Some(id) = self.subject(server) {
            let ingress = &mut self.traffic.entry(id).or_default().ingress;
            ingress.entry(RulePeer::certain(Peer::Application(client))).or_default().extend(DNS_PORTS);
        }
    }

    fn add_dns_egress(&mut self, client: ApplicationId, server: RulePeer) {
        self.traffic.entry(client).or_default().egress.entry(server).or_default().extend(DNS_PORTS);
    }

    /// Finds the pairs that have used several ephemeral ports once each, as FTP does. One subject of a pair
    /// gets the doubt.
    fn find_changing_ports(&mut self, flows: &[&Flow]) {
        let mut pairs = BTreeMap::<_, BTreeMap<FlowName, u64>>::new();
        for &flow in flows {
            if flow.key.port < FIRST_EPHEMERAL_PORT || !is_subject_to_policies(flow) {
                continue;
            }
            let subject = self.subject(&flow.key.destination).or_else(|| self.subject(&flow.key.source));
            let Some(subject) = subject else { continue };

            let name = FlowName::from(flow);
            let pair = Pair {
                subject,
                source: name.source.clone(),
                destination: name.destination.clone(),
                protocol: name.protocol,
            };
            let connections = pairs.entry(pair).or_default().entry(name).or_default();
            *connections = connections.saturating_add(flow.connections);
        }

        for (pair, mut used) in pairs {
            used.retain(|_, connections| *connections <= 1);
            if used.len() > 1 {
                self.traffic.entry(pair.subject).or_default().with_changing_ports.extend(used.into_keys());
            }
        }
    }

    /// Returns the peer that stands for a source other than a node. `None` if no rule can name it.
    fn client(&self, source: &End) -> Option<RulePeer> {
        match source {
            End::Outside { address, .. } if private_network(*address).is_some() => {
                Some(RulePeer::doubtful(Peer::Address(*address), Reason::PrivateClients))
            }
            End::Outside { .. } | End::Hosts { .. } => Some(RulePeer::ANY_CLIENT),
            End::Workload(_) | End::Container { .. } | End::Node { .. } | End::Unnamed { .. } | End::Many => {
                Some(RulePeer::certain(Peer::Application(self.application(source)?)))
            }
        }
    }

    /// Returns the peers that stand for the destination of a flow.
    fn servers(&self, flow: &Flow) -> Vec<RulePeer> {
        if let Some(id) = self.application(&flow.key.destination) {
            let doubt = if flow.has_late_replies { Some(Reason::LateReplies) } else { None };
            return vec![RulePeer { doubt, peer: Peer::Application(id) }];
        }
        self.hosts().destinations(flow)
    }

    fn hosts(&self) -> HostPeers<'_> {
        HostPeers { cluster: self.cluster, lookups: &self.lookups }
    }
}

/// Returns the ports that a rule must have for a flow to `port`.
fn needed_ports(flow: &Flow, port: Port) -> Vec<Port> {
    if is_lookup(flow) { DNS_PORTS.to_vec() } else { vec![port] }
}

impl Traffic {
    /// Removes the ports that are open to all clients from the possible probes and from the rules for private
    /// addresses. The rules for pods keep them, in case the operator narrows the open rule.
    fn drop_doubts_about_open_ports(&mut self) {
        let Some(open) = self.ingress.get(&RulePeer::ANY_CLIENT).cloned() else {
            return;
        };
        self.possible_probes.retain(|port| !open.contains(port));
        for (client, ports) in &mut self.ingress {
            if client.doubt == Some(Reason::PrivateClients) {
                ports.retain(|port| !open.contains(port));
            }
        }
        self.ingress.retain(|_, ports| !ports.is_empty());
    }
}
