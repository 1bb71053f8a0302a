//! Says which nodes and addresses of a flow may be others tomorrow, and which DNS servers a workload may
//! need.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_flow_log::{End, Flow, Protocol, Workload};
use weave_proto::Cidr;
use weave_proto::ports::{DNS_ADDRESS, DNS_PORT};

use crate::cluster::{Cluster, WorkloadName, is_from_own_node};

/// The namespace and the label of the DNS server's pods in kubeadm, k3s and the large clouds.
pub(crate) const DNS_NAMESPACE: &str = "kube-system";
pub(crate) const USUAL_DNS_LABEL: (&str, &str) = ("k8s-app", "kube-dns");
/// The ports of Kubernetes' API servers. Pods find them without DNS, and a managed one changes its addresses.
const API_SERVER_PORTS: [u16; 2] = [443, 6443];
/// By which factor probes may exceed the connections that their periods give. Rollouts, redirects and former
/// replicas add some.
const PROBE_TOLERANCE: u64 = 3;
/// How many further connections count as probes. Hooks have no period, and the kubelet probes a starting pod
/// more often.
const MAX_EXTRA_PROBES: u64 = 200;
const SECONDS_PER_HOUR: u64 = 3600;
/// The networks of RFC 1918, RFC 6598 and RFC 4193.
const PRIVATE_NETWORKS: [&str; 5] =
    ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"];

/// Returns the private network that has this address, if any.
pub(crate) fn private_network(address: IpAddr) -> Option<Cidr> {
    PRIVATE_NETWORKS
        .iter()
        .filter_map(|text| text.parse::<Cidr>().ok())
        .find(|network| network.contains(address))
}

const fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if address.is_link_local())
}

pub(crate) const fn is_lookup(flow: &Flow) -> bool {
    flow.key.port == DNS_PORT && matches!(flow.key.protocol, Protocol::Tcp | Protocol::Udp)
}

/// Returns the address of a node, or of an outside host without a name.
pub(crate) const fn bare_address(end: &End) -> Option<IpAddr> {
    if let End::Node { address: Some(address), .. } | End::Outside { address, domain: None, .. } = end {
        Some(*address)
    } else {
        None
    }
}

/// Returns a pod that stands for the DNS server of most clusters.
pub(crate) fn usual_dns_server() -> End {
    let namespace = DNS_NAMESPACE.to_owned();
    let labels = [USUAL_DNS_LABEL].into();
    End::Workload(Workload { namespace, name: USUAL_DNS_LABEL.1.to_owned(), labels, ..Workload::default() })
}

/// Why a node connects to a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeRole {
    /// It checks its own pod. That needs no rule, wherever the pod runs.
    Prober,
    /// It has connected only to its own pods, whose probes are not known, or do not explain so many
    /// connections.
    PossibleProber,
    /// It forwards a NodePort, calls a webhook, or runs another client.
    Client,
}

/// Returns the role of a flow's source. `None` unless that is a node.
pub(crate) fn node_role(flow: &Flow, cluster: &Cluster) -> Option<NodeRole> {
    if !is_from_own_node(flow) {
        return if cluster.is_node(&flow.key.source) { Some(NodeRole::Client) } else { None };
    }
    // Containers declare no probes, and no scheduler separates them from the programs of their host.
    if !cluster.is_kubernetes() || flow.key.port == 0 {
        return Some(NodeRole::Prober);
    }

    let Some(ports) =
        flow.key.destination.workload().and_then(|workload| cluster.probes.get(&workload.into()))
    else {
        return Some(NodeRole::PossibleProber);
    };
    if flow.key.protocol != Protocol::Tcp {
        return Some(NodeRole::Client);
    }
    let Some(per_hour) = ports.get(&flow.key.port) else {
        return Some(NodeRole::Client);
    };

    let expected = per_hour.saturating_mul(flow.last.saturating_sub(flow.first)) / SECONDS_PER_HOUR;
    let is_explained = flow.connections <= expected * PROBE_TOLERANCE + MAX_EXTRA_PROBES;
    Some(if is_explained { NodeRole::Prober } else { NodeRole::PossibleProber })
}

/// The DNS lookups in the log.
pub(crate) struct Lookups<'a> {
    cluster: &'a Cluster,
    clients: BTreeSet<WorkloadName>,
    /// The servers that a pod gets by default, each with a namespace that has asked it.
    default_servers: BTreeSet<(&'a str, &'a End)>,
}

/// The DNS servers for a workload that has asked none.
pub(crate) struct PresumedServers {
    pub(crate) servers: Vec<End>,
    /// Whether the log does not show which servers the pods of the namespace ask.
    pub(crate) is_guess: bool,
}

impl<'a> Lookups<'a> {
    pub(crate) fn new(flows: &[&'a Flow], cluster: &'a Cluster) -> Self {
        let mut lookups = Self { cluster, clients: BTreeSet::new(), default_servers: BTreeSet::new() };
        for &flow in flows.iter().filter(|flow| is_lookup(flow)) {
            let Some(client) = flow.key.source.workload() else { continue };
            let server = &*flow.key.destination;
            lookups.clients.insert(client.into());
            let is_trusted =
                bare_address(server).is_some_and(|address| cluster.resolvers().contains(&address));
            if is_trusted || server.namespace() == Some(DNS_NAMESPACE) || cluster.is_node(server) {
                lookups.default_servers.insert((client.namespace.as_str(), server));
            }
        }
        lookups
    }

    pub(crate) fn has_client(&self, workload: &Workload) -> bool {
        self.clients.contains(&workload.into())
    }

    /// Returns the servers for a workload without a lookup. It may have found its names before the log began,
    /// and its next pod asks again.
    pub(crate) fn presumed_servers(&self, namespace: &str) -> PresumedServers {
        let asked = self.default_servers.iter().filter(|(asking, _)| *asking == namespace);
        let mut servers: Vec<End> = asked.map(|&(_, server)| server.clone()).collect();
        let is_guess = servers.is_empty() && self.cluster.is_kubernetes();
        if is_guess {
            servers.push(usual_dns_server());
            servers.extend(self.cluster.resolvers().iter().map(|&address| End::outside(address, [])));
        } else if servers.is_empty() {
            // Only the agent and the runtime know the names of containers, and the runtime needs no rule.
            servers.push(End::outside(DNS_ADDRESS.into(), []));
        }
        PresumedServers { servers, is_guess }
    }

    /// Returns whether the source of a flow will use the same destination address tomorrow, on whichever node
    /// it runs.
    pub(crate) fn is_fixed_destination(&self, flow: &Flow, address: IpAddr) -> bool {
        if is_link_local(address) {
            return true;
        }
        if is_lookup(flow) {
            return !self.cluster.belongs_to_one_node(address);
        }

        let may_be_resolved = flow.key.source.workload().is_some_and(|source| self.has_client(source));
        let may_be_api_server = self.cluster.is_kubernetes() && API_SERVER_PORTS.contains(&flow.key.port);
        let may_change = may_be_resolved || may_be_api_server || self.cluster.is_node(&flow.key.destination);
        private_network(address).is_some() && !may_change
    }
}
