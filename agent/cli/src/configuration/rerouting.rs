//! Finds the flows of the flow log that new routes would send another way.

use std::collections::BTreeMap;

use weave_exit_routes::{covers, selects};
use weave_flow_log::{End, Flow};
use weave_policy_advice::FlowName;
use weave_proto::local::configuration::Transition;
use weave_proto::routes::{Destination, Route};
use weave_status::render::Table;
use weave_status::routes::exit_names;

use crate::members::ReroutedFlow;

/// Returns the allowed flows from containers to outside hosts whose exit nodes would differ.
pub(super) fn flows(flows: &[Flow], Transition { before, after }: &Transition) -> Vec<ReroutedFlow> {
    let mut rerouted = BTreeMap::new();
    for flow in flows.iter().filter(|flow| flow.key.denied_by.is_none()) {
        let [old, new] = [before, after].map(|side| route_of(flow, &side.routes));
        if old.map(|route| &route.via) != new.map(|route| &route.via) {
            let name = FlowName::from(flow);
            let entry = rerouted.entry(name.clone()).or_insert_with(|| ReroutedFlow {
                conn: name.port_text(),
                connections: 0,
                dst: name.destination,
                new: new.map(exit_names),
                old: old.map(exit_names),
                src: name.source,
            });
            entry.connections += flow.connections;
        }
    }
    rerouted.into_values().collect()
}

/// Returns the route of a flow. `routes` have the longest prefix first.
fn route_of<'a>(flow: &Flow, routes: &'a [Route]) -> Option<&'a Route> {
    let source = &*flow.key.source;
    if !matches!(source, End::Workload(_) | End::Container { .. }) {
        return None;
    }
    let leads_there = |route: &Route| match *flow.key.destination {
        End::Outside { address, .. } => covers(route, address),
        // The log lacks the addresses of these hosts.
        End::Hosts { .. } => route.to == Destination::Default,
        End::Workload(_) | End::Container { .. } | End::Node { .. } | End::Unnamed { .. } | End::Many => {
            false
        }
    };
    routes.iter().find(|route| selects(route, source.namespace().unwrap_or_default()) && leads_there(route))
}

pub(super) fn table(flows: &[ReroutedFlow]) -> Table {
    let mut table = Table::default();
    table.row(
        ["SOURCE", "DESTINATION", "PORT", "CONNECTIONS", "LEAVES BY", "WOULD LEAVE BY"].map(str::to_owned),
    );
    for ReroutedFlow { conn, connections, dst, new, old, src } in flows {
        let [old, new] = [old, new].map(|exits| exits.as_deref().unwrap_or("its own node"));
        table.row([src.as_str(), dst, conn, &connections.to_string(), old, new].map(str::to_owned));
    }
    table
}
