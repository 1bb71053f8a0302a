//! Draws conclusions from the DNS lookups in the log: which servers a workload may need, and whether it keeps
//! the address of a destination or finds it by name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_flow_log::{End, Flow, Protocol, Workload};
use weave_proto::ports::{DNS_ADDRESS, DNS_PORT};

use crate::addresses::{bare_address, is_link_local, private_network};
use crate::cluster::{Cluster, WorkloadName};

/// The namespace and the label of the DNS server's pods in kubeadm, k3s and the large clouds.
pub(crate) const DNS_NAMESPACE: &str = "kube-system";
pub(crate) const USUAL_DNS_LABEL: (&str, &str) = ("k8s-app", "kube-dns");
/// The ports of Kubernetes' API servers. Pods find them without DNS, and a managed one changes its addresses.
const API_SERVER_PORTS: [u16; 2] = [443, 6443];

/// Returns whether a flow goes to a DNS server.
pub(crate) const fn is_lookup(flow: &Flow) -> bool {
    flow.key.port == DNS_PORT && matches!(flow.key.protocol, Protocol::Tcp | Protocol::Udp)
}

/// Returns a pod that stands for the DNS server of most clusters.
fn usual_dns_server() -> End {
    let (_, name) = USUAL_DNS_LABEL;
    End::Workload(Workload {
        namespace: DNS_NAMESPACE.to_owned(),
        name: name.to_owned(),
        labels: [USUAL_DNS_LABEL].into(),
        ..Workload::default()
    })
}

/// The DNS lookups in the log.
pub(crate) struct Lookups<'a> {
    cluster: &'a Cluster,
    clients: BTreeSet<WorkloadName>,
    /// The servers that a pod gets by default, each with a namespace that has asked it.
    default_servers: BTreeSet<(&'a str, &'a End)>,
}

/// A DNS server that a workload may ask.
pub(crate) enum DnsServer {
    /// The pods with [`USUAL_DNS_LABEL`] in [`DNS_NAMESPACE`].
    Usual,
    /// A server from the log or from the cluster's settings.
    Known(Box<End>),
}

impl DnsServer {
    fn at(address: IpAddr) -> Self {
        Self::Known(Box::new(End::outside(address, [])))
    }

    /// Returns the server as the destination of a flow.
    pub(crate) fn into_end(self) -> End {
        match self {
            Self::Usual => usual_dns_server(),
            Self::Known(end) => *end,
        }
    }
}

/// The DNS servers for a workload that has asked none.
pub(crate) struct PresumedServers {
    pub(crate) servers: Vec<DnsServer>,
    /// Whether these are only the servers of a typical Kubernetes cluster. This cluster may use others.
    pub(crate) is_guess: bool,
}

impl<'a> Lookups<'a> {
    pub(crate) fn new(flows: &[&'a Flow], cluster: &'a Cluster) -> Self {
        let mut lookups = Self { cluster, clients: BTreeSet::new(), default_servers: BTreeSet::new() };
        for &flow in flows.iter().filter(|flow| is_lookup(flow)) {
            let Some(client) = flow.key.source.workload() else { continue };
            let server = &*flow.key.destination;
            lookups.clients.insert(client.into());
            let is_resolver =
                bare_address(server).is_some_and(|address| cluster.resolvers().contains(&address));
            if is_resolver || server.namespace() == Some(DNS_NAMESPACE) || cluster.is_node(server) {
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
        let servers: Vec<_> = asked.map(|&(_, server)| DnsServer::Known(Box::new(server.clone()))).collect();
        if !servers.is_empty() {
            return PresumedServers { servers, is_guess: false };
        }
        if !self.cluster.is_kubernetes() {
            // Only the agent and the runtime know the names of containers, and the runtime needs no rule.
            return PresumedServers { servers: vec![DnsServer::at(DNS_ADDRESS.into())], is_guess: false };
        }

        let mut servers = vec![DnsServer::Usual];
        servers.extend(self.cluster.resolvers().iter().copied().map(DnsServer::at));
        PresumedServers { servers, is_guess: true }
    }

    /// Returns whether a pod probably keeps asking the DNS server at this address, on whichever node it runs.
    pub(crate) fn is_fixed_resolver(&self, address: IpAddr) -> bool {
        // A resolver is configured by its address. But a pod that asks its node asks another after a move.
        is_link_local(address) || !self.cluster.belongs_to_one_node(address)
    }

    /// Returns whether the source of a flow probably keeps using this destination address, on whichever node
    /// it runs.
    pub(crate) fn is_fixed_destination(&self, flow: &Flow, address: IpAddr) -> bool {
        if is_lookup(flow) {
            return self.is_fixed_resolver(address);
        }
        // A link-local service has the same address on every node.
        if is_link_local(address) {
            return true;
        }

        let may_be_resolved = flow.key.source.workload().is_some_and(|source| self.has_client(source));
        let may_be_api_server = self.cluster.is_kubernetes() && API_SERVER_PORTS.contains(&flow.key.port);
        let may_change = may_be_resolved || may_be_api_server || self.cluster.is_node(&flow.key.destination);
        private_network(address).is_some() && !may_change
    }
}
