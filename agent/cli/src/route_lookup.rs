//! Asks nodes which exit nodes they use, for `weave check`, `weave trace` and `weave policy why`. Each node
//! chooses for itself.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_proto::PeerName;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::{RouteStatus, Status};
use weave_proto::routes::Destination;
use weave_routes::selects;
use weave_status::answers::health::{MAX_PARALLEL, NODE_TIMEOUT, QUERY};
use weave_status::containers::split_name;
use weave_status::peers::is_node_address;
use weave_status::routes::{failures, route_for};

use crate::client::{AgentClient, ClientError};
use crate::resolver::{Candidate, Resolver};

/// Returns the routes of the peers that answer. Asks nothing in a mesh without routes.
pub(crate) fn ask(
    agent: &AgentClient,
    status: &Status,
    peers: Vec<PeerName>,
) -> Result<BTreeMap<PeerName, Vec<RouteStatus>>, ClientError> {
    let mut routes = BTreeMap::new();
    if status.node.routes.is_empty() {
        return Ok(routes);
    }
    let query = PeerQuery { peers, query: QUERY, timeout: NODE_TIMEOUT, parallel: MAX_PARALLEL };
    agent.ask(query, |PeerAnswer { peer, result }| {
        if let Ok(Ok(answer)) = result.map(serde_json::from_value::<Status>) {
            routes.insert(peer, answer.node.routes);
        }
    })?;
    Ok(routes)
}

/// Returns the route of a container's connections, as its node applies it. Without an address, as for a domain
/// name, that is its default route. `None` if there is none, or if the node does not answer.
pub(crate) fn route_of(
    resolver: &Resolver<'_>,
    container: &str,
    to: Option<IpAddr>,
) -> Result<Option<RouteStatus>, ClientError> {
    let status = resolver.status;
    if status.node.routes.is_empty() || to.is_some_and(|address| is_in_overlay(status, address)) {
        return Ok(None);
    }
    let Some(source) = resolver.search_mesh(container)?.into_iter().next() else { return Ok(None) };
    let routes = ask(resolver.agent, status, vec![source.peer])?.remove(&source.peer).unwrap_or_default();
    let namespace = namespace(&source);
    let route = match to {
        Some(address) => route_for(&routes, namespace, address),
        None => routes
            .iter()
            .find(|state| state.route.to == Destination::Default && selects(&state.route, namespace)),
    };
    // A default route leaves the nodes alone.
    let is_node = to.is_some_and(|address| is_node_address(status, address));
    Ok(route.filter(|state| !is_node || state.route.to != Destination::Default).cloned())
}

fn is_in_overlay(status: &Status, address: IpAddr) -> bool {
    status.ipam.as_ref().is_some_and(|ipam| ipam.range.contains(status.node.to_ipv4(address)))
}

/// Returns a container's namespace. It is empty if unknown, and only the routes of all containers select that.
fn namespace(Candidate { allocation, .. }: &Candidate) -> &str {
    match (&allocation.identity, &allocation.pod) {
        (Some(identity), _) => &identity.namespace,
        (None, Some(pod)) => split_name(pod).0,
        (None, None) => "",
    }
}

/// Says through which exit node a route leads, or why through none.
pub(crate) fn describe(state: &RouteStatus) -> String {
    let route = &state.route;
    let reasons = failures(state);
    match &state.active {
        Some(exit) => format!("the route to {route} leads through the exit node {}", exit.node),
        None if reasons.is_empty() => format!("the route to {route} has no working exit node yet"),
        None => format!("the route to {route} has no working exit node: {reasons}"),
    }
}
