//! The part of the status document about routes through other nodes.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Cidr;
use crate::peer::exits::Uplink;
use crate::routes::{ExitNode, Route};

/// A route, as this node applies it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RouteStatus {
    /// What the operator has configured.
    #[serde(flatten)]
    pub route: Route,
    /// The exit node through which this node sends new connections. `None` if none works, so that they fail.
    pub active: Option<ExitNode>,
    /// The exit node of each family, for a default route of pods that have both. `active` is the first of them.
    pub active_by_family: Option<ActiveByFamily>,
    /// The state of each exit node, in the order of `via`.
    pub exits: Vec<ExitStatus>,
    /// What keeps the agent from applying the route on this node, one sentence each.
    pub errors: Vec<String>,
    /// What keeps single containers from using the route, one sentence each with the fix.
    pub problems: Vec<String>,
    /// The networks to which this node is connected, but which its containers reach only by the route.
    pub own_networks: Vec<Cidr>,
    /// The node's DNS servers. A default route leaves queries to them alone. Empty for other routes.
    pub resolvers: Vec<IpAddr>,
    /// The addresses of the route's containers that have a second network, by which its destination is refused.
    pub with_second_network: Vec<IpAddr>,
    /// Docker's containers in the route's namespaces that are in no network of weave, so that it does not apply to them.
    pub unattached: Vec<String>,
}

/// The exit nodes of a default route. A family without one is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ActiveByFamily {
    /// The exit node for IPv4.
    pub ipv4: Option<ExitNode>,
    /// The exit node for IPv6.
    pub ipv6: Option<ExitNode>,
}

/// An exit node of a route, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ExitStatus {
    /// Its name in `via`.
    pub node: String,
    /// Whether it can carry the route.
    pub state: ExitState,
    /// Details of a state other than `ready`, such as "it has no route to 192.168.7.0/24".
    pub reason: Option<String>,
    /// Where the route's packets leave it, as it has last reported.
    pub uplinks: Vec<Uplink>,
    /// The parts of the destination to which it has lost its way.
    pub lost: Vec<Cidr>,
    /// The source addresses that have changed within the last day.
    pub source_changes: Vec<SourceChange>,
}

/// A change of the address with which traffic leaves an exit node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SourceChange {
    /// The destination of that traffic.
    pub network: Cidr,
    /// The former addresses.
    pub before: Vec<IpAddr>,
    /// The present addresses.
    pub after: Vec<IpAddr>,
    /// When this node noticed the change, in seconds since 1970.
    pub at: u64,
}

/// Whether an exit node can carry a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ExitState {
    /// It is reachable, and serves the route.
    Ready,
    /// It serves the route, but has lost its way to a part of the destination.
    Partial,
    /// This node cannot reach it.
    Unreachable,
    /// It is reachable, but does not serve the route, for example because its uplink is down.
    NotServing,
    /// It was revoked or has left, or the cluster has no such Node with an agent.
    Missing,
    /// This node has not found out yet.
    #[serde(other)]
    Unknown,
}
