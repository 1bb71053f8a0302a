//! Finds the nodes of a cluster by the names and addresses that the flow log has.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::LazyLock;

use weave_flow_log::End;
use weave_policy::{HOST_NAME_LABEL, Node, PEER_LABEL};
use weave_proto::addr::{address_at, position};

use super::Cluster;

/// The most characters that Kubernetes allows in the value of a label.
const MAX_LABEL_VALUE_LEN: usize = 63;

/// Without Kubernetes, a node without labels stands for a removed or future one.
static UNKNOWN_NODE: LazyLock<Node> = LazyLock::new(Node::default);

/// The position of a node among those of a [`Cluster`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeId(usize);

impl Cluster {
    /// Returns the node that an end is, if a rule can select it. In Kubernetes, a pod may need any node tomorrow.
    /// Rules select only a node's addresses in the overlay.
    pub(crate) fn selectable_node(&self, end: &End) -> Option<NodeId> {
        let End::Node { address: Some(address), .. } = end else { return None };
        if self.is_kubernetes() {
            return None;
        }
        let is_end = |node: &Node| node.addresses.contains(address) && node.labels.get(PEER_LABEL).is_some();
        self.state.nodes.values().position(is_end).map(NodeId)
    }

    /// Returns the label that selects only this node: its host name, or else its peer name.
    pub(crate) fn node_label(&self, NodeId(position): NodeId) -> Option<(&'static str, &str)> {
        let node = self.state.nodes.values().nth(position)?;
        match self.unique_host_name(node) {
            Some(name) => Some((HOST_NAME_LABEL, name)),
            None => Some((PEER_LABEL, node.labels.get(PEER_LABEL)?)),
        }
    }

    /// Returns a node's host name if no other node has it, and if a label can have it as its value.
    fn unique_host_name<'a>(&'a self, node: &'a Node) -> Option<&'a str> {
        let name = node.nickname.as_deref().filter(|name| is_label_value(name))?;
        let has_name =
            |other: &&Node| other.host_name() == name || other.labels.get(HOST_NAME_LABEL) == Some(name);
        (self.state.nodes.values().filter(has_name).count() == 1).then_some(name)
    }

    /// Labels the nodes with their host names, as `weave policy apply` would. Until then, the nodes of a locked
    /// mesh have only the names that the applied policies use.
    pub(super) fn bind_host_names(&mut self) {
        let mut holders = BTreeMap::<String, usize>::new();
        for node in self.state.nodes.values() {
            let name = node.labels.get(HOST_NAME_LABEL).unwrap_or_else(|| node.host_name());
            *holders.entry(name.to_owned()).or_default() += 1;
        }
        for node in self.state.nodes.values_mut() {
            if let Some(name) = &node.nickname
                && node.labels.get(HOST_NAME_LABEL).is_none()
                && holders.get(name) == Some(&1)
            {
                node.labels.insert(HOST_NAME_LABEL, name);
            }
        }
    }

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

/// Returns whether Kubernetes accepts a text as the value of a label.
fn is_label_value(text: &str) -> bool {
    let is_alphanumeric = |letter: char| letter.is_ascii_alphanumeric();
    text.len() <= MAX_LABEL_VALUE_LEN
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|letter| is_alphanumeric(letter) || "-_.".contains(letter))
}
