//! Describes the routes for the status.

use weave_exit_routes::failover::Probe;
use weave_exit_routes::forwarding::{NextHop, NextHops};
use weave_proto::Cidr;
use weave_proto::local::status::{ActiveByFamily, ExitState, ExitStatus, RouteStatus};
use weave_proto::routes::{Destination, ExitNode, Route};
use weave_proto::text::abridged;

use super::{ExitController, State};

/// The most networks that a reason names.
const MAX_NAMED: usize = 4;

impl ExitController {
    pub(super) fn status(&self, state: &State, route: &Route, hops: NextHops, has_ipv6: bool) -> RouteStatus {
        let exit_of = |hop| {
            let peer = match hop {
                NextHop::Exit(peer) => peer,
                NextHop::Local => self.me,
                NextHop::Refused => return None,
            };
            route.via.iter().find(|exit| exit.peer == Some(peer)).cloned()
        };
        let by_family = ActiveByFamily { ipv4: exit_of(hops.ipv4), ipv6: exit_of(hops.ipv6) };
        let is_default = route.to == Destination::Default;
        let unattached = state
            .unattached
            .iter()
            .filter(|found| !hops.are_local() && route.from.contains(&found.namespace));
        let mut problems = state.containers.problems(route, hops);
        problems.extend(state.unsaved_choices.clone());
        RouteStatus {
            route: route.clone(),
            active: by_family.ipv4.clone().or_else(|| by_family.ipv6.clone()),
            active_by_family: (is_default && has_ipv6).then_some(by_family),
            exits: route.via.iter().map(|exit| self.exit_status(state, exit, route.to)).collect(),
            errors: state.errors.values().cloned().collect(),
            problems,
            own_networks: self.own_networks(state, route),
            resolvers: state.resolvers.iter().copied().filter(|_| is_default).collect(),
            with_second_network: state.containers.with_second_network(route, hops),
            unattached: unattached.map(|container| container.name.clone()).collect(),
        }
    }

    /// Returns the node's networks that a route takes over. An exit node of the route falls back to itself.
    fn own_networks(&self, state: &State, route: &Route) -> Vec<Cidr> {
        let (Some(destination), Some(uplinks)) = (route.to.network(), &state.uplinks) else {
            return Vec::new();
        };
        if route.via.iter().any(|exit| exit.peer == Some(self.me)) {
            return Vec::new();
        }
        let is_routed = |own: &Cidr| {
            destination.overlaps(*own) && !route.except.iter().any(|exception| exception.includes(*own))
        };
        uplinks.connected.iter().copied().filter(is_routed).collect()
    }

    fn exit_status(&self, state: &State, exit: &ExitNode, to: Destination) -> ExitStatus {
        let exit_state =
            exit.peer.map_or(ExitState::Missing, |exit| state.failover.state(Probe { exit, to }));
        let report = exit.peer.and_then(|peer| state.failover.listing(peer)?.report(to));
        let lost = report.map(|report| report.lost.clone()).unwrap_or_default();
        let reason = match exit_state {
            ExitState::Missing if !self.identities.is_in_kubernetes() => Some(
                "it was revoked or has left; to use a new node with its name, add the route again".to_owned(),
            ),
            ExitState::Unreachable => Some("it does not answer pings through the overlay".to_owned()),
            ExitState::NotServing | ExitState::Partial if !lost.is_empty() => Some(format!(
                "it has lost its way to {}",
                abridged(lost.iter().map(describe_network), MAX_NAMED)
            )),
            ExitState::NotServing => Some(match (report, to) {
                (Some(report), _) if !report.uplinks.is_empty() => "its firewall lacks the route".to_owned(),
                (Some(_), Destination::Default) => "it has no working default route".to_owned(),
                (Some(_), Destination::Network(network)) => format!("it has no working route to {network}"),
                (None, _) => "it has no way to the destination, or has not applied this route".to_owned(),
            }),
            ExitState::Ready | ExitState::Partial | ExitState::Missing | ExitState::Unknown => None,
        };
        ExitStatus {
            node: exit.node.clone(),
            state: exit_state,
            reason,
            uplinks: report.map(|report| report.uplinks.clone()).unwrap_or_default(),
            lost,
            source_changes: report
                .map(|report| state.memory.sources.changes(&exit.node, report))
                .unwrap_or_default(),
        }
    }
}

fn describe_network(network: &Cidr) -> String {
    match *network {
        Cidr::ALL_IPV4 => "the IPv4 internet".to_owned(),
        Cidr::ALL_IPV6 => "the IPv6 internet".to_owned(),
        _ => network.to_string(),
    }
}

pub(super) fn log_changes(old: &[RouteStatus], new: &[RouteStatus]) {
    for now in new {
        let Some(before) = old.iter().find(|before| before.route == now.route) else { continue };
        let route = &now.route;
        if (&before.active, &before.active_by_family) != (&now.active, &now.active_by_family) {
            let ipv6 =
                now.active_by_family.as_ref().map(|by| by.ipv6.as_ref().map_or("none", |exit| &exit.node));
            match &now.active {
                Some(exit) => {
                    tracing::info!(%route, exit = exit.node, ipv6, "a route has changed its exit node")
                }
                None => tracing::warn!(%route, "no exit node of a route works"),
            }
        }
        for (before, exit) in before.exits.iter().zip(&now.exits) {
            for change in exit.source_changes.iter().filter(|change| !before.source_changes.contains(change))
            {
                tracing::warn!(
                    %route, exit = exit.node, before = ?change.before, after = ?change.after,
                    "an exit node has changed its source address"
                );
            }
        }
    }
}
