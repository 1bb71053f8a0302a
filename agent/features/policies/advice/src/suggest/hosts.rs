//! Chooses the peers of an egress rule for a destination that is no application: a node or an outside host.
//!
//! Without Kubernetes, a rule can select a node by its name. It can name any other host only by its address. If
//! that may change, the rule gets a whole network or a comment for the operator.

use std::net::{IpAddr, Ipv4Addr};

use weave_flow_log::{End, Flow};
use weave_proto::Cidr;
use weave_proto::ports::DNS_ADDRESS;

use super::peers::{Peer, Reason, RulePeer};
use crate::addresses::{bare_address, private_network};
use crate::cluster::Cluster;
use crate::lookups::{Lookups, is_lookup};

/// Chooses the peers for hosts, from what the cluster and the DNS lookups show about their addresses.
pub(super) struct HostPeers<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) lookups: &'a Lookups<'a>,
}

impl HostPeers<'_> {
    /// Returns the peers that stand for the destination of a flow. The list is empty for a destination with
    /// a domain name, which is allowed by that name, and for one whose address is unknown.
    pub(super) fn destinations(&self, flow: &Flow) -> Vec<RulePeer> {
        let end = &*flow.key.destination;
        if is_lookup(flow) {
            return self.resolvers(end);
        }

        if let Some(node) = self.cluster.selectable_node(end) {
            return vec![RulePeer::certain(Peer::Node(node))];
        }

        let Some(address) = bare_address(end) else { return self.unlisted_servers(end) };
        if self.lookups.is_fixed_destination(flow, address) {
            vec![RulePeer::certain(Peer::Address(address))]
        } else {
            self.changing_servers(end, address)
        }
    }

    /// Returns the peers that stand for a DNS server.
    pub(super) fn resolvers(&self, end: &End) -> Vec<RulePeer> {
        // Even a resolver with a domain name needs its address: a pod asks it before it can know that name.
        let (End::Node { address: Some(address), .. } | End::Outside { address, .. }) = *end else {
            return self.unlisted_servers(end);
        };
        if self.cluster.is_agent_dns(address) {
            vec![RulePeer::certain(Peer::Address(DNS_ADDRESS.into()))]
        } else if self.lookups.is_fixed_resolver(address) {
            vec![RulePeer::certain(Peer::Address(address))]
        } else {
            self.changing_servers(end, address)
        }
    }

    /// Returns all addresses if the end stands for many hosts without names, and no peer otherwise.
    fn unlisted_servers(&self, end: &End) -> Vec<RulePeer> {
        if matches!(end, End::Hosts { domains, .. } if domains.is_empty()) {
            RulePeer::networks(self.all_addresses(), Reason::ManyServers)
        } else {
            Vec::new()
        }
    }

    /// Returns the network of all addresses for IPv4, and for each family that pods have.
    fn all_addresses(&self) -> impl Iterator<Item = Cidr> {
        let families = self.cluster.pod_ranges().map(Cidr::first).chain([Ipv4Addr::UNSPECIFIED.into()]);
        families.filter_map(|address| Cidr::containing(address, 0))
    }

    /// Returns the peers for a destination whose address may change: the network of all nodes for a node, and
    /// the present address for another host.
    fn changing_servers(&self, end: &End, address: IpAddr) -> Vec<RulePeer> {
        if !self.cluster.is_node(end) {
            vec![RulePeer::doubtful(Peer::Address(address), Reason::UnnamedServers)]
        } else if self.cluster.is_in_pod_range(address) {
            RulePeer::networks(self.cluster.pod_ranges(), Reason::NodesAsServers)
        } else {
            // If nodes have public addresses, a new one may have any address.
            let network = private_network(address).or_else(|| Cidr::containing(address, 0));
            RulePeer::networks(network, Reason::NodesAsServers)
        }
    }
}
