//! Builds the [`NodeSnapshot`], the state that the kernel must be configured for, and outputs it when it has
//! changed.
//!
//! A change of the pods alone causes no snapshot, because CNI's ADD and DEL configure the kernel themselves.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use weave_paths::ForwardingTable;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::{Cidr, Ipv6Range};

use super::ControlPlane;
use crate::Output;
use crate::node::NodeSnapshot;

/// The addresses in a snapshot. They are cheap to compute, unlike its table and its pods.
struct NodeAddresses {
    address: Option<IpAddr>,
    extra_addresses: Vec<IpAddr>,
    peer_extra_addresses: BTreeSet<IpAddr>,
    own_ranges: Vec<Cidr>,
    ipv6: Option<Ipv6Range>,
    other_ipv6: BTreeSet<Cidr>,
    tcp_listeners: BTreeSet<SocketAddr>,
}

impl NodeAddresses {
    fn are_those_of(&self, snapshot: &NodeSnapshot) -> bool {
        self.address == snapshot.address
            && self.extra_addresses == snapshot.extra_addresses
            && self.peer_extra_addresses == snapshot.peer_extra_addresses
            && self.own_ranges == snapshot.own_ranges
            && self.ipv6 == snapshot.ipv6
            && self.other_ipv6 == snapshot.other_ipv6
            && self.tcp_listeners == snapshot.tcp_listeners
    }
}

impl ControlPlane {
    /// Returns whether the packets to the pods of any peer must be encrypted, and so depend on the agent.
    pub fn needs_encryption(&self) -> bool {
        self.published.snapshot.as_ref().is_some_and(|snapshot| snapshot.table.needs_encryption)
    }

    fn node_addresses(&self) -> NodeAddresses {
        NodeAddresses {
            address: self.own_addresses.exposed(),
            extra_addresses: self.extra_addresses(),
            peer_extra_addresses: self.peer_extra_addresses(),
            own_ranges: self.ranges_of(self.me),
            ipv6: self.ipv6_range(),
            other_ipv6: self.other_ipv6_ranges(),
            tcp_listeners: self.tcp_listeners(),
        }
    }

    /// Outputs a snapshot if the forwarding table or the node's addresses differ from the last one.
    pub(super) fn publish_table(&mut self) {
        let addresses = self.node_addresses();
        let table = self.overlay.table();
        let last = self.published.snapshot.as_ref();
        let is_published = last.is_some_and(|last| addresses.are_those_of(last) && table == *last.table);
        if !is_published {
            self.output_snapshot(addresses, table);
        }
    }

    /// Outputs a snapshot if the node's addresses differ from the last one. Builds the table only then.
    pub(super) fn publish_addresses(&mut self) {
        let addresses = self.node_addresses();
        let is_published = self.published.snapshot.as_ref().is_some_and(|last| addresses.are_those_of(last));
        if !is_published {
            self.output_snapshot(addresses, self.overlay.table());
        }
    }

    fn output_snapshot(&mut self, addresses: NodeAddresses, table: ForwardingTable) {
        let NodeAddresses {
            address,
            extra_addresses,
            peer_extra_addresses,
            own_ranges,
            ipv6,
            other_ipv6,
            tcp_listeners,
        } = addresses;
        let new = NodeSnapshot {
            universe: self.range,
            ipv6,
            other_ipv6,
            address,
            extra_addresses,
            peer_extra_addresses,
            own_ranges,
            tcp_listeners,
            table: table.into(),
            pods: self.ipam.allocations().filter_map(|allocation| allocation.port.clone()).collect(),
        };
        self.outputs.push_back(Output::Publish(Box::new(new.clone())));
        self.published.snapshot = Some(new);
    }

    /// Returns the addresses that are allocated under [`AttachmentKey::extra`], sorted.
    fn extra_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for allocation in self.ipam.allocations() {
            // The first test is cheaper, and fails for all pods.
            if allocation.key.is_reserved() && allocation.key == AttachmentKey::extra(allocation.address) {
                addresses.push(allocation.address);
            }
        }
        addresses.sort_unstable();
        addresses
    }
}
