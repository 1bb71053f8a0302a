//! Computes the sets of addresses and ports to which compiled rules refer.
//!
//! A `SetKey` defines a set, for example as "the pods with these labels". The elements follow from it and
//! from the cluster's objects. A *block* is a range of addresses with exceptions, such as the `ipBlock` of a
//! NetworkPolicy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use serde::Serialize;
use weave_proto::Ipv6Range;
use weave_proto::name::bytes_to_hex;

use super::blocks;
use crate::model::{ClusterState, IpBlock, NamedPort, Pod, PodSelector};
use crate::ports::{PortRange, Protocol};
use crate::ruleset::{DomainPatterns, Elements, Ipv6Ranges, PodPort};
use crate::selector::Selector;

/// The number of bytes of the hash in a name.
const HASH_LEN: usize = 10;

/// Ranges of ports that do not overlap.
pub(super) type PortRanges = BTreeSet<PortRange>;

/// Names of ports, each with its protocol. `None` matches every protocol.
pub(super) type PortNames = BTreeSet<(Option<Protocol>, String)>;

/// The pods of each namespace, with their addresses.
pub(super) type PodIndex<'a> = BTreeMap<&'a str, Vec<(Ipv4Addr, &'a Pod)>>;

/// The definition of a set's elements. The set's name is a hash of it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) enum SetKey {
    /// The addresses of these pods.
    Pods(PodSelector),
    /// The addresses of the containers that are in one of these networks.
    Members(BTreeSet<String>),
    /// The addresses of these nodes.
    Nodes(Selector),
    /// These ports.
    Ports(PortRanges),
    /// The ports to which pods give one of these names. `None` for all pods.
    NamedPorts(Option<PodSelector>, PortNames),
    /// These ranges of addresses.
    Blocks(BTreeSet<IpBlock>),
    /// The addresses that pods have got for these names.
    Domains(DomainPatterns),
}

impl SetKey {
    /// Returns the set's name, which is the same after a restart.
    pub(super) fn name(&self) -> String {
        let kind = match self {
            Self::Pods(_) => "pods",
            Self::Members(_) => "members",
            Self::Nodes(_) => "nodes",
            Self::Ports(_) => "ports",
            Self::NamedPorts(..) => "named_ports",
            Self::Blocks(_) => "blocks",
            Self::Domains(_) => "domains",
        };
        hashed_name(kind, self)
    }

    /// Returns the elements.
    pub(super) fn elements(&self, cluster: &ClusterState, pods: &PodIndex<'_>) -> Elements {
        match self {
            Self::Pods(selector) => {
                let selected = selected(cluster, Some(selector), pods);
                Elements::Addresses(Arc::new(selected.map(|(address, _)| address).collect()))
            }
            Self::Members(networks) => {
                let pods = pods.values().flatten().map(|&(address, pod)| (address, Some(pod)));
                let unlabelled =
                    cluster.separation.iter().flat_map(|separation| separation.unlabelled.keys());
                let all = pods.chain(unlabelled.copied().filter_map(ipv4).map(|address| (address, None)));
                let members = all.filter(|&(address, pod)| is_member(cluster, networks, address, pod));
                Elements::Addresses(Arc::new(members.map(|(address, _)| address).collect()))
            }
            Self::NamedPorts(selector, names) => {
                let selected = selected(cluster, selector.as_ref(), pods);
                let ports = selected.flat_map(|(address, pod)| named_ports(address, pod, names));
                Elements::PodPorts(Arc::new(ports.collect()))
            }
            Self::Nodes(selector) => {
                Elements::Addresses(Arc::new(node_addresses(cluster, selector).filter_map(ipv4).collect()))
            }
            Self::Domains(patterns) => Elements::Domains(Arc::clone(patterns)),
            Self::Ports(ports) => Elements::Ports(Arc::new(ports.clone())),
            Self::Blocks(blocks) => Elements::Blocks(Arc::new(blocks::ipv4_ranges(blocks))),
        }
    }

    /// Returns the IPv6 addresses that do not follow from IPv4 addresses. `None` for sets that never have
    /// any.
    pub(super) fn ipv6_elements(&self, cluster: &ClusterState, pod_range: Ipv6Range) -> Option<Ipv6Ranges> {
        match self {
            Self::Nodes(selector) => Some(node_ipv6_ranges(cluster, selector, pod_range)),
            Self::Blocks(blocks) => Some(blocks::ipv6_ranges(blocks)),
            Self::Pods(_) | Self::Members(_) | Self::Ports(_) | Self::NamedPorts(..) | Self::Domains(_) => {
                None
            }
        }
    }

    /// Updates the elements for an address that another pod has now, or whose pod has changed.
    pub(super) fn update(
        &self,
        elements: &mut Elements,
        cluster: &ClusterState,
        address: Ipv4Addr,
        pod: Option<&Pod>,
    ) {
        match (self, elements) {
            (Self::Pods(selector), Elements::Addresses(addresses)) => {
                let is_selected = pod.is_some_and(|pod| cluster.selects(selector, pod));
                set_membership(addresses, address, is_selected);
            }
            (Self::Members(networks), Elements::Addresses(addresses)) => {
                set_membership(addresses, address, is_member(cluster, networks, address, pod));
            }
            (Self::NamedPorts(selector, names), Elements::PodPorts(ports)) => {
                let mut new = BTreeSet::new();
                if let Some(pod) = pod
                    && selector.as_ref().is_none_or(|selector| cluster.selects(selector, pod))
                {
                    new.extend(named_ports(address, pod, names));
                }
                replace_ports(ports, address, new);
            }
            // The other sets do not depend on pods.
            _ => {}
        }
    }
}

/// Returns whether the container with this address is in one of the networks.
fn is_member(
    cluster: &ClusterState,
    networks: &BTreeSet<String>,
    address: Ipv4Addr,
    pod: Option<&Pod>,
) -> bool {
    let Some(separation) = &cluster.separation else { return false };
    let own = separation.networks(pod.map(|pod| &pod.labels), Some(address.into()));
    own.is_some_and(|own| networks.iter().any(|network| own.is_in(network)))
}

/// Adds or removes an address. Earlier rulesets share the set, so it is copied only if it changes.
fn set_membership(addresses: &mut Arc<BTreeSet<Ipv4Addr>>, address: Ipv4Addr, is_member: bool) {
    if addresses.contains(&address) == is_member {
        return;
    }
    if is_member {
        Arc::make_mut(addresses).insert(address);
    } else {
        Arc::make_mut(addresses).remove(&address);
    }
}

/// Replaces the ports of one address. Copies the set only if it changes.
fn replace_ports(ports: &mut Arc<BTreeSet<PodPort>>, address: Ipv4Addr, new: BTreeSet<PodPort>) {
    if ports.range(PodPort::all_of(address)).eq(&new) {
        return;
    }
    let ports = Arc::make_mut(ports);
    ports.retain(|port| port.address != address);
    ports.extend(new);
}

/// Returns `KIND_HASH`. The hash is cryptographic, so that the author of a policy cannot aim at the name of
/// another policy's set.
#[expect(clippy::expect_used, reason = "the contents have no maps, and no `Serialize` of theirs can fail")]
pub(super) fn hashed_name(kind: &str, content: &impl Serialize) -> String {
    let text = serde_json::to_vec(content).expect("chains and keys of sets serialise to JSON");
    let hash = digest(&SHA256, &text);
    format!("{kind}_{}", bytes_to_hex(&hash.as_ref()[..HASH_LEN]))
}

/// Returns the pods that the selector matches, with their addresses. `None` matches all pods.
fn selected<'a>(
    cluster: &'a ClusterState,
    selector: Option<&'a PodSelector>,
    pods: &'a PodIndex<'_>,
) -> impl Iterator<Item = (Ipv4Addr, &'a Pod)> {
    let matches_namespace = move |namespace: &str| {
        selector.is_none_or(|selector| cluster.selects_namespace(&selector.namespaces, namespace))
    };
    let matches_pod =
        move |pod: &Pod| selector.is_none_or(|selector| selector.pods.matches(|key| pod.labels.get(key)));
    let pods = pods.iter().filter(move |(namespace, _)| matches_namespace(namespace));
    pods.flat_map(|(_, pods)| pods).copied().filter(move |(_, pod)| matches_pod(pod))
}

/// Returns the ports of a pod that have one of these names.
fn named_ports(address: Ipv4Addr, pod: &Pod, names: &PortNames) -> impl Iterator<Item = PodPort> {
    let has_name = |port: &&NamedPort| names.iter().any(|(protocol, name)| port.is_named(name, *protocol));
    let named = pod.ports.iter().filter(has_name);
    named.map(move |port| PodPort { address, protocol: port.protocol, port: port.number })
}

fn node_addresses<'a>(cluster: &'a ClusterState, selector: &'a Selector) -> impl Iterator<Item = IpAddr> {
    let selected = cluster.nodes.values().filter(|node| node.is_selected_by(selector));
    selected.flat_map(|node| &node.addresses).copied()
}

/// Returns a range of one address for each IPv6 address of the selected nodes that is outside `pod_range`.
fn node_ipv6_ranges(cluster: &ClusterState, selector: &Selector, pod_range: Ipv6Range) -> Ipv6Ranges {
    let mut ranges = Ipv6Ranges::new();
    for address in node_addresses(cluster, selector) {
        if let IpAddr::V6(ipv6) = address
            && pod_range.ipv4(address).is_none()
        {
            ranges.insert((ipv6, ipv6));
        }
    }
    ranges
}

/// Returns the address if it is an IPv4 address. The compiler knows pods by these.
pub const fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address { Some(address) } else { None }
}
