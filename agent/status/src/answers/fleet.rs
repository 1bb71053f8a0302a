//! Collects the containers of all nodes, for `weave ps --all` and the page of nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Serialize;
use weave_policy::{ClusterState, Direction, Pod};
use weave_proto::PeerName;
use weave_proto::local::cni::PortMapping;
use weave_proto::local::control::Failure;
use weave_proto::local::status::{AllocationStatus, Status};
use weave_proto::networks::Network;
use weave_proto::peer::Query;

use crate::containers::{label, short_id, split_name};
use crate::peers::{host_names, locked_membership, member_names};

/// The query whose answer lists a node's containers.
pub const QUERY: Query = Query::Status { brief: false };

/// The containers of a mesh.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Fleet {
    /// Sorted by namespace and name.
    pub containers: Vec<FleetContainer>,
    /// The nodes whose containers are missing.
    pub unanswered: Vec<UnansweredNode>,
}

/// One interface of a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct FleetContainer {
    /// `None` if its labels are unknown.
    pub namespace: Option<String>,
    /// Its name, or else the start of its ID.
    pub name: String,
    /// The host name of its node.
    pub node: String,
    /// Its IPv4 address.
    pub address: IpAddr,
    /// The directions in which policies apply to it: `ingress` and `egress`. `None` if this node lacks its
    /// labels. The released JSON has these words, which differ from the serialised form of [`Direction`].
    pub isolated: Option<Vec<String>>,
    /// Its networks, first that of this address. Empty in Kubernetes, and on a node of an earlier release.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<Network>,
    /// The ports of its node that the agent leads to it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<PortMapping>,
    /// Its interfaces in networks other than weave, where no policy applies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_interfaces: Vec<String>,
}

/// A node that has not listed its containers.
#[derive(Debug, Clone, Serialize)]
pub struct UnansweredNode {
    /// Its host name.
    pub node: String,
    /// Its peer name.
    pub peer: PeerName,
    /// A phrase for the operator.
    pub reason: String,
}

/// Builds a [`Fleet`] from the answers of the nodes.
#[derive(Debug)]
pub struct FleetCollector {
    containers: Vec<FleetContainer>,
    unanswered: Vec<UnansweredNode>,
}

impl FleetCollector {
    /// Starts with the containers of this node. Each other node counts as unreachable until its answer is
    /// added.
    pub fn new(own: &Status) -> Self {
        let mut fleet = Self { containers: Vec::new(), unanswered: Vec::new() };
        let nodes = if locked_membership(own).is_some() { member_names(own) } else { host_names(own) };
        for (peer, node) in nodes {
            fleet.unanswered.push(UnansweredNode { node, peer, reason: "it is unreachable".to_owned() });
        }
        fleet.add_status(own.name, own);
        fleet
    }

    /// Adds a node's answer to [`QUERY`].
    pub fn add(&mut self, peer: PeerName, answer: Result<serde_json::Result<Status>, Failure>) {
        match answer {
            Ok(Ok(status)) => self.add_status(peer, &status),
            Ok(Err(error)) => self.set_reason(peer, &format!("its answer is invalid: {error}")),
            Err(failure) => self.set_reason(peer, &failure.message),
        }
    }

    fn add_status(&mut self, peer: PeerName, status: &Status) {
        let Some(ipam) = &status.ipam else {
            // A node that hides its containers from this one says so in its only warning.
            return self.set_reason(peer, status.warnings.first().map_or("it is starting", String::as_str));
        };

        self.unanswered.retain(|node| node.peer != peer);
        // An address without an interface, such as the node's own, belongs to no container.
        for allocation in ipam.allocations.iter().filter(|allocation| allocation.host_interface.is_some()) {
            let (namespace, name) = namespace_and_name(allocation);
            self.containers.push(FleetContainer {
                namespace,
                name,
                node: status.nickname.to_string(),
                address: allocation.address,
                isolated: None,
                networks: allocation.networks.clone(),
                host_ports: allocation.host_ports.clone(),
                other_interfaces: allocation.other_interfaces.clone(),
            });
        }
    }

    fn set_reason(&mut self, peer: PeerName, reason: &str) {
        if let Some(node) = self.unanswered.iter_mut().find(|node| node.peer == peer) {
            node.reason = reason.to_owned();
        }
    }

    /// Returns the addresses of the containers so far.
    pub fn addresses(&self) -> Vec<IpAddr> {
        self.containers.iter().map(|container| container.address).collect()
    }

    /// Sorts the containers, and notes which of them the policies isolate.
    pub fn finish(mut self, cluster: &ClusterState) -> Fleet {
        self.containers.sort_unstable();

        let mut pods = BTreeMap::new();
        for pod in cluster.pods.values() {
            pods.extend(pod.addresses.iter().map(|&address| (address, pod)));
        }
        for container in &mut self.containers {
            container.isolated = if cluster.policies.is_empty() {
                // Without policies, even a container with unknown labels is open.
                Some(Vec::new())
            } else {
                pods.get(&container.address).map(|pod| isolated_directions(cluster, pod))
            };
        }
        Fleet { containers: self.containers, unanswered: self.unanswered }
    }
}

/// Returns the names that the runtime reports for a container, or else those of its pod, or else any name.
fn namespace_and_name(allocation: &AllocationStatus) -> (Option<String>, String) {
    if let Some(identity) = &allocation.identity {
        return (Some(identity.namespace.clone()), identity.name.clone());
    }
    if let Some(pod) = &allocation.pod {
        let (namespace, name) = split_name(pod);
        return (Some(namespace.to_owned()), name.to_owned());
    }
    (None, label(allocation).unwrap_or_else(|| short_id(allocation)))
}

fn isolated_directions(cluster: &ClusterState, pod: &Pod) -> Vec<String> {
    let mut directions = Vec::new();
    for direction in [Direction::Ingress, Direction::Egress] {
        if !cluster.policies_of(pod, direction).is_empty() {
            directions.push(direction.to_string());
        }
    }
    directions
}
