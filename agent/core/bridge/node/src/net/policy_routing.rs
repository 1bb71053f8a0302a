//! Keeps one group of routing rules, and the routing tables to which they lead, in the desired state.
//!
//! The groups are listed in [`weave_nftables::packet_path`]. A rule belongs to the group whose bits of the mark it
//! compares, and a route to the group of its table.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel adds messages and attributes")]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::RouteNetlinkMessage::{DelRoute, DelRule, GetRoute, NewRoute, NewRule};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::RouteMessageBuilder;
use weave_kernel::names::ROUTE_PROTOCOL;
use weave_kernel::netlink::route::{invalid_route, output_index_of};
use weave_kernel::{ChangeRequest, KernelError, Netlink};
use weave_nftables::IpFamily;
use weave_nftables::packet_path::{OBSOLETE_RULES, RuleGroup};
use weave_proto::Cidr;

use super::listings::{self, address_family};
use super::messages::mtu_metrics;
use super::observe::RouteAttributes;
use super::rules::{MarkRule, RoutingRules};
use super::sysctl::{self, Sysctls};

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
pub(super) type Routes = BTreeMap<(u32, Cidr), Target>;

/// The desired rules and routes of a group.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PolicyRouting {
    group: &'static RuleGroup,
    /// The rules of each family, in their order. All have the same priority.
    rules: BTreeMap<IpFamily, Vec<MarkRule>>,
    routes: Routes,
}

impl PolicyRouting {
    /// Returns a group without rules and routes.
    pub(super) const fn new(group: &'static RuleGroup) -> Self {
        Self { group, rules: BTreeMap::new(), routes: Routes::new() }
    }

    /// Appends a rule.
    pub(super) fn add_rule(&mut self, family: IpFamily, rule: MarkRule) {
        self.rules.entry(family).or_default().push(rule);
    }

    pub(super) fn add_route(&mut self, table: u32, destination: Cidr, target: Target) {
        self.routes.insert((table, destination), target);
    }

    pub(super) fn add_default_route(&mut self, table: u32, family: IpFamily, target: Target) {
        let any: IpAddr = match family {
            IpFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
            IpFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
        };
        self.routes.extend(Cidr::containing(any, 0).map(|all| ((table, all), target)));
    }

    /// Removes the default routes that are not desired.
    pub(super) fn remove_other_routes(
        &self,
        rtnetlink: &Netlink,
        families: &[IpFamily],
    ) -> Result<(), KernelError> {
        let mut other = observe_routes(rtnetlink, self.group, families)?;
        other.retain(|key, target| *target != Target::Throw && self.routes.get(key) != Some(target));
        rtnetlink.apply(other.into_keys().map(route_deletion).collect::<Result<_, _>>()?)
    }

    /// Adds the missing routes and rules, and then removes the others. Returns whether anything has changed.
    pub(super) fn install(&self, rtnetlink: &Netlink, families: &[IpFamily]) -> Result<bool, KernelError> {
        let changes = self.changes(rtnetlink, families)?;
        let has_changes = !changes.is_empty();
        rtnetlink.apply(changes)?;
        Ok(has_changes)
    }

    fn changes(&self, rtnetlink: &Netlink, families: &[IpFamily]) -> Result<Vec<ChangeRequest>, KernelError> {
        let found = observe_routes(rtnetlink, self.group, families)?;
        let mut changes = Vec::new();
        // In this order, a table's default route never exists without its `throw` route.
        for (&key, &target) in self.routes.iter().rev().filter(|(key, target)| found.get(key) != Some(target))
        {
            let step = format!("add the route to {} in table {}", key.1, key.0);
            changes.push(ChangeRequest::replace(step, NewRoute(route_message(key, target)?)));
        }

        for &family in families {
            changes.extend(self.rule_changes(family, &RoutingRules::observe(rtnetlink, family)?)?);
        }

        for &key in found.keys().filter(|key| !self.routes.contains_key(key)) {
            changes.push(route_deletion(key)?);
        }
        Ok(changes)
    }

    /// The kernel puts a new rule after all others of its priority. So if anything differs, all rules are added again
    /// before the old ones are removed. A removal takes the first of two equal rules, which is the old one.
    fn rule_changes(
        &self,
        family: IpFamily,
        found: &RoutingRules,
    ) -> Result<Vec<ChangeRequest>, KernelError> {
        let priority = found.priority();
        let wanted = self.rules.get(&family).map(Vec::as_slice).unwrap_or_default();
        let old: Vec<_> = found.of_group(self.group).collect();
        if old.iter().copied().eq(wanted.iter().map(|rule| (priority, rule))) {
            return Ok(Vec::new());
        }
        if !found.are_supported() {
            // Such a kernel would put the routes into the main table.
            let error = std::io::Error::other(
                "the kernel was built without CONFIG_IP_MULTIPLE_TABLES or its twin for IPv6",
            );
            return Err(KernelError::Step { step: "add routing rules".to_owned(), error });
        }

        let mut changes = Vec::new();
        for rule in wanted {
            let step = format!("add the routing rule for table {}", rule.table);
            changes.push(ChangeRequest::append(step, NewRule(rule_message(family, priority, rule))));
        }
        // In this order, a rule never outlives an earlier one that makes an exception to it.
        for &(priority, rule) in old.iter().rev() {
            let step = format!("remove the routing rule for table {}", rule.table);
            changes.push(ChangeRequest::modify(step, DelRule(rule_message(family, priority, rule))));
        }
        Ok(changes)
    }
}

/// Removes the [`OBSOLETE_RULES`] of the calling thread's network namespace. Must precede any change of the nftables tables.
///
/// # Errors
/// Returns an error if the kernel refuses.
pub fn remove_obsolete_rules() -> Result<(), KernelError> {
    let families = IpFamily::enabled(Sysctls::new(sysctl::ROOT.as_ref()).has_ipv6());
    PolicyRouting::new(&OBSOLETE_RULES).install(&Netlink::open_route()?, families).map(drop)
}

fn rule_message(family: IpFamily, priority: u32, rule: &MarkRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = address_family(family);
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Table(rule.table),
        RuleAttribute::Priority(priority),
        RuleAttribute::Protocol(OWN_PROTOCOL),
        RuleAttribute::FwMark(rule.mark),
        RuleAttribute::FwMask(rule.mask),
    ];
    message.attributes.extend(rule.input.clone().map(RuleAttribute::Iifname));
    if let Some((address, bits)) = rule.from {
        message.header.src_len = bits;
        message.attributes.push(RuleAttribute::Source(address));
    }
    if let Some((address, bits)) = rule.to {
        message.header.dst_len = bits;
        message.attributes.push(RuleAttribute::Destination(address));
    }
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

/// Lists the routes in the tables of a group.
fn observe_routes(
    rtnetlink: &Netlink,
    group: &RuleGroup,
    families: &[IpFamily],
) -> Result<Routes, KernelError> {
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
            let is_own = message.header.protocol == OWN_PROTOCOL
                && (group.tables.contains(&table) || group.pod_tables.contains(&table));
            is_own.then_some(((table, destination?), target))
        })?);
    }
    Ok(routes)
}
