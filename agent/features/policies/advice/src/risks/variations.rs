//! Derives the connections that a flow may need after an everyday change: from a new node, to another
//! address, or to a DNS server.

use std::net::Ipv4Addr;
use std::sync::Arc;

use weave_flow_log::{End, Flow, FlowKey, Protocol};
use weave_proto::ports::DNS_PORT;

use crate::addresses::bare_address;
use crate::cluster::Cluster;
use crate::lookups::{Lookups, is_lookup};
use crate::roles::{NodeRole, node_role};

/// An address that stands for the private ones among many outside hosts.
const PRIVATE_HOST: Ipv4Addr = Ipv4Addr::new(10, 255, 255, 254);

/// An everyday change after which a flow looks different.
#[derive(Clone, Copy)]
pub(super) enum Change {
    OtherNode,
    OtherAddress,
    OtherName,
    FirstLookup,
}

impl Change {
    /// Returns the change as a part of a sentence.
    pub(super) const fn condition(self) -> &'static str {
        match self {
            Self::OtherNode => "if a pod moves or a node is added",
            Self::OtherAddress => "if the outside host has another address",
            Self::OtherName => "if the client uses another of the names that share the address",
            Self::FirstLookup => "if the client needs DNS, for which the log has no flow",
        }
    }
}

/// A connection that a flow may need after a change.
pub(super) struct Variation {
    pub(super) change: Change,
    pub(super) key: FlowKey,
}

/// Returns the connections that a flow may need tomorrow, each with the change that leads to it.
pub(super) fn variations(flow: &Flow, cluster: &Cluster, lookups: &Lookups<'_>) -> Vec<Variation> {
    let mut variations = Vec::new();
    variations.extend(from_successor(flow, cluster));
    variations.extend(to_successor(flow, cluster, lookups));
    variations.extend(to_each_name(flow));
    variations.extend(first_lookups(flow, lookups));
    variations
}

/// Returns the flow from a host that may replace its source. Probes always come from a pod's own node.
fn from_successor(flow: &Flow, cluster: &Cluster) -> Option<Variation> {
    if matches!(node_role(flow, cluster), Some(NodeRole::Prober | NodeRole::Exempt)) {
        return None;
    }
    let (change, end) = successor(&flow.key.source, cluster)?;
    Some(Variation { change, key: FlowKey { source: Arc::new(end), ..flow.key.clone() } })
}

/// Returns the flow to a host that may replace its destination, unless the source keeps that address.
fn to_successor(flow: &Flow, cluster: &Cluster, lookups: &Lookups<'_>) -> Option<Variation> {
    let destination = &*flow.key.destination;
    if bare_address(destination).is_some_and(|address| lookups.is_fixed_destination(flow, address)) {
        return None;
    }
    let (change, end) = successor(destination, cluster)?;
    Some(Variation { change, key: with_destination(flow, end) })
}

/// Returns the flow to any address of each name that its destination has.
fn to_each_name(flow: &Flow) -> Vec<Variation> {
    // A pod finds its resolver without a name.
    if is_lookup(flow) {
        return Vec::new();
    }

    let destination = &*flow.key.destination;
    let change = if destination.domains().count() > 1 { Change::OtherName } else { Change::OtherAddress };
    let mut variations = Vec::new();
    for name in destination.domains() {
        let hosts = End::Hosts { domains: vec![name.to_owned()], gateway: None, exit: None };
        variations.push(Variation { change, key: with_destination(flow, hosts) });
    }
    variations
}

/// Returns the DNS queries that the flow's source may need, if the log has none of it.
fn first_lookups(flow: &Flow, lookups: &Lookups<'_>) -> Vec<Variation> {
    let Some(client) = flow.key.source.workload() else { return Vec::new() };
    if lookups.has_client(client) {
        return Vec::new();
    }

    let mut variations = Vec::new();
    for server in lookups.presumed_servers(&client.namespace).servers {
        let key =
            FlowKey { protocol: Protocol::Udp, port: DNS_PORT, ..with_destination(flow, server.into_end()) };
        variations.push(Variation { change: Change::FirstLookup, key });
    }
    variations
}

fn with_destination(flow: &Flow, end: End) -> FlowKey {
    FlowKey { destination: Arc::new(end), ..flow.key.clone() }
}

/// Returns a host that may take the place of a node or of an outside host without a name.
fn successor(end: &End, cluster: &Cluster) -> Option<(Change, End)> {
    if matches!(end, End::Hosts { domains, .. } if domains.is_empty()) {
        return Some((Change::OtherAddress, End::outside(PRIVATE_HOST.into(), [])));
    }
    // Without Kubernetes, no scheduler moves a client to another node.
    if cluster.selectable_node(end).is_some() {
        return None;
    }
    let address = cluster.unused_address_after(bare_address(end)?);
    if let End::Node { name, .. } = end {
        // The new node has the labels of this one.
        return Some((Change::OtherNode, End::Node { name: name.clone(), address: Some(address) }));
    }
    Some((Change::OtherAddress, End::outside(address, [])))
}
