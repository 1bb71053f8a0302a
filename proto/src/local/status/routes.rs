//! The part of the status document about routes through other nodes.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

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
    /// The state of each exit node, in the order of `via`.
    pub exits: Vec<ExitStatus>,
    /// What else keeps the route from working on this node, one sentence each with the fix.
    pub problems: Vec<String>,
    /// The node's DNS servers. A default route leaves queries to them alone. Empty for other routes.
    pub resolvers: Vec<IpAddr>,
    /// The addresses of the route's containers that have a second network, by which its destination is refused.
    pub with_second_network: Vec<IpAddr>,
    /// Docker's containers in the route's namespaces that are in no network of weave, so that it does not apply to them.
    pub unattached: Vec<String>,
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
}

/// Whether an exit node can carry a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum ExitState {
    /// It is reachable, and serves the route.
    Ready,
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
