//! Finds the pairs of ends that policies may allow, without trying all pairs.
//!
//! An *end* is a pod or an external range, as the source or the destination of a connection. Each rule that
//! does not deny gives its pods *grants*: the other ends and the ports that the rule allows at most. An end
//! that no NetworkPolicy isolates also has a grant for everything that its rules do not deny on all ports.
//!
//! A pair is a candidate if each of its ends has a grant for the other, and the two grants share a port. The
//! caller evaluates each candidate exactly, so a grant that is too wide costs only time.

use std::collections::{BTreeMap, BTreeSet};

use super::End;
use super::index::EndIndex;
use crate::model::{Action, ClusterState, Direction, Peer, PortMatch, Tier};
use crate::ports::PortRange;

/// The ports that a grant allows at most.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum GrantedPorts {
    Any,
    Ranges(Vec<PortRange>),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Grant<'a> {
    /// An entry of the rule's `from` or `to`. `None` if the rule has no such list, and so allows any end.
    allowed: Option<&'a Peer>,
    /// The entries of earlier rules that deny all ports.
    denied: Vec<&'a Peer>,
    ports: GrantedPorts,
}

/// A grant that several ends may have. Both lists are sorted positions in a list of ends.
struct SharedGrant {
    /// The ends whose policies have the grant.
    holders: Vec<usize>,
    /// The other ends that the grant may allow.
    matched: Vec<usize>,
    ports: GrantedPorts,
}

/// Returns pairs of a source and a destination. All pairs that may connect are among them.
pub(super) fn candidates<'a>(
    cluster: &'a ClusterState,
    sources: &'a [End<'a>],
    destinations: &'a [End<'a>],
) -> impl Iterator<Item = (&'a End<'a>, &'a End<'a>)> {
    let index = |ends: &[End<'a>]| EndIndex::new(cluster, ends.iter().map(|end| end.endpoint).collect());
    let destination_index = index(destinations);
    let egress_grants = shared_grants(sources, Direction::Egress, &destination_index);
    let ingress_grants = shared_grants(destinations, Direction::Ingress, &index(sources));

    let held_by = grants_by_source(&egress_grants, |grant| &grant.holders, sources.len());
    let matching = grants_by_source(&ingress_grants, |grant| &grant.matched, sources.len());

    sources.iter().enumerate().flat_map(move |(position, source)| {
        // A NetworkPolicy does not separate an address from itself.
        let mut found: BTreeSet<usize> =
            destination_index.with_address(source.endpoint.address).iter().copied().collect();
        for egress in held_by[position].iter().map(|&grant| &egress_grants[grant]) {
            for ingress in matching[position].iter().map(|&grant| &ingress_grants[grant]) {
                if share_port(&egress.ports, &ingress.ports) {
                    found.extend(intersection(&egress.matched, &ingress.holders));
                }
            }
        }
        found.into_iter().map(move |destination| (source, &destinations[destination]))
    })
}

/// Returns, for each of `count` sources, the positions of the grants whose list `sources_of` contains it.
fn grants_by_source(
    grants: &[SharedGrant],
    sources_of: fn(&SharedGrant) -> &[usize],
    count: usize,
) -> Vec<Vec<usize>> {
    let mut by_source = vec![Vec::new(); count];
    for (position, grant) in grants.iter().enumerate() {
        for &source in sources_of(grant) {
            by_source[source].push(position);
        }
    }
    by_source
}

/// Returns the numbers that are in both sorted lists.
fn intersection<'a>(one: &'a [usize], other: &'a [usize]) -> impl Iterator<Item = usize> {
    let (short, long) = if one.len() <= other.len() { (one, other) } else { (other, one) };
    short.iter().copied().filter(|number| long.binary_search(number).is_ok())
}

/// Returns the distinct grants of some ends. `others` are the ends that the grants may allow.
fn shared_grants(ends: &[End<'_>], direction: Direction, others: &EndIndex<'_>) -> Vec<SharedGrant> {
    let mut holders: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (position, end) in ends.iter().enumerate() {
        for grant in grants(end, direction) {
            holders.entry(grant).or_default().push(position);
        }
    }

    let shared = holders.into_iter().map(|(Grant { allowed, denied, ports }, holders)| SharedGrant {
        holders,
        matched: others.matching(allowed, &denied),
        ports,
    });
    shared.collect()
}

fn grants<'a>(end: &End<'a>, direction: Direction) -> Vec<Grant<'a>> {
    let policies = match direction {
        Direction::Egress => &end.egress,
        Direction::Ingress => &end.ingress,
    };
    // A NetworkPolicy denies all that it does not allow, so no connection of an isolated end reaches a later
    // tier.
    let is_isolated = policies.iter().any(|policy| policy.tier == Tier::NetworkPolicy);
    let deciding = policies.iter().filter(|policy| !is_isolated || policy.tier <= Tier::NetworkPolicy);

    let mut grants = Vec::new();
    let mut denied = Vec::new();
    for rule in deciding.flat_map(|&policy| policy.rules(direction).unwrap_or_default()) {
        if rule.action == Action::Deny {
            // A denial of only some ports, or one without a list of peers, leaves later grants too wide.
            // That is safe, because each candidate is evaluated.
            if rule.ports.is_none() {
                denied.extend(rule.peers.iter().flatten());
            }
            continue;
        }
        let ports =
            rule.ports.as_deref().map_or(GrantedPorts::Any, |ports| granted_ports(ports, end, direction));
        let grant = |allowed| Grant { allowed, denied: denied.clone(), ports: ports.clone() };
        match &rule.peers {
            Some(peers) => grants.extend(peers.iter().map(Some).map(grant)),
            None => grants.push(grant(None)),
        }
    }

    // Without a NetworkPolicy, a connection that no rule matches is allowed.
    if !is_isolated {
        grants.push(Grant { allowed: None, denied, ports: GrantedPorts::Any });
    }
    grants
}

fn granted_ports(ports: &[PortMatch], end: &End<'_>, direction: Direction) -> GrantedPorts {
    let mut ranges = Vec::new();
    for port in ports {
        match port {
            &PortMatch::Numbers { protocol, first, last } => ranges.push(PortRange { protocol, first, last }),
            // Each destination has its own number for the name.
            PortMatch::Name { .. } if direction == Direction::Egress => return GrantedPorts::Any,
            PortMatch::Name { name, .. } => {
                let Some(pod) = end.endpoint.pod else { continue };
                let named = pod.ports.iter().filter(|port| port.name == *name);
                ranges.extend(named.map(|port| PortRange::single(port.protocol, port.number)));
            }
        }
    }
    GrantedPorts::Ranges(ranges)
}

fn share_port(one: &GrantedPorts, other: &GrantedPorts) -> bool {
    let (GrantedPorts::Ranges(one), GrantedPorts::Ranges(other)) = (one, other) else { return true };
    one.iter().any(|range| other.iter().any(|&other| range.overlaps(other)))
}
