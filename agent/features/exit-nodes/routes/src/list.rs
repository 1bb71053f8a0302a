//! A valid list of routes, and the choice of the route for a connection.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_proto::routes::{Destination, Route};
use weave_proto::{Cidr, PeerName};

use crate::rules::{self, MAX_ROUTES, RouteError, UNROUTED};

/// The routes of a mesh. Cheap to clone.
///
/// The longest prefix is first, so the first route that matches a connection applies to it. The order depends
/// only on the routes, and is the same on all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<Route>", into = "Vec<Route>")]
pub struct RouteList(Arc<[Route]>);

impl RouteList {
    /// Checks and orders routes.
    ///
    /// # Errors
    /// Returns an error if a route is invalid, if two would apply to one connection, or if there are too many.
    pub fn new(mut routes: Vec<Route>) -> Result<Self, RouteError> {
        if routes.len() > MAX_ROUTES {
            return Err(RouteError::TooManyRoutes);
        }
        routes.iter_mut().try_for_each(rules::normalise)?;
        for (index, second) in routes.iter().enumerate() {
            routes.iter().take(index).try_for_each(|first| check_distinct(first, second))?;
        }
        routes.sort_by_cached_key(|route| (Reverse(route.to.prefix()), route.to, route.from.clone()));
        Ok(Self(routes.into()))
    }

    /// Returns the list with `route`, which replaces a route with the same destination and namespaces.
    ///
    /// # Errors
    /// Returns an error if the result is no valid list.
    pub fn with(&self, mut route: Route) -> Result<Self, RouteError> {
        rules::normalise(&mut route)?;
        let mut routes = self.to_vec();
        routes.retain(|other| !is_same(other, &route));
        routes.push(route);
        Self::new(routes)
    }

    /// Returns the list in which the namespaces `from` have no route to `to`. If `from` is empty, it removes the
    /// route of all containers.
    ///
    /// # Errors
    /// Returns an error if `from` is empty and the routes to `to` have namespaces, or the other way round.
    pub fn without(&self, to: Destination, from: &[String]) -> Result<Self, RouteError> {
        let (same, mut routes): (Vec<_>, Vec<_>) = self.iter().cloned().partition(|route| route.to == to);
        let named: Vec<&str> = same.iter().flat_map(|route| &route.from).map(String::as_str).collect();
        if from.is_empty() && !named.is_empty() {
            return Err(RouteError::ForSome { to, namespaces: named.join(",") });
        }
        if !from.is_empty() && same.iter().any(|route| route.from.is_empty()) {
            return Err(RouteError::ForAll(to));
        }
        for mut route in same {
            route.from.retain(|namespace| !from.contains(namespace));
            if !route.from.is_empty() {
                routes.push(route);
            }
        }
        Self::new(routes)
    }

    /// Returns the list in which each exit node has the peer that `peer_of` finds for its name.
    #[must_use]
    pub fn with_peers(&self, peer_of: impl Fn(&str) -> Option<PeerName>) -> Self {
        let mut routes = self.to_vec();
        for exit in routes.iter_mut().flat_map(|route| &mut route.via) {
            exit.peer = peer_of(&exit.node);
        }
        Self(routes.into())
    }

    /// Checks the routes against the addresses of pods. A route to a wider network leaves these out.
    ///
    /// # Errors
    /// Returns an error if the network of a route is a part of one of the `pod_cidrs`.
    pub fn check_pod_cidrs(&self, pod_cidrs: impl IntoIterator<Item = Cidr>) -> Result<(), RouteError> {
        for pod_cidr in pod_cidrs {
            for route in self.iter() {
                if let Destination::Network(network) = route.to
                    && pod_cidr.includes(network)
                {
                    return Err(RouteError::PodCidr { network, pod_cidr });
                }
            }
        }
        Ok(())
    }

    /// Returns the route for a connection from a container of `namespace`. The caller excludes the addresses
    /// of pods and nodes, which a default route leaves alone.
    pub fn route_for(&self, namespace: &str, destination: IpAddr) -> Option<&Route> {
        self.iter().find(|route| selects(route, namespace) && covers(route, destination))
    }

    /// Returns the routes that have `peer` among their exit nodes.
    pub fn through(&self, peer: PeerName) -> impl Iterator<Item = &Route> {
        self.iter().filter(move |route| route.via.iter().any(|exit| exit.peer == Some(peer)))
    }
}

impl Deref for RouteList {
    type Target = [Route];

    fn deref(&self) -> &[Route] {
        &self.0
    }
}

impl TryFrom<Vec<Route>> for RouteList {
    type Error = RouteError;

    fn try_from(routes: Vec<Route>) -> Result<Self, RouteError> {
        Self::new(routes)
    }
}

impl From<RouteList> for Vec<Route> {
    fn from(list: RouteList) -> Self {
        list.to_vec()
    }
}

/// Returns whether both are versions of one route, which its destination and its namespaces identify.
pub fn is_same(one: &Route, other: &Route) -> bool {
    one.to == other.to && one.from == other.from
}

/// Returns whether the containers of `namespace` use the route.
pub fn selects(route: &Route, namespace: &str) -> bool {
    route.from.is_empty() || route.from.iter().any(|name| name == namespace)
}

/// Returns whether the route leads to `address`. An exception leaves the address to a route with a shorter
/// prefix, if there is one.
pub fn covers(route: &Route, address: IpAddr) -> bool {
    route.to.contains(address)
        && !route.except.iter().any(|network| network.contains(address))
        && !UNROUTED.iter().any(|(network, _)| network.contains(address))
}

/// Fails if both routes have the same destination and a container in common.
fn check_distinct(first: &Route, second: &Route) -> Result<(), RouteError> {
    if first.to != second.to {
        return Ok(());
    }
    let mut named = first.from.iter().chain(&second.from);
    let containers = match named.find(|name| selects(first, name) && selects(second, name)) {
        Some(namespace) => format!("the namespace {namespace}"),
        None if first.from.is_empty() => "all containers".to_owned(),
        None => return Ok(()),
    };
    Err(RouteError::Ambiguous { first: first.to_string(), second: second.to_string(), containers })
}
