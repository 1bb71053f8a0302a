//! The rules that a single route must follow, and the reasons for which a list is refused.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use weave_proto::Cidr;
use weave_proto::routes::{Destination, Route};

/// The most routes of a mesh.
pub const MAX_ROUTES: usize = 64;
/// The most exit nodes of a route.
pub const MAX_EXITS: usize = 4;
/// The most namespaces of a route.
pub const MAX_NAMESPACES: usize = 32;
/// The most exceptions of a route.
pub const MAX_EXCEPTIONS: usize = 16;
/// The longest name of a namespace, which is a DNS label.
const MAX_NAMESPACE_LEN: usize = 63;

/// The networks to which no route applies, not even a default route, each with its name.
pub static UNROUTED: LazyLock<Vec<(Cidr, &str)>> = LazyLock::new(|| {
    let v4 = |first, second| IpAddr::V4(Ipv4Addr::new(first, second, 0, 0));
    let v6 = |first| IpAddr::V6(Ipv6Addr::new(first, 0, 0, 0, 0, 0, 0, 0));
    let networks = [
        (v4(0, 0), 8, "unspecified"),
        (v4(127, 0), 8, "loopback"),
        (v4(169, 254), 16, "link-local"),
        (v4(224, 0), 4, "multicast"),
        (IpAddr::V4(Ipv4Addr::BROADCAST), 32, "broadcast"),
        (v6(0), 127, "loopback"),
        (v6(0xfe80), 10, "link-local"),
        (v6(0xff00), 8, "multicast"),
    ];
    networks
        .into_iter()
        .filter_map(|(first, prefix, name)| Some((Cidr::containing(first, prefix)?, name)))
        .collect()
});

/// Why a route or a list of routes is refused. A `route` is written as [`Route`] displays it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum RouteError {
    #[error("a mesh can have at most {MAX_ROUTES} routes: remove one, or join neighbouring networks")]
    TooManyRoutes,
    #[error("the route to {to} can have at most {max} {items}")]
    TooLong { to: Destination, max: usize, items: &'static str },
    #[error("the route to {0} needs an exit node")]
    NoExit(Destination),
    #[error("the route to {to} names the exit node {node} twice")]
    RepeatedExit { to: Destination, node: String },
    #[error(
        "{0:?} is not the name of a namespace, which has up to 63 lower-case letters, digits and hyphens"
    )]
    Namespace(String),
    #[error("write default instead of {0}: a default route covers both IPv4 and IPv6")]
    WholeFamily(Cidr),
    #[error("{network} overlaps with the {name} addresses {unrouted}, which cannot be routed")]
    Unrouted { network: Cidr, unrouted: Cidr, name: &'static str },
    #[error(
        "{network} overlaps with the pod CIDR {pod_cidr}, which containers reach directly: route a network outside it"
    )]
    PodCidr { network: Cidr, pod_cidr: Cidr },
    #[error("the exception {exception} must be a part of the destination {to}, and smaller than it")]
    Exception { to: Destination, exception: Cidr },
    #[error(
        "the routes to {first} and to {second} would both apply to {containers}: to extend a route, keep it and \
         add a second one for only the new namespaces; for failover, list all exit nodes in one route"
    )]
    Ambiguous { first: String, second: String, containers: String },
    #[error("{0} is not a member of the mesh: `weave nodes` lists the members")]
    NoMember(String),
    #[error(
        "a mesh with routes must stay locked: first remove those of `weave route list` with `weave route remove`"
    )]
    NeedsLock,
    #[error("the route to {0} applies to all containers, so remove it without --from")]
    ForAll(Destination),
    #[error("the routes to {to} apply only to some namespaces, so name them: --from {namespaces}")]
    ForSome { to: Destination, namespaces: String },
}

/// Sorts the namespaces and the exceptions of a route, and checks it.
pub(crate) fn normalise(route: &mut Route) -> Result<(), RouteError> {
    route.from.sort();
    route.from.dedup();
    route.except.sort();
    route.except.dedup();

    let to = route.to;
    check_destination(to)?;
    check_exits(route)?;
    let lengths = [
        (route.via.len(), MAX_EXITS, "exit nodes"),
        (route.from.len(), MAX_NAMESPACES, "namespaces"),
        (route.except.len(), MAX_EXCEPTIONS, "exceptions"),
    ];
    if let Some((_, max, items)) = lengths.into_iter().find(|(length, max, _)| length > max) {
        return Err(RouteError::TooLong { to, max, items });
    }
    if let Some(name) = route.from.iter().find(|name| !is_namespace(name)) {
        return Err(RouteError::Namespace(name.clone()));
    }
    let is_part = |network: &Cidr| to.contains(network.first()) && network.prefix() > to.prefix();
    match route.except.iter().find(|network| !is_part(network)) {
        Some(&exception) => Err(RouteError::Exception { to, exception }),
        None => Ok(()),
    }
}

fn check_destination(to: Destination) -> Result<(), RouteError> {
    let Destination::Network(network) = to else { return Ok(()) };
    if network.prefix() == 0 {
        return Err(RouteError::WholeFamily(network));
    }
    match UNROUTED.iter().find(|(unrouted, _)| unrouted.overlaps(network)) {
        Some(&(unrouted, name)) => Err(RouteError::Unrouted { network, unrouted, name }),
        None => Ok(()),
    }
}

fn check_exits(route: &Route) -> Result<(), RouteError> {
    if route.via.is_empty() || route.via.iter().any(|exit| exit.node.is_empty()) {
        return Err(RouteError::NoExit(route.to));
    }
    for (index, exit) in route.via.iter().enumerate() {
        if route.via.iter().take(index).any(|earlier| earlier.node == exit.node) {
            return Err(RouteError::RepeatedExit { to: route.to, node: exit.node.clone() });
        }
    }
    Ok(())
}

fn is_namespace(name: &str) -> bool {
    (1..=MAX_NAMESPACE_LEN).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}
