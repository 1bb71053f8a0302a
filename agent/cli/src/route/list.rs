//! `weave route list`: shows the routes as this node applies them, and where their traffic leaves each exit node.

use std::collections::{BTreeMap, BTreeSet};

use weave_exit_routes::is_private;
use weave_proto::Cidr;
use weave_proto::local::status::{RouteStatus, Status};
use weave_proto::text::abridged;
use weave_status::render::Table;
use weave_status::routes::{active_names, exit_names, failures, source_changes};

use super::effects::MAX_NAMED;
use crate::error::CommandResult;
use crate::terminal::{JsonArgs, Terminal};

pub(super) fn list(status: &Status, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let routes = &status.node.routes;
    if output.json {
        return terminal.print_json(routes);
    }
    if routes.is_empty() {
        return terminal.print_line("This node has no routes through other nodes.");
    }

    let has_exceptions = routes.iter().any(|state| !state.route.except.is_empty());
    let mut table = Table::default();
    let headings =
        ["DESTINATION", "FROM", "VIA", "ACTIVE"].into_iter().chain(has_exceptions.then_some("EXCEPT"));
    table.row(headings.map(str::to_owned));
    let mut notes = Vec::new();
    for state in routes {
        let route = &state.route;
        let active = active_names(state).unwrap_or_else(|| "none".to_owned());
        let cells = [route.to.to_string(), route.sources(), exit_names(route), active];
        let except = Vec::from_iter(route.except.iter().map(Cidr::to_string)).join(",");
        table.row(cells.into_iter().chain(has_exceptions.then_some(except)));

        let faults = [failures(state)].into_iter().chain(source_changes(state)).chain(remarks(state));
        notes.extend(
            faults.filter(|text| !text.is_empty()).map(|text| format!("the route to {route}: {text}")),
        );
    }
    terminal.print_table(&table)?;
    if let Some(uplinks) = uplink_table(routes) {
        terminal.print_line("")?;
        terminal.print_table(&uplinks)?;
    }
    terminal.print_notes(notes.into_iter().chain(behind_nat(routes)));
    Ok(())
}

/// Returns a row for each way out of an exit node, and its networks if a node has several ways for one IP family.
/// `None` if no exit node has reported any.
fn uplink_table(routes: &[RouteStatus]) -> Option<Table> {
    let mut ways = BTreeMap::<_, BTreeSet<Cidr>>::new();
    for exit in routes.iter().flat_map(|state| &state.exits) {
        for uplink in &exit.uplinks {
            let way = (&exit.node, uplink.network.first().is_ipv6(), &uplink.device, uplink.source);
            ways.entry(way).or_default().insert(uplink.network);
        }
    }
    if ways.is_empty() {
        return None;
    }
    let families = BTreeSet::from_iter(ways.keys().map(|&(node, is_ipv6, ..)| (node, is_ipv6)));
    let shows_networks = families.len() < ways.len();

    let mut table = Table::default();
    let headings =
        ["EXIT NODE", "DEVICE", "SOURCE ADDRESS"].into_iter().chain(shows_networks.then_some("TO"));
    table.row(headings.map(str::to_owned));
    for ((node, _, device, source), networks) in ways {
        let source = source.map_or_else(|| "the container's".to_owned(), |source| source.to_string());
        let networks = shows_networks.then(|| abridged(networks, MAX_NAMED));
        table.row([node.clone(), device.clone(), source].into_iter().chain(networks));
    }
    Some(table)
}

/// Names the exit nodes that send to public addresses from a private one.
fn behind_nat(routes: &[RouteStatus]) -> Option<String> {
    let mut nodes = BTreeSet::new();
    for exit in routes.iter().flat_map(|state| &state.exits) {
        let to_public = exit.uplinks.iter().filter(|uplink| !is_private(uplink.network));
        let private =
            to_public.filter_map(|uplink| uplink.source).filter(|&source| is_private(Cidr::host(source)));
        nodes.extend(private.map(|source| format!("{source} on {}", exit.node)));
    }
    (!nodes.is_empty()).then(|| {
        format!(
            "a NAT will change these private source addresses again, so servers on the internet see that of the NAT: {}",
            abridged(nodes, MAX_NAMED)
        )
    })
}

/// Returns the problems of a route on one node, and what it takes from the containers there or cannot give them.
pub(super) fn remarks(state: &RouteStatus) -> Vec<String> {
    let mut remarks = [&state.errors[..], &state.problems].concat();
    if !state.own_networks.is_empty() {
        remarks.push(format!(
            "containers reach the node's own network {} only through the exit node, and not at all if that fails. To keep \
             it direct, add the node to --via, or narrow the route with --from or --except",
            abridged(&state.own_networks, MAX_NAMED)
        ));
    }
    if !state.unattached.is_empty() {
        remarks.push(format!(
            "the route does not apply to containers outside weave's networks, which keep using their own node's address: {}",
            abridged(&state.unattached, MAX_NAMED)
        ));
    }
    remarks
}
