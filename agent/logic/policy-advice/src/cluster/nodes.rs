//! Finds the nodes of a cluster by the names and addresses that the flow log has.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::LazyLock;

use weave_flow_log::End;
use weave_policy::Node;
use weave_proto::addr::{address_at, position};

use super::Cluster;

/// Without Kubernetes, a node without labels stands for a removed or future one.
static UNKNOWN_NODE: LazyLock<Node> = LazyLock::new(Node::default);

impl Cluster {
    /// Returns a node's address as policies see it. The log has a node's IPv4 address in the overlay. If pods
    /// have only IPv6, policies see the IPv6 address that follows from it.
    pub(super) fn node_address(&self, logged: IpAddr) -> IpAddr {
        match self.ipv6_range.and_then(|range| range.address(logged)) {
            Some(ipv6) if self.ipv4_range.is_none() => ipv6.into(),
            Some(_) | None => logged,
        }
    }

    pub(crate) fn is_in_pod_range(&self, logged: IpAddr) -> bool {
        self.pod_ranges().any(|range| range.contains(self.node_address(logged)))
    }

    /// Finds a node of the log. Its host name can differ from the name of the Node, so the address counts
    /// too.
    pub(super) fn logged_node(&self, host_name: &str, address: Option<IpAddr>) -> Option<&Node> {
        if let Some(node) = self.state.nodes.get(host_name) {
            return Some(node);
        }
        let address = address?;
        match self.node_at(address) {
            Some(node) => Some(node),
            None if !self.is_kubernetes() && self.is_in_pod_range(address) => Some(&UNKNOWN_NODE),
            None => None,
        }
    }

    /// Returns whether a DNS query to this address of a node reaches its agent. In Kubernetes, agents serve
    /// no DNS.
    pub(crate) fn is_agent_dns(&self, address: IpAddr) -> bool {
        !self.is_kubernetes() && self.belongs_to_one_node(address)
    }

    /// Returns whether an address at which the log saw a node is that node's own: a Node lists it, or it is
    /// in the overlay. Other addresses may be on all nodes, as that of node-local DNS is.
    pub(crate) fn belongs_to_one_node(&self, address: IpAddr) -> bool {
        self.node_at(address).is_some() || self.is_in_pod_range(address)
    }

    /// Returns whether the end is a node, with or without an agent.
    pub(crate) fn is_node(&self, end: &End) -> bool {
        if let End::Outside { address, .. } = end {
            // The log has a Kubernetes Node without an agent as an outside host.
            return self.node_at(*address).is_some();
        }
        matches!(end, End::Node { .. })
    }

    /// Returns the next address that no node has.
    pub(crate) fn unused_address_after(&self, mut address: IpAddr) -> IpAddr {
        let used: BTreeSet<_> = self.state.nodes.values().flat_map(|node| &node.addresses).collect();
        // This ends after at most one step more than the nodes have addresses.
        loop {
            address = address_at(position(address).wrapping_add(1), address);
            if !used.contains(&address) {
                return address;
            }
        }
    }

    pub(super) fn node_at(&self, address: IpAddr) -> Option<&Node> {
        self.state.nodes.values().find(|node| node.addresses.contains(&address))
    }
}
