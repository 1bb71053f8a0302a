//! Asks nodes which exit nodes they use, for `weave check`, `weave trace` and `weave policy why`. Each node
//! chooses for itself.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Serialize;
use weave_exit_routes::{is_private, selects};
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::{RouteStatus, Status};
use weave_proto::routes::Destination;
use weave_proto::{Cidr, PeerName};
use weave_status::answers::health::{MAX_PARALLEL, NODE_TIMEOUT, QUERY};
use weave_status::containers::split_name;
use weave_status::peers::is_node_address;
use weave_status::routes::{exit_for, failures, route_for};

use crate::client::{AgentClient, ClientError};
use crate::resolver::{Candidate, Resolver};

/// The route of one connection.
#[derive(Debug, Serialize)]
pub(crate) struct TakenRoute {
    #[serde(flatten)]
    pub(crate) state: RouteStatus,
    /// Whether the container has a second network, by which the connection is refused.
    pub(crate) has_second_network: bool,
    /// The destination, if the exit node would drop the connection should that be in one of its own networks.
    #[serde(skip)]
    unless_own_network: Option<IpAddr>,
}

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
    port: Option<u16>,
) -> Result<Option<TakenRoute>, ClientError> {
    let status = resolver.status;
    if status.node.routes.is_empty() || to.is_some_and(|address| is_in_overlay(status, address)) {
        return Ok(None);
    }
    let Some(source) = resolver.search_mesh(container)?.into_iter().next() else { return Ok(None) };
    let routes = ask(resolver.agent, status, vec![source.peer])?.remove(&source.peer).unwrap_or_default();
    let namespace = namespace(&source);
    let route = match to {
        Some(address) => route_for(&routes, namespace, address, port),
        None => routes
            .iter()
            .find(|state| state.route.to == Destination::Default && selects(&state.route, namespace)),
    };
    // A default route leaves the nodes alone.
    let is_node = to.is_some_and(|address| is_node_address(status, address));
    let Some(state) = route.filter(|state| !is_node || state.route.to != Destination::Default) else {
        return Ok(None);
    };
    let mut state = state.clone();
    if let Some(address) = to {
        state.active = exit_for(&state, address).cloned();
    }
    let is_remote = state.active.as_ref().is_some_and(|exit| exit.peer != Some(source.peer));
    Ok(Some(TakenRoute {
        has_second_network: state.with_second_network.contains(&source.allocation.address),
        unless_own_network: to.filter(|_| is_remote && state.route.to == Destination::Default),
        state,
    }))
}

pub(crate) fn is_in_overlay(status: &Status, address: IpAddr) -> bool {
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

impl TakenRoute {
    /// Says through which exit node the route leads, or why through none.
    pub(crate) fn describe(&self) -> String {
        let route = &self.state.route;
        let reasons = failures(&self.state);
        match &self.state.active {
            Some(exit) => format!("the route to {route} leads through the exit node {}", exit.node),
            None if reasons.is_empty() && self.state.active_by_family.is_some() => {
                format!("no exit node of the route to {route} reaches the internet in this IP family")
            }
            None if reasons.is_empty() => format!("the route to {route} has no working exit node yet"),
            None => format!("the route to {route} has no working exit node: {reasons}"),
        }
    }

    /// Says why a connection by the container's second network fails.
    pub(crate) fn describe_refusal(&self) -> String {
        format!("a second network leads the container around the route to {}", self.state.route)
    }

    /// Returns whether the destination has a private address, which suggests that [`Self::own_network_advice`] applies.
    pub(crate) fn may_be_own_network(&self) -> bool {
        self.unless_own_network.map(Cidr::host).is_some_and(is_private)
    }

    /// Says how to reach the destination if it is in a network of the exit node, which only that node knows.
    pub(crate) fn own_network_advice(&self) -> Option<String> {
        let address = self.unless_own_network?;
        let node = &self.state.active.as_ref()?.node;
        Some(format!(
            "if {address} is private or in one of {node}'s own networks, {node} drops the connection, because a default \
             route does not cover those: add a separate route to that network via {node}"
        ))
    }
}
