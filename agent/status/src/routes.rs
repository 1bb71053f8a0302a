//! Reads the state of the routes through other nodes: which one a connection takes, and why one does not work.

use std::net::IpAddr;

use weave_proto::local::status::{ExitState, ExitStatus, RouteStatus};
use weave_proto::routes::Route;
use weave_proto::text::abridged;
use weave_routes::{covers, selects};

/// The most routes that the summary of `weave status` names.
const MAX_NAMED: usize = 4;
const DNS_PORT: u16 = 53;

/// Returns the route of a container in `namespace` to an address outside the mesh. `port` is that of TCP or UDP.
///
/// Like the firewall, it exempts DNS queries to the node's resolvers from a default route.
pub fn route_for<'a>(
    routes: &'a [RouteStatus],
    namespace: &str,
    to: IpAddr,
    port: Option<u16>,
) -> Option<&'a RouteStatus> {
    // The status has the longest prefix first.
    let found =
        routes.iter().find(|status| selects(&status.route, namespace) && covers(&status.route, to))?;
    let is_exempt = port == Some(DNS_PORT) && found.resolvers.contains(&to);
    (!is_exempt).then_some(found)
}

/// Returns the names of a route's exit nodes, such as `hub1, hub2`.
pub fn exit_names(route: &Route) -> String {
    Vec::from_iter(route.via.iter().map(|exit| exit.node.as_str())).join(", ")
}

/// Returns whether the active exit node has confirmed that it serves the route. A new route uses its first exit
/// node before that.
pub fn is_confirmed(status: &RouteStatus) -> bool {
    let is_active =
        |exit: &&ExitStatus| status.active.as_ref().is_some_and(|active| active.node == exit.node);
    status.exits.iter().find(is_active).is_some_and(|exit| exit.state == ExitState::Ready)
}

/// Returns whether the node has no working exit node for a route, and is no longer looking for one.
pub fn lacks_exit(status: &RouteStatus) -> bool {
    status.active.is_none() && status.exits.iter().all(has_failed)
}

/// Returns whether an exit node is known not to work.
pub const fn has_failed(exit: &ExitStatus) -> bool {
    !matches!(exit.state, ExitState::Ready | ExitState::Unknown)
}

/// Returns the exit nodes that do not work with their reasons, such as `hub1 is unreachable`.
pub fn failures(status: &RouteStatus) -> String {
    Vec::from_iter(status.exits.iter().filter(|exit| has_failed(exit)).map(describe_exit)).join(", ")
}

fn describe_exit(ExitStatus { node, state, reason }: &ExitStatus) -> String {
    let state = match state {
        ExitState::Ready => "is ready",
        ExitState::Unreachable => "is unreachable",
        ExitState::NotServing => "does not serve it",
        ExitState::Missing => "is not in the mesh",
        ExitState::Unknown => "has not answered yet",
    };
    match reason {
        Some(reason) => format!("{node} {state} ({reason})"),
        None => format!("{node} {state}"),
    }
}

/// Returns what helps if exit nodes of a route do not work.
pub fn remedy(status: &RouteStatus, is_locked: bool) -> String {
    let mut failed = status.exits.iter().filter(|exit| has_failed(exit));
    if status.exits.iter().all(|exit| !has_failed(exit)) {
        return "wait a few seconds, and see `weave route list`".to_owned();
    }
    let replacement = if is_locked {
        format!("name other exit nodes with `{}`", add_command(&status.route))
    } else {
        "name other Nodes in the chart's value `routes`, or in the ConfigMap weave-net-routes".to_owned()
    };
    match failed.find(|exit| exit.state != ExitState::Missing) {
        Some(exit) => format!("check {} with `weave status` there, or {replacement}", exit.node),
        None => replacement,
    }
}

/// Returns the command that replaces the exit nodes of a route.
fn add_command(route: &Route) -> String {
    let mut command = format!("weave route add {} --via NODE", route.to);
    if !route.from.is_empty() {
        command += &format!(" --from {}", route.from.join(","));
    }
    if !route.except.is_empty() {
        command +=
            &format!(" --except {}", Vec::from_iter(route.except.iter().map(ToString::to_string)).join(","));
    }
    command
}

/// Returns the value of the line `Routes` in `weave status`.
pub(crate) fn summary(routes: &[RouteStatus]) -> String {
    let texts = routes.iter().map(|status| match &status.active {
        Some(exit) => format!("{} via {}", status.route, exit.node),
        None => format!("{} without an exit node", status.route),
    });
    abridged(texts, MAX_NAMED)
}
