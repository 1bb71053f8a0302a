//! Decides on a connection that no policy decides on: containers need a common network, and those of internal
//! networks reach nothing else but their own node.

use std::collections::BTreeSet;
use std::fmt;

use weave_proto::networks::Membership;
use weave_proto::text::one_line;

use crate::model::{ClusterState, Direction, Endpoint, Separation};

/// Why the networks of its ends forbid a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Separated {
    /// The containers share no network.
    OtherNetworks {
        /// The names of the source's networks.
        source: BTreeSet<String>,
        /// The names of the destination's networks.
        destination: BTreeSet<String>,
    },
    /// The source may be a container whose networks have not arrived.
    UnknownSource,
    /// The source has only these internal networks, and the destination is in none of them.
    Internal(BTreeSet<String>),
    /// See [`Withheld`](crate::Withheld).
    ReusedAddress,
}

impl Separated {
    /// Returns the text that stands where a list of denials names a policy.
    pub const fn summary(&self) -> &'static str {
        match self {
            Self::OtherNetworks { .. } => "separate networks",
            Self::UnknownSource => "unknown networks of a new container",
            Self::Internal(_) => "an internal network",
            Self::ReusedAddress => "a reused address",
        }
    }

    /// Returns a sentence that says how to allow the connection.
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::OtherNetworks { .. } => {
                "To allow it, connect both containers to one network, or accept it in an ingress policy of the destination."
            }
            Self::UnknownSource => {
                "If a container has that address, check that its agent runs and is connected."
            }
            Self::ReusedAddress => "It is allowed when the agents of both nodes run and are connected.",
            Self::Internal(_) => {
                "To allow it, connect the source to a further network, or accept it in an egress policy of the source."
            }
        }
    }
}

impl fmt::Display for Separated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list =
            |names: &BTreeSet<String>| Vec::from_iter(names.iter().map(|name| one_line(name))).join(" and ");
        match self {
            Self::OtherNetworks { source, destination } => write!(
                f,
                "the containers share no network: the source is in {}, the destination in {}",
                list(source),
                list(destination)
            ),
            Self::UnknownSource => f.write_str("no networks are known for the source"),
            Self::ReusedAddress => {
                f.write_str("the other node may still take this address for an earlier container")
            }
            Self::Internal(names) => write!(f, "the source has only internal networks: {}", list(names)),
        }
    }
}

/// Returns whether the container that this direction concerns has an address that is withheld from the other end.
pub(crate) fn is_withheld(
    cluster: &ClusterState,
    direction: Direction,
    source: Endpoint<'_>,
    destination: Endpoint<'_>,
) -> bool {
    let (own, other) =
        if direction == Direction::Egress { (source, destination) } else { (destination, source) };
    let ranges = own.address.and_then(|address| cluster.withheld.get(&address));
    ranges.is_some_and(|ranges| ranges.iter().any(|range| range.contains(other.address)))
}

/// Returns why the networks forbid a connection in one direction. `None` if they allow it.
pub(crate) fn separated(
    cluster: &ClusterState,
    direction: Direction,
    source: Endpoint<'_>,
    destination: Endpoint<'_>,
) -> Option<Separated> {
    let separation = cluster.separation.as_ref()?;
    match direction {
        Direction::Ingress => separated_ingress(separation, source, destination),
        Direction::Egress => separated_egress(separation, source, destination),
    }
}

fn separated_ingress(
    separation: &Separation,
    source: Endpoint<'_>,
    destination: Endpoint<'_>,
) -> Option<Separated> {
    let own = networks(separation, destination).filter(|own| !own.names.is_empty())?;
    match networks(separation, source) {
        Some(other) if other.shares_with(&own) => None,
        Some(other) => Some(Separated::OtherNetworks { source: names(&other), destination: names(&own) }),
        None if source.node.is_some() => None,
        None => {
            let may_be_container = separation.separated.iter().any(|block| block.contains(source.address));
            may_be_container.then_some(Separated::UnknownSource)
        }
    }
}

fn separated_egress(
    separation: &Separation,
    source: Endpoint<'_>,
    destination: Endpoint<'_>,
) -> Option<Separated> {
    let own = networks(separation, source).filter(|own| own.is_internal)?;
    let is_allowed = match (networks(separation, destination), destination.node) {
        (Some(other), _) => other.shares_with(&own),
        // Only a pod names its node.
        (None, Some(node)) => node.name == source.pod.map_or(separation.node.as_str(), |pod| &pod.node),
        (None, None) => destination
            .address
            .is_some_and(|address| separation.shared.iter().any(|range| range.contains(address))),
    };
    if is_allowed { None } else { Some(Separated::Internal(names(&own))) }
}

fn networks<'a>(separation: &'a Separation, end: Endpoint<'a>) -> Option<Membership<'a>> {
    separation.networks(end.pod.map(|pod| &pod.labels), end.address)
}

pub(crate) fn names(membership: &Membership<'_>) -> BTreeSet<String> {
    membership.names.iter().map(|&name| name.to_owned()).collect()
}
