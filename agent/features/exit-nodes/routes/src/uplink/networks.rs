//! Collects the destinations of an exit node's own routes, as far as they matter to the routes that name the node.

use std::collections::BTreeSet;

use weave_proto::Cidr;
use weave_proto::routes::{Destination, Route};

use super::{MAX_DEFAULT_PREFIX, PUBLIC_SAMPLES};
use crate::{UNROUTED, is_private};

/// Limits the lookups of a survey. Further networks count as parts of the wider ones.
const MAX_NETWORKS: usize = 256;
/// The networks to which the node is connected have more room, because a default route must not open them.
const MAX_WITH_CONNECTED: usize = 1024;

/// Who has added a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteOrigin {
    /// The kernel, for an address or a router advertisement.
    Connected,
    /// The operator, DHCP or a VPN.
    Static,
    /// A routing daemon, which may have a route for each network of the internet.
    Dynamic,
}

/// The networks at which a [`Survey`](super::Survey) divides the destinations. A network that has no route any more
/// only costs a lookup.
#[derive(Debug, Default)]
pub struct KnownNetworks {
    destinations: BTreeSet<Destination>,
    networks: BTreeSet<Cidr>,
}

impl KnownNetworks {
    /// Returns an empty collection for a node that these routes name.
    pub fn new(routes: &[Route]) -> Self {
        Self { destinations: routes.iter().map(|route| route.to).collect(), networks: BTreeSet::new() }
    }

    /// Returns whether the collection is for routes with the same destinations.
    pub fn is_for(&self, routes: &[Route]) -> bool {
        self.destinations == Self::new(routes).destinations
    }

    /// Returns the networks.
    pub const fn networks(&self) -> &BTreeSet<Cidr> {
        &self.networks
    }

    /// Returns whether a route divides a destination.
    pub fn is_wanted(&self, network: Cidr, origin: RouteOrigin) -> bool {
        let is_inside = |to: &Destination| match *to {
            Destination::Network(destination) => destination.includes(network),
            Destination::Default => {
                origin != RouteOrigin::Dynamic
                    && network.prefix() > MAX_DEFAULT_PREFIX
                    && !is_private(network)
                    && !UNROUTED.iter().any(|(unrouted, _)| unrouted.overlaps(network))
            }
        };
        self.destinations.iter().any(is_inside)
    }

    /// Notes a route that exists, or has just been removed. Returns whether it can change the result of a survey.
    pub fn note(&mut self, network: Cidr, origin: RouteOrigin) -> bool {
        let room = if origin == RouteOrigin::Connected { MAX_WITH_CONNECTED } else { MAX_NETWORKS };
        if self.networks.len() < room && self.is_wanted(network, origin) {
            self.networks.insert(network);
        }
        let includes_part = self.networks.range(network..).next().is_some_and(|part| network.includes(*part));
        let overlaps =
            |to: &Destination| to.network().is_some_and(|destination| destination.overlaps(network));
        !self.destinations.is_empty()
            && (includes_part
                || self.destinations.iter().any(overlaps)
                || PUBLIC_SAMPLES.iter().any(|&sample| network.contains(sample)))
    }

    /// Makes room, if there is none, by forgetting the networks that are not among the `matched` ones of a survey.
    pub fn prune(&mut self, matched: &BTreeSet<Cidr>) {
        if self.networks.len() >= MAX_NETWORKS {
            self.networks.retain(|network| matched.contains(network));
        }
    }
}
