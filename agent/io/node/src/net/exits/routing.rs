//! The routing rules and tables that follow the marks of packets: one rule and one table per mark and family.
//!
//! Each table has a default route, and a `throw` route that leaves packets to pods to the following rules.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel adds messages and attributes")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::RouteNetlinkMessage::{DelRoute, DelRule, GetRoute, NewRoute, NewRule};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::RouteMessageBuilder;
use weave_kernel::names::ROUTE_PROTOCOL;
use weave_kernel::netlink::route::{invalid_route, output_index_of};
use weave_kernel::{ChangeRequest, KernelError, Netlink};
use weave_nftables::IpFamily;
use weave_nftables::packet_path::EXIT_RULES;
use weave_proto::Cidr;
use weave_routes::uplink::HostRoute;

use crate::firewall::render::exits::Mark;
use crate::net::listings::{self, address_family};
use crate::net::messages::mtu_metrics;
use crate::net::observe::RouteAttributes;
use crate::net::rules::{MarkRule, RoutingRules};

/// A mark's table has this number plus the mark.
const FIRST_TABLE: u32 = EXIT_RULES.tables.start;
const OWN_PROTOCOL: RouteProtocol = RouteProtocol::Other(ROUTE_PROTOCOL);
/// The position of the table in a route's header. All tables above 255 have the same value there.
const TABLE_AT: usize = 4;

/// Where a route leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Throw,
    Blackhole,
    Unreachable,
    Tunnel { device: u32, gateway: Option<IpAddr>, mtu: Option<u32> },
}

/// The routes by their table and their destination.
type Routes = BTreeMap<(u32, Cidr), Target>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PolicyRouting {
    bridge: &'static str,
    marks: BTreeSet<(IpFamily, Mark)>,
    routes: Routes,
}

impl PolicyRouting {
    pub(super) fn new(bridge: &'static str) -> Self {
        Self { bridge, ..Self::default() }
    }

    /// Leads the packets with a mark to `target`, in the family of `pod_cidr`.
    pub(super) fn add(&mut self, mark: Mark, pod_cidr: Cidr, target: Target) {
        self.marks.insert((IpFamily::of(pod_cidr.first()), mark));
        self.routes.insert((table_of(mark), pod_cidr), Target::Throw);
        let any: IpAddr = if pod_cidr.first().is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        self.routes.extend(Cidr::containing(any, 0).map(|all| ((table_of(mark), all), target)));
    }

    /// Removes the default routes that are not desired.
    pub(super) fn remove_other_routes(
        &self,
        rtnetlink: &Netlink,
        families: &[IpFamily],
    ) -> Result<(), KernelError> {
        let mut other = observe_routes(rtnetlink, families)?;
        other.retain(|key, target| *target != Target::Throw && self.routes.get(key) != Some(target));
        rtnetlink.apply(other.into_keys().map(route_deletion).collect::<Result<_, _>>()?)
    }

    /// Adds the missing routes and rules, and then removes the others.
    pub(super) fn install(&self, rtnetlink: &Netlink, families: &[IpFamily]) -> Result<(), KernelError> {
        rtnetlink.apply(self.changes(rtnetlink, families)?)
    }

    fn changes(&self, rtnetlink: &Netlink, families: &[IpFamily]) -> Result<Vec<ChangeRequest>, KernelError> {
        let found = observe_routes(rtnetlink, families)?;
        let mut changes = Vec::new();
        // In this order, a table's default route never exists without its `throw` route.
        for (&key, &target) in self.routes.iter().rev().filter(|(key, target)| found.get(key) != Some(target))
        {
            let step = format!("add the route to {} in table {}", key.1, key.0);
            changes.push(ChangeRequest::replace(step, NewRoute(route_message(key, target)?)));
        }

        for &family in families {
            let rules = RoutingRules::observe(rtnetlink, family)?;
            let mut obsolete = rules.marked().to_vec();
            for &(_, mark) in self.marks.iter().filter(|(other, _)| *other == family) {
                let table = table_of(mark);
                let is_right =
                    |rule: &MarkRule| rule.table == table && rules.priorities().contains(&rule.priority);
                if let Some(position) = obsolete.iter().position(is_right) {
                    obsolete.swap_remove(position);
                } else {
                    let rule = self.rule_message(family, mark, rules.priorities().end - EXIT_RULES.lead);
                    changes.push(ChangeRequest::create(
                        format!("add the routing rule for table {table}"),
                        NewRule(rule),
                    ));
                }
            }
            for rule in obsolete {
                let step = format!("remove the routing rule for table {}", rule.table);
                changes.push(ChangeRequest::modify(step, DelRule(rule_by_key(family, rule))));
            }
        }

        for &key in found.keys().filter(|key| !self.routes.contains_key(key)) {
            changes.push(route_deletion(key)?);
        }
        Ok(changes)
    }

    fn rule_message(&self, family: IpFamily, mark: Mark, priority: u32) -> RuleMessage {
        let mut message = rule_by_key(family, MarkRule { table: table_of(mark), priority });
        message.attributes.extend([RuleAttribute::FwMark(mark.bits()), RuleAttribute::FwMask(Mark::MASK)]);
        if mark == Mark::NONE {
            message.attributes.push(RuleAttribute::Iifname(self.bridge.to_owned()));
        }
        message
    }
}

/// Removes all rules and tables. Returns whether there were any.
pub(in crate::net) fn remove_all(rtnetlink: &Netlink, families: &[IpFamily]) -> Result<bool, KernelError> {
    let changes = PolicyRouting::default().changes(rtnetlink, families)?;
    let has_objects = !changes.is_empty();
    rtnetlink.apply(changes)?;
    Ok(has_objects)
}

fn table_of(mark: Mark) -> u32 {
    FIRST_TABLE + u32::from(mark.0)
}

fn rule_by_key(family: IpFamily, MarkRule { table, priority }: MarkRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(family);
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Table(table),
        RuleAttribute::Priority(priority),
        RuleAttribute::Protocol(OWN_PROTOCOL),
    ];
    message
}

fn route_by_key((table, destination): (u32, Cidr)) -> Result<RouteMessageBuilder, KernelError> {
    let route = RouteMessageBuilder::<IpAddr>::new().protocol(OWN_PROTOCOL).table_id(table);
    route.destination_prefix(destination.first(), destination.prefix()).map_err(|error| KernelError::Step {
        step: format!("route {destination}"),
        error: invalid_route(error),
    })
}

fn route_message(key: (u32, Cidr), target: Target) -> Result<RouteMessage, KernelError> {
    let route = route_by_key(key)?;
    Ok(match target {
        Target::Throw => route.kind(RouteType::Throw).build(),
        Target::Blackhole => route.kind(RouteType::BlackHole).build(),
        Target::Unreachable => route.kind(RouteType::Unreachable).build(),
        Target::Tunnel { device, gateway, mtu } => {
            let route = if gateway.is_some() { route.onlink() } else { route.scope(RouteScope::Link) };
            let mut message = route.output_interface(device).build();
            message.attributes.extend(gateway.map(|gateway| RouteAttribute::Gateway(gateway.into())));
            message.attributes.extend(mtu.map(|mtu| mtu_metrics(key.1, mtu)));
            message
        }
    })
}

fn route_deletion(key: (u32, Cidr)) -> Result<ChangeRequest, KernelError> {
    // In a deletion, this type and this scope match any route.
    let route = route_by_key(key)?.kind(RouteType::Unspec).scope(RouteScope::NoWhere).build();
    Ok(ChangeRequest::modify(format!("remove the route to {} from table {}", key.1, key.0), DelRoute(route)))
}

/// Lists the agent's routes outside the main table.
fn observe_routes(rtnetlink: &Netlink, families: &[IpFamily]) -> Result<Routes, KernelError> {
    let mut routes = Routes::new();
    for &family in families {
        let request = GetRoute(listings::routes_of(family).protocol(OWN_PROTOCOL).build());
        routes.extend(rtnetlink.list_with("routes", request, |kind, payload| {
            if payload.get(TABLE_AT) == Some(&RouteHeader::RT_TABLE_MAIN) {
                return None;
            }
            let NewRoute(message) = listings::decode_or_log(kind, payload)? else { return None };
            let RouteAttributes { destination, table, gateway, mtu, .. } =
                RouteAttributes::new(&message, &BTreeMap::new());
            let target = match message.header.kind {
                RouteType::Throw => Target::Throw,
                RouteType::BlackHole => Target::Blackhole,
                RouteType::Unreachable => Target::Unreachable,
                _ => Target::Tunnel { device: output_index_of(&message).unwrap_or(0), gateway, mtu },
            };
            let is_own = message.header.protocol == OWN_PROTOCOL && table >= FIRST_TABLE;
            is_own.then_some(((table, destination?), target))
        })?);
    }
    Ok(routes)
}

/// Lists the routes of other programs in the main table.
///
/// # Errors
/// Returns an error if the kernel does not list them.
pub fn host_routes() -> Result<Vec<HostRoute>, KernelError> {
    let rtnetlink = Netlink::open_route()?;
    let main = u32::from(RouteHeader::RT_TABLE_MAIN);
    let mut routes = Vec::new();
    for family in [IpFamily::V4, IpFamily::V6] {
        routes.extend(rtnetlink.list_with(
            "routes",
            listings::list_routes(Some(main), family),
            |kind, payload| {
                if crate::net::raw::is_our_route(payload) {
                    return None;
                }
                let NewRoute(message) = listings::decode_or_log(kind, payload)? else { return None };
                let RouteAttributes { destination, table, gateway, metric, .. } =
                    RouteAttributes::new(&message, &BTreeMap::new());
                let RouteHeader { flags, kind, .. } = message.header;
                let route = HostRoute {
                    destination: destination?,
                    metric,
                    is_usable: kind == RouteType::Unicast && !flags.contains(RouteFlags::Linkdown),
                    has_gateway: gateway.is_some() || output_index_of(&message).is_none(),
                };
                // The kernel skips dead routes.
                (table == main && !flags.contains(RouteFlags::Dead)).then_some(route)
            },
        )?);
    }
    Ok(routes)
}
