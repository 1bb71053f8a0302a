//! Says what a change of the routes means: which containers it affects, and where their traffic goes.

use std::collections::BTreeSet;

use weave_exit_routes::{covers, is_same, selects};
use weave_policy::ClusterState;
use weave_proto::local::status::Status;
use weave_proto::routes::{Destination, Route};
use weave_proto::text::abridged;
use weave_settings::values::did_you_mean;

use crate::client::AgentClient;
use crate::configuration::path;
use crate::fleet;
use crate::members::AffectedContainer;
use crate::terminal::Terminal;

/// The most containers or nodes that a sentence names.
pub(super) const MAX_NAMED: usize = 10;

/// Returns the running containers of the namespaces `from`, or all if it is empty. The change is stored by now,
/// so a failure is only a note, like a namespace without containers.
pub(super) fn affected_containers(
    agent: &AgentClient,
    status: &Status,
    from: &[String],
    terminal: &mut Terminal<'_>,
) -> Vec<AffectedContainer> {
    let fleet = match fleet::collect(agent, status) {
        Ok(collector) => collector.finish(&ClusterState::default()),
        Err(error) => {
            terminal.print_notes([format!("cannot list the containers: {error}")]);
            return Vec::new();
        }
    };
    if !fleet.unanswered.is_empty() {
        let nodes = abridged(fleet.unanswered.iter().map(|gap| &gap.node), MAX_NAMED);
        terminal
            .print_notes([format!("the containers of {nodes} are not listed, because there was no answer")]);
    }
    let present = BTreeSet::from_iter(fleet.containers.iter().filter_map(|found| found.namespace.clone()));
    for empty in from.iter().filter(|namespace| !present.contains(*namespace)) {
        let suggestion = did_you_mean(empty, &present);
        terminal.print_notes([format!("no running container is in the namespace {empty}{suggestion}")]);
    }

    let mut containers = fleet.containers;
    containers
        .retain(|found| from.is_empty() || found.namespace.as_ref().is_some_and(|name| from.contains(name)));
    // A container is listed once for each of its interfaces.
    containers.dedup_by_key(|found| (found.namespace.clone(), found.name.clone(), found.node.clone()));
    let affected = containers.into_iter();
    affected
        .map(|found| AffectedContainer {
            name: found.name,
            namespace: found.namespace,
            node: found.node,
            address: found.address,
        })
        .collect()
}

/// Describes a new or replaced route. `before` are the routes without that change.
pub(super) fn describe_addition(route: &Route, before: &[Route], containers: &[AffectedContainer]) -> String {
    let change = match before.iter().find(|old| is_same(old, route)) {
        Some(old) if path(old) == path(route) => {
            let replaced = route.via.iter().filter(|exit| !old.via.contains(exit)).map(|exit| &exit.node);
            let names = abridged(replaced, MAX_NAMED);
            format!("Changed the route to {route}: {}. It now uses the new node called {names}.", path(route))
        }
        Some(old) => format!("Changed the route to {route}: {}. Before: {}.", path(route), path(old)),
        None => format!("Added the route to {route}: {}.", path(route)),
    };
    format!("{change}\nIt applies to {}.", describe_containers(containers))
}

/// Describes the removal of a route of the namespaces `from`. `after` are the remaining routes.
pub(super) fn describe_removal(
    to: Destination,
    from: &[String],
    after: &[Route],
    containers: &[AffectedContainer],
) -> String {
    let removed = Route { to, via: Vec::new(), from: from.to_vec(), except: Vec::new() };
    let mut lines = vec![
        format!("Removed the route to {removed}."),
        format!("It applied to {}.", describe_containers(containers)),
    ];

    // The routes have the longest prefix first, so the first one that selects a namespace takes its traffic.
    let wider = Vec::from_iter(after.iter().filter(|route| includes(route, to)));
    let next_route = |namespace: &str| wider.iter().copied().find(|route| selects(route, namespace));
    // No route names the empty namespace, so it stands for all containers that none names.
    let general = next_route("");
    let named = if from.is_empty() {
        wider.iter().flat_map(|route| &route.from).collect()
    } else {
        BTreeSet::from_iter(from)
    };
    let mut subject = "Their traffic";
    for namespace in named {
        let next = next_route(namespace);
        if !from.is_empty() || next != general {
            lines.push(format!("The traffic of {namespace} now {}.", way(next)));
            subject = "The traffic of all others";
        }
    }
    if from.is_empty() {
        lines.push(format!("{subject} now {}.", way(general)));
    }
    lines.join("\n")
}

/// Returns whether a route with a shorter prefix takes over the destination.
fn includes(route: &Route, to: Destination) -> bool {
    let Destination::Network(network) = to else { return false };
    route.to.prefix() < network.prefix() && (covers(route, network.first()) || covers(route, network.last()))
}

fn way(route: Option<&Route>) -> String {
    match route {
        Some(route) => format!("takes the route to {route}: {}", path(route)),
        None => "leaves through each container's own node, with that node's address".to_owned(),
    }
}

fn describe_containers(containers: &[AffectedContainer]) -> String {
    let names = containers.iter().map(|container| format!("{} on {}", container.full_name(), container.node));
    match containers.len() {
        0 => "no running container".to_owned(),
        1 => format!("1 running container: {}", abridged(names, MAX_NAMED)),
        count => format!("{count} running containers: {}", abridged(names, MAX_NAMED)),
    }
}

#[cfg(test)]
mod tests {
    use weave_proto::routes::ExitNode;

    use super::*;

    fn route(to: &str, exit: &str, from: &[&str]) -> Route {
        let via = vec![ExitNode { node: exit.to_owned(), peer: None }];
        let from = from.iter().map(|&name| name.to_owned()).collect();
        Route { to: to.parse().unwrap(), via, from, except: Vec::new() }
    }

    fn ways(removed: &Route, after: &[Route]) -> Vec<String> {
        describe_removal(removed.to, &removed.from, after, &[]).lines().skip(2).map(str::to_owned).collect()
    }

    #[test]
    fn namespace_called_all_differs_from_all_containers() {
        assert_eq!(route("default", "hub", &[]).sources(), "all");
        assert_eq!(route("default", "hub", &["all"]).to_string(), "default from namespace/all");
    }

    #[test]
    fn removal_names_the_next_route_of_each_namespace() {
        let after =
            [route("192.168.0.0/16", "depot", &["stock"]), route("default", "hub", &["billing", "stock"])];
        assert_eq!(
            ways(&route("192.168.7.0/24", "shop", &[]), &after),
            [
                "The traffic of billing now takes the route to default from billing,stock: via hub.",
                "The traffic of stock now takes the route to 192.168.0.0/16 from stock: via depot.",
                "The traffic of all others now leaves through each container's own node, with that node's address.",
            ]
        );
        assert_eq!(
            ways(&route("default", "hub", &["web"]), &after),
            ["The traffic of web now leaves through each container's own node, with that node's address."]
        );
        assert_eq!(
            ways(&route("192.168.7.0/24", "shop", &[]), &[route("default", "hub", &[])]),
            ["Their traffic now takes the route to default: via hub."]
        );
    }
}
