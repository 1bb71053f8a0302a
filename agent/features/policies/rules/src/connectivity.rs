//! Lists which workloads may connect to each other, and by which ports.
//!
//! It evaluates one example of everything that the policies treat alike: one pod of each group of equal pods,
//! the first address of each external range, and the first port of each range of ports. Such a pod or address
//! is an *end* of a connection. [`candidates`](mod@candidates) avoids trying all pairs of ends.

mod borders;
mod candidates;
mod index;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use self::borders::{address_ranges, range_starts};
use self::candidates::candidates;
use self::index::EndIndex;
use crate::domain::{DomainName, DomainPattern};
use crate::evaluate::{Connection, decide};
use crate::labels::Labels;
use crate::model::{ClusterState, Direction, Endpoint, NamedPort, Peer, Pod, Policy, PortMatch, WorkloadRef};
use crate::ports::{PortRange, Ports, Protocol};

/// The kind in the name of an end that is a domain name.
const DOMAIN_KIND: &str = "Domain";
/// The kind in the name of an end that is a range of addresses outside the cluster.
const EXTERNAL_KIND: &str = "External";

/// The ports by which one workload or range of addresses may connect to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reachable {
    /// Where connections come from: `namespace/name[Kind]`, or `first-last[External]` for addresses outside
    /// the cluster.
    pub source: String,
    /// Where they go to, in the same form, or `name[Domain]` for a domain name in a policy of the source.
    pub destination: String,
    /// The ports that are allowed.
    pub ports: Ports,
}

/// The connections that the policies allow to and from one pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodConnectivity {
    /// The pod is the destination of each.
    pub incoming: Vec<Reachable>,
    /// The pod is the source of each.
    pub outgoing: Vec<Reachable>,
}

/// One end of the connections that are compared, with the policies that apply to it.
struct End<'a> {
    /// The name in [`Reachable`]. The pods of a workload share it.
    name: String,
    endpoint: Endpoint<'a>,
    egress: Vec<&'a Policy>,
    ingress: Vec<&'a Policy>,
}

impl<'a> End<'a> {
    /// Returns an end that is no pod, so that no policy applies to it. It is named like a workload.
    fn without_policies(name: WorkloadRef, endpoint: Endpoint<'a>) -> Self {
        Self { name: name.into(), endpoint, egress: Vec::new(), ingress: Vec::new() }
    }
}

/// Returns the pairs that may connect, sorted by name. Connections within a workload and between external
/// addresses are left out.
///
/// A port is listed if any pod of the workload may use it, in any family. External addresses are listed as
/// ranges, divided where a policy divides them. IPv6 ranges are listed only if a pod or a policy has IPv6.
pub fn connectivity(cluster: &ClusterState) -> Vec<Reachable> {
    let pods = pod_ends(cluster, &distinct_pods(cluster, None));
    let sources = external_ranges(cluster, Direction::Ingress);
    let destinations = external_ranges(cluster, Direction::Egress);
    let names = domain_names(cluster);
    let domains = domain_ends(&names);

    let pairs = candidates(cluster, &pods, &pods)
        .chain(candidates(cluster, &pods, &destinations))
        .chain(candidates(cluster, &sources, &pods))
        .chain(pairs_with_domains(&pods, &domains));
    reachable(cluster, pairs)
}

/// Returns who may connect to a pod, and to whom it may connect. See [`connectivity`].
pub fn connectivity_of(cluster: &ClusterState, pod: &Pod) -> PodConnectivity {
    let mut own = pod_ends(cluster, &[pod]);
    // Under its workload's name, the pod's connections to the other pods of that workload would be left out.
    for end in &mut own {
        end.name = pod.object_name().to_string();
    }

    let others = pod_ends(cluster, &distinct_pods(cluster, Some(pod)));
    let sources = external_ranges(cluster, Direction::Ingress);
    let destinations = external_ranges(cluster, Direction::Egress);
    let names = domain_names(cluster);
    let domains = domain_ends(&names);

    let incoming = all_pairs(&others, &own).chain(all_pairs(&sources, &own));
    let outgoing = all_pairs(&own, &others)
        .chain(all_pairs(&own, &destinations))
        .chain(pairs_with_domains(&own, &domains));
    PodConnectivity { incoming: reachable(cluster, incoming), outgoing: reachable(cluster, outgoing) }
}

/// Pairs each source with each destination.
fn all_pairs<'a>(
    sources: &'a [End<'a>],
    destinations: &'a [End<'a>],
) -> impl Iterator<Item = (&'a End<'a>, &'a End<'a>)> {
    sources.iter().flat_map(move |source| destinations.iter().map(move |destination| (source, destination)))
}

/// Returns one name for each domain name or wildcard in the policies.
fn domain_names(cluster: &ClusterState) -> BTreeSet<DomainName> {
    cluster.policies.values().flat_map(Policy::domains).map(DomainPattern::representative).collect()
}

fn domain_ends(names: &BTreeSet<DomainName>) -> BTreeMap<&DomainName, End<'_>> {
    let mut ends = BTreeMap::new();
    for name in names {
        let endpoint = Endpoint { names: std::slice::from_ref(name), ..Endpoint::default() };
        ends.insert(name, End::without_policies(WorkloadRef::new(&name.to_string(), DOMAIN_KIND), endpoint));
    }
    ends
}

/// Pairs each pod with the domain names in its own policies. For other pods, a name is just an external
/// address.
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
    for (source, destination) in pairs {
        if source.name == destination.name || mixes_families(source, destination) {
            continue;
        }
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

fn mixes_families(source: &End<'_>, destination: &End<'_>) -> bool {
    match (source.endpoint.address, destination.endpoint.address) {
        (Some(source), Some(destination)) => source.is_ipv4() != destination.is_ipv4(),
        _ => false,
    }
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
        for at in index.matching(Some(&subject), &[]) {
            applying[at].push(policy);
        }
    }

    let mut ends = Vec::new();
    for (&pod, policies) in pods.iter().zip(applying) {
        let mut addresses: Vec<_> = pod.addresses.iter().copied().map(Some).collect();
        if addresses.is_empty() {
            // A pod from a manifest has no address, but selectors still match it.
            addresses.push(None);
        }
        for address in addresses {
            ends.push(End {
                name: pod.to_string(),
                endpoint: Endpoint { address, ..pod.into() },
                egress: with_rules(&policies, Direction::Egress),
                ingress: with_rules(&policies, Direction::Ingress),
            });
        }
    }
    ends
}

fn with_rules<'a>(policies: &[&'a Policy], direction: Direction) -> Vec<&'a Policy> {
    policies.iter().copied().filter(|policy| policy.rules(direction).is_some()).collect()
}

/// The properties of a pod that a policy or the output can tell apart.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PodGroup<'a> {
    namespace: &'a str,
    workload: &'a WorkloadRef,
    labels: &'a Labels,
    ports: &'a [NamedPort],
    /// For each address of the pod, the start of the range that has it.
    ranges: Vec<Option<IpAddr>>,
}

/// Returns one pod of each group that no policy can tell apart, without `except`.
fn distinct_pods<'a>(cluster: &'a ClusterState, except: Option<&Pod>) -> Vec<&'a Pod> {
    let mut starts = range_starts(cluster, Direction::Ingress);
    starts.extend(range_starts(cluster, Direction::Egress));

    let mut groups = BTreeMap::new();
    for pod in cluster.pods.values() {
        let pod: &Pod = pod;
        if pod.finished || Some(pod) == except {
            continue;
        }
        let ranges = pod.addresses.iter().map(|&address| starts.range(..=address).next_back().copied());
        let group = PodGroup {
            namespace: &pod.namespace,
            workload: &pod.workload,
            labels: &pod.labels,
            ports: &pod.ports,
            ranges: ranges.collect(),
        };
        groups.insert(group, pod);
    }
    groups.into_values().collect()
}

/// Returns an end for each range of external addresses that the rules of this direction treat alike.
fn external_ranges(cluster: &ClusterState, direction: Direction) -> Vec<End<'_>> {
    let mut ends = Vec::new();
    for (first, last) in address_ranges(cluster, direction).into_iter().map(RangeInclusive::into_inner) {
        let endpoint = Endpoint { address: Some(first), ..Endpoint::default() };
        let name = WorkloadRef::new(&format!("{first}-{last}"), EXTERNAL_KIND);
        ends.push(End::without_policies(name, endpoint));
    }
    ends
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
                ports.extend([PortRange { protocol, first: port, last }]);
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

    let mut starts = BTreeSet::from([1]);
    for port in egress.chain(ingress).flat_map(|rule| rule.ports.iter().flatten()) {
        if let PortMatch::Numbers { first, last, .. } = *port {
            starts.insert(first);
            starts.extend(last.checked_add(1));
        }
    }
    if let Some(pod) = destination.endpoint.pod {
        for port in pod.ports.iter() {
            starts.insert(port.number);
            starts.extend(port.number.checked_add(1));
        }
    }
    starts
}
