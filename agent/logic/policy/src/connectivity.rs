//! Lists which workloads may connect to each other, and by which ports.
//!
//! It evaluates one example of everything that the policies treat alike: one pod of each group of equal pods, the first address
//! of each external range, and the first port of each range of ports. Such a pod or address is an *end* of a connection.
//! [`candidates`](mod@candidates) avoids trying all pairs of ends.

mod candidates;
mod index;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weave_proto::addr::{address_at, position};

use self::candidates::candidates;
use self::index::EndIndex;
use crate::domain::{DomainName, DomainPattern};
use crate::evaluate::{Connection, decide};
use crate::model::{ClusterState, Direction, Endpoint, Peer, Pod, Policy, PortMatch};
use crate::ports::{Ports, Protocol};

/// The ports by which one workload or range of addresses may connect to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reachable {
    /// Where connections come from: `namespace/name[Kind]`, or `first-last[External]` for addresses outside the cluster.
    pub source: String,
    /// Where they go to, in the same form, or `name[Domain]` for a domain name in a policy of the source.
    pub destination: String,
    /// The ports that are allowed.
    pub ports: Ports,
}

/// One end of the connections that are compared, with the policies that apply to it.
struct End<'a> {
    name: String,
    endpoint: Endpoint<'a>,
    egress: Vec<&'a Policy>,
    ingress: Vec<&'a Policy>,
}

/// Returns the pairs that may connect, sorted by name. Connections within a workload and between external addresses are left out.
///
/// A port is listed if any pod of the workload may use it, in any family. External addresses are listed as ranges, divided
/// where a policy divides them. IPv6 ranges are listed only if a pod or a policy has IPv6.
pub fn connectivity(cluster: &ClusterState) -> Vec<Reachable> {
    let pods = pod_ends(cluster, &distinct_pods(cluster, None));
    let sources = external_ranges(cluster, Direction::Ingress);
    let destinations = external_ranges(cluster, Direction::Egress);
    let lists = [(&pods, &pods), (&pods, &destinations), (&sources, &pods)];
    let names = domain_names(cluster);
    let domains = domain_ends(&names);
    let pairs = lists.into_iter().flat_map(|(from, to)| candidates(cluster, from, to));
    reachable(cluster, pairs.chain(pairs_with_domains(&pods, &domains)))
}

/// Returns who may connect to a pod, and then to whom it may connect. See [`connectivity`].
pub fn connectivity_of(cluster: &ClusterState, pod: &Pod) -> [Vec<Reachable>; 2] {
    let mut own = pod_ends(cluster, &[pod]);
    own.iter_mut().for_each(|end| end.name = pod.object_name().to_string());
    let others = pod_ends(cluster, &distinct_pods(cluster, Some(pod)));
    let sources = external_ranges(cluster, Direction::Ingress);
    let destinations = external_ranges(cluster, Direction::Egress);
    let incoming = others.iter().chain(&sources).flat_map(|other| own.iter().map(move |own| (other, own)));
    let outgoing =
        others.iter().chain(&destinations).flat_map(|other| own.iter().map(move |own| (own, other)));
    let names = domain_names(cluster);
    let domains = domain_ends(&names);
    [reachable(cluster, incoming), reachable(cluster, outgoing.chain(pairs_with_domains(&own, &domains)))]
}

/// Returns one name for each domain name or wildcard in the policies.
fn domain_names(cluster: &ClusterState) -> BTreeSet<DomainName> {
    cluster.policies.values().flat_map(Policy::domains).map(DomainPattern::representative).collect()
}

fn domain_ends(names: &BTreeSet<DomainName>) -> BTreeMap<&DomainName, End<'_>> {
    let ends = names.iter().map(|name| {
        let endpoint = Endpoint { names: std::slice::from_ref(name), ..Endpoint::default() };
        (name, End { name: format!("{name}[Domain]"), endpoint, egress: Vec::new(), ingress: Vec::new() })
    });
    ends.collect()
}

/// Pairs each pod with the domain names in its own policies. For other pods, a name is just an external address.
fn pairs_with_domains<'a>(
    pods: &'a [End<'a>],
    domains: &'a BTreeMap<&DomainName, End<'a>>,
) -> impl Iterator<Item = (&'a End<'a>, &'a End<'a>)> {
    pods.iter().flat_map(move |pod| {
        let patterns = pod.egress.iter().flat_map(|policy| policy.domains());
        patterns.filter_map(move |pattern| Some((pod, domains.get(&pattern.representative())?)))
    })
}

/// Evaluates pairs of a source and a destination, and joins the results of ends with the same names.
fn reachable<'a>(
    cluster: &ClusterState,
    pairs: impl Iterator<Item = (&'a End<'a>, &'a End<'a>)>,
) -> Vec<Reachable> {
    let mut found: BTreeMap<_, Ports> = BTreeMap::new();
    let is_possible = |(source, destination): &(&End<'_>, &End<'_>)| {
        let addresses = source.endpoint.address.zip(destination.endpoint.address);
        let mixes_families = addresses.is_some_and(|(one, other)| one.is_ipv4() != other.is_ipv4());
        source.name != destination.name && !mixes_families
    };
    for (source, destination) in pairs.filter(is_possible) {
        let ports = allowed_ports(cluster, source, destination);
        if !ports.is_empty() {
            found.entry((&source.name, &destination.name)).or_default().extend(ports.ranges());
        }
    }
    let reachable = found.into_iter().map(|((source, destination), ports)| Reachable {
        source: source.clone(),
        destination: destination.clone(),
        ports,
    });
    reachable.collect()
}

/// Returns an end for each address of each pod, with its policies. An index finds these faster than
/// [`ClusterState::policies_of`] for each pod.
fn pod_ends<'a>(cluster: &'a ClusterState, pods: &[&'a Pod]) -> Vec<End<'a>> {
    let index = EndIndex::new(cluster, pods.iter().map(|&pod| pod.into()).collect());
    let mut applying = vec![Vec::new(); pods.len()];
    let mut policies: Vec<_> = cluster.policies.values().collect();
    policies.sort_by_key(|policy| policy.tier);
    for policy in policies {
        let subject = Peer::Pods(policy.subject.clone());
        index.matching(Some(&subject), &[]).into_iter().for_each(|at| applying[at].push(policy));
    }
    let mut ends = Vec::new();
    for (&pod, policies) in pods.iter().zip(applying) {
        let with_rules =
            |direction| policies.iter().copied().filter(|it| it.rules(direction).is_some()).collect();
        // A pod without an address has one end, too.
        ends.extend((0..pod.addresses.len().max(1)).map(|at| End {
            name: pod.to_string(),
            endpoint: Endpoint { address: pod.addresses.get(at).copied(), ..pod.into() },
            egress: with_rules(Direction::Egress),
            ingress: with_rules(Direction::Ingress),
        }));
    }
    ends
}

/// Returns one pod of each group that no policy can tell apart, without `except`.
fn distinct_pods<'a>(cluster: &'a ClusterState, except: Option<&Pod>) -> Vec<&'a Pod> {
    let both = [Direction::Ingress, Direction::Egress];
    let starts: BTreeSet<_> =
        both.into_iter().flat_map(|direction| range_starts(cluster, direction)).collect();
    let range_of = |pod: &Pod| -> Vec<_> {
        pod.addresses.iter().map(|&address| starts.range(..=address).next_back()).collect()
    };
    let pods =
        cluster.pods.values().map(AsRef::<Pod>::as_ref).filter(|pod| !pod.finished && Some(*pod) != except);
    let keyed =
        pods.map(|pod| ((&pod.namespace, &pod.workload, &pod.labels, &pod.ports, range_of(pod)), pod));
    keyed.collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Returns the first address of each range that policies may treat differently: where a family or a block begins or ends.
fn range_starts(cluster: &ClusterState, direction: Direction) -> BTreeSet<IpAddr> {
    let rules = cluster.policies.values().flat_map(|policy| policy.rules(direction).unwrap_or_default());
    let mut has_ipv6 = cluster.pods.values().any(|pod| pod.addresses.iter().any(IpAddr::is_ipv6));
    let mut starts = BTreeSet::from([Ipv4Addr::UNSPECIFIED.into()]);
    for peer in rules.flat_map(|rule| rule.peers.iter().flatten()) {
        let Peer::Block(block) = peer else { continue };
        has_ipv6 |= block.cidr.is_ipv6();
        for network in block.except.iter().chain([&block.cidr]) {
            let (first, last) = (network.network(), network.broadcast());
            let next = (last != last_of_family(last)).then(|| address_at(position(last) + 1, last));
            let is_border = |&start: &IpAddr| {
                position(start) > 0 && block.contains(Some(start)) != block.contains(Some(previous(start)))
            };
            starts.extend([first].into_iter().chain(next).filter(is_border));
        }
    }
    starts.extend(has_ipv6.then_some(IpAddr::V6(Ipv6Addr::UNSPECIFIED)));
    starts
}

fn previous(address: IpAddr) -> IpAddr {
    address_at(position(address) - 1, address)
}

fn last_of_family(address: IpAddr) -> IpAddr {
    if address.is_ipv4() { [u8::MAX; 4].into() } else { [u8::MAX; 16].into() }
}

fn external_ranges(cluster: &ClusterState, direction: Direction) -> Vec<End<'_>> {
    let starts = range_starts(cluster, direction);
    let ranges = starts.iter().map(|&first| {
        let next = starts.range(first..).nth(1).filter(|next| next.is_ipv4() == first.is_ipv4());
        let last = next.map_or_else(|| last_of_family(first), |&next| previous(next));
        End {
            name: format!("{first}-{last}[External]"),
            endpoint: Endpoint { address: Some(first), ..Endpoint::default() },
            egress: Vec::new(),
            ingress: Vec::new(),
        }
    });
    ranges.collect()
}

/// Evaluates one port of each range that the policies of both ends may treat differently.
fn allowed_ports(cluster: &ClusterState, source: &End<'_>, destination: &End<'_>) -> Ports {
    let starts = port_starts(source, destination);
    let mut ports = Ports::default();
    for protocol in Protocol::WITH_PORTS {
        let lasts = starts.iter().skip(1).map(|next| next - 1).chain([u16::MAX]);
        for (&port, last) in starts.iter().zip(lasts) {
            let connection =
                Connection { source: source.endpoint, destination: destination.endpoint, protocol, port };
            if decide(cluster, &source.egress, Direction::Egress, &connection).is_allowed()
                && decide(cluster, &destination.ingress, Direction::Ingress, &connection).is_allowed()
            {
                ports.extend([(protocol, port, last)]);
            }
        }
    }
    ports
}

/// Returns the first port of each range that the policies of both ends may treat differently.
fn port_starts(source: &End<'_>, destination: &End<'_>) -> BTreeSet<u16> {
    let egress = source.egress.iter().flat_map(|policy| policy.rules(Direction::Egress).unwrap_or_default());
    let ingress =
        destination.ingress.iter().flat_map(|policy| policy.rules(Direction::Ingress).unwrap_or_default());
    let ports = egress.chain(ingress).flat_map(|rule| rule.ports.iter().flatten());
    let numbers = ports.filter_map(|port| match port {
        PortMatch::Numbers { first, last, .. } => Some((*first, *last)),
        PortMatch::Name { .. } => None,
    });
    let named = destination.endpoint.pod.into_iter().flat_map(|pod| pod.ports.iter());
    let ranges = numbers.chain(named.map(|port| (port.number, port.number)));
    ranges.flat_map(|(first, last)| [Some(first), last.checked_add(1)]).flatten().chain([1]).collect()
}
