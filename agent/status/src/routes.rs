//! Reads the state of the routes through other nodes: which one a connection takes, and why one does not work.

use std::net::IpAddr;

use weave_exit_routes::{covers, selects};
use weave_proto::Cidr;
use weave_proto::local::status::{ExitState, ExitStatus, RouteStatus};
use weave_proto::routes::{ExitNode, Route};
use weave_proto::text::abridged;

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

/// Returns the exit node that carries a route's connections to an address.
pub fn exit_for(status: &RouteStatus, to: IpAddr) -> Option<&ExitNode> {
    match &status.active_by_family {
        Some(active) if to.is_ipv4() => active.ipv4.as_ref(),
        Some(active) => active.ipv6.as_ref(),
        None => status.active.as_ref(),
    }
}

/// One family of a default route whose pods have both.
#[derive(Debug, Clone, Copy)]
pub struct Family<'a> {
    pub name: &'static str,
    /// All its addresses.
    pub network: Cidr,
    pub active: Option<&'a ExitNode>,
}

/// Returns the families of a default route whose pods have both. Empty for other routes.
pub fn families(status: &RouteStatus) -> Vec<Family<'_>> {
    let both = [("IPv4", Cidr::ALL_IPV4), ("IPv6", Cidr::ALL_IPV6)].into_iter();
    let both = both.filter(|_| status.active_by_family.is_some());
    both.map(|(name, network)| Family { name, network, active: exit_for(status, network.first()) }).collect()
}

/// Returns the family whose connections fail, although the other works. One that no exit node has ever had does not count.
pub fn lost_family(status: &RouteStatus) -> Option<&'static str> {
    let is_lost = |family: &Family<'_>| {
        let carries = |exit: &ExitStatus| exit.uplinks.iter().any(|uplink| uplink.network == family.network);
        family.active.is_none()
            && status.exits.iter().any(|exit| carries(exit) || exit.lost.contains(&family.network))
            && status.exits.iter().all(|exit| has_failed(exit) || !carries(exit))
    };
    families(status).into_iter().find(is_lost).map(|family| family.name).filter(|_| status.active.is_some())
}

/// Returns the exit nodes in use, such as `hub1` or `hub1 (IPv4), hub2 (IPv6)`. `None` if there is none.
pub fn active_names(status: &RouteStatus) -> Option<String> {
    let active = status.active.as_ref()?;
    let families = families(status);
    if families.iter().all(|family| family.active == Some(active)) {
        return Some(active.node.clone());
    }
    let names =
        families.iter().filter_map(|family| Some(format!("{} ({})", family.active?.node, family.name)));
    Some(Vec::from_iter(names).join(", "))
}

/// Returns a sentence for each recent change of the address with which traffic leaves an exit node.
pub fn source_changes(status: &RouteStatus) -> Vec<String> {
    let mut sentences = Vec::new();
    for exit in &status.exits {
        for change in &exit.source_changes {
            let [before, after] =
                [&change.before, &change.after].map(|addresses| abridged(addresses, MAX_NAMED));
            sentences.push(format!(
                "the source address of the exit node {} has changed from {before} to {after}",
                exit.node
            ));
        }
    }
    sentences.dedup();
    sentences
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
    status
        .exits
        .iter()
        .find(is_active)
        .is_some_and(|exit| matches!(exit.state, ExitState::Ready | ExitState::Partial))
}

/// Returns whether the node has no working exit node for a route, and is no longer looking for one.
pub fn lacks_exit(status: &RouteStatus) -> bool {
    status.active.is_none() && status.exits.iter().all(has_failed)
}

/// Returns whether an exit node is known not to work.
pub const fn has_failed(exit: &ExitStatus) -> bool {
    !matches!(exit.state, ExitState::Ready | ExitState::Partial | ExitState::Unknown)
}

/// Returns whether an exit node is known not to reach all of the destination.
const fn is_impaired(exit: &ExitStatus) -> bool {
    has_failed(exit) || matches!(exit.state, ExitState::Partial)
}

/// Returns the exit nodes that do not work fully with their reasons, such as `hub1 is unreachable`.
pub fn failures(status: &RouteStatus) -> String {
    Vec::from_iter(status.exits.iter().filter(|exit| is_impaired(exit)).map(describe_exit)).join(", ")
}

fn describe_exit(ExitStatus { node, state, reason, .. }: &ExitStatus) -> String {
    let state = match state {
        ExitState::Ready => "is ready",
        ExitState::Partial => "serves only a part of it",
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
    let mut failed = status.exits.iter().filter(|exit| is_impaired(exit));
    if !status.exits.iter().any(is_impaired) {
        return "wait a few seconds, and see `weave route list`".to_owned();
    }
    let replacement = if is_locked {
        format!("name other exit nodes with `{}`", add_command(&status.route))
    } else {
        "name other Nodes in the chart's value `routes`, or in the ConfigMap weave-net-routes".to_owned()
    };
    match failed.find(|exit| exit.state != ExitState::Missing) {
        Some(exit) if exit.state != ExitState::Unreachable && !exit.lost.is_empty() => format!(
            "repair the network of {}, or {replacement}; if the loss is intended, see docs/tasks/routes.md#if-an-exit-node-loses-a-network",
            exit.node
        ),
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
    let texts = routes.iter().map(|status| match active_names(status) {
        Some(names) => format!("{} via {names}", status.route),
        None => format!("{} without an exit node", status.route),
    });
    abridged(texts, MAX_NAMED)
}
