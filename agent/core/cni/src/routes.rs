//! Creates the routes inside a pod, and lists them for CHECK.
//!
//! A pod with one network has all its routes in the main table. If the pod already has other networks, their
//! routes stay unchanged ([`super::plan::additional_routes`]). The new interface then gets its own routing
//! table, for packets that the pod sends from the interface's address:
//!
//! ```text
//!   rule   from ADDRESS       lookup 678400 + the interface's index
//!   table  678400 + …         default via the gateway on the interface
//! ```
//! So a reply leaves by the interface on which the request arrived. The firewall rules of each port accept
//! only its own source address. As on any host with several addresses, a UDP server must reply from the
//! address that received the request (`IP_PKTINFO`).
//!
//! A further interface of `weave attach` or podman also gets *standby* routes: copies of the routes through the
//! same gateway, with a higher metric. So the container keeps its network if the first address is detached.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMetric, RouteScope, RouteType};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::RouteMessageBuilder;
use rustix::io::Errno;
use weave_kernel::netlink::route::{family_of, invalid_route, ip_of, output_index_of, route_query};
use weave_kernel::uapi::{RT_TABLE_LOCAL, RTAX_MTU};
use weave_kernel::{ChangeRequest, KernelError, Netlink, errno};
use weave_nftables::packet_path::{FIRST_POD_TABLE, POD_RULE_PRIORITY};
use weave_proto::addr::family_bits;
use weave_proto::ipv6::IPV6_MIN_MTU;
use weave_proto::local::cni::Route;
use weave_proto::ports::DNS_ADDRESS;
use weave_proto::{Cidr, Ipv6Range};

use super::plan::{PodPlan, additional_routes, default_destination};

/// The destinations of multicast and broadcast in IPv4. Without a route of their own, they follow a pod's
/// default route.
pub const IPV4_GROUPS: [&str; 2] = ["224.0.0.0/4", "255.255.255.255/32"];
/// The destinations of multicast in IPv6, which has no broadcast.
const IPV6_GROUPS: [&str; 1] = ["ff00::/8"];

/// The bit that locks the MTU of a route.
const LOCK_MTU: u32 = 1 << RTAX_MTU;

/// The metric that the kernel gives an IPv6 route without one.
const IPV6_METRIC: u32 = 1024;

/// The metric of the route for IPv6 multicast: the lowest, so that it precedes the kernel's own.
const IPV6_MULTICAST_METRIC: u32 = 1;

/// A route that the pod has.
pub(super) struct FoundRoute {
    pub(super) route: Route,
    /// The index of the interface.
    pub(super) interface: u32,
    is_in_main_table: bool,
}

/// The routes to create for an interface.
pub(super) struct RoutePlan {
    pub(super) changes: Vec<ChangeRequest>,
    /// Those of the new routes that are in the main table.
    pub(super) main_table: Vec<Route>,
}

/// Returns the unicast routes of all tables of a pod.
pub(super) fn list(pod: &Netlink) -> Result<Vec<FoundRoute>, KernelError> {
    let request = RouteNetlinkMessage::GetRoute(route_query().build());
    Ok(pod.list_objects("the pod's routes", request)?.iter().filter_map(parse).collect())
}

/// Plans the routes of the interface with this index. `existing` are the pod's routes.
pub(super) fn plan(plan: &PodPlan, index: u32, existing: Vec<FoundRoute>) -> Result<RoutePlan, KernelError> {
    let others = of_other_networks(existing, index, plan.gateway);
    if !others.is_empty() {
        return plan_next_to_others(plan, index, &others);
    }
    let to_gateway = Route { dst: Cidr::host(plan.gateway), gw: None };
    let routes = std::iter::once(&to_gateway).chain(&plan.routes);
    let changes = routes.map(|route| create(plan, route, |message| message.output_interface(index)));
    Ok(RoutePlan { changes: changes.collect::<Result<_, _>>()?, main_table: plan.routes.clone() })
}

/// Plans the routes of a pod that already has other networks, with the routes `others`.
fn plan_next_to_others(plan: &PodPlan, index: u32, others: &[Route]) -> Result<RoutePlan, KernelError> {
    let standby = standby_routes(plan, index, others)?;
    // With standby routes, an earlier interface reaches the same destinations already.
    let main_table = if standby.is_empty() {
        additional_routes(&plan.routes, plan.subnet, plan.gateway, others)
    } else {
        Vec::new()
    };

    let mut changes = Vec::new();
    for route in &main_table {
        changes.push(create(plan, route, |message| on_link(message, index))?);
    }
    changes.extend(standby);
    changes.extend(own_table(plan, index)?);
    Ok(RoutePlan { changes, main_table })
}

/// Returns the changes that copy the routes through the same gateway to a further interface of
/// `weave attach` or podman. Other interfaces get none.
fn standby_routes(plan: &PodPlan, index: u32, others: &[Route]) -> Result<Vec<ChangeRequest>, KernelError> {
    if !plan.has_standby_routes {
        return Ok(Vec::new());
    }
    let gw = Some(plan.gateway);
    let destinations: BTreeSet<_> =
        others.iter().filter(|other| other.gw == gw).map(|other| other.dst).collect();
    // A later interface has a higher index, so the routes of earlier ones take precedence.
    let metric = if plan.gateway.is_ipv6() { IPV6_METRIC + index } else { index };

    destinations
        .into_iter()
        .map(|dst| create(plan, &Route { dst, gw }, |message| on_link(message, index).priority(metric)))
        .collect()
}

/// Returns the changes that create the interface's own table, and the rule that selects it for packets from
/// the interface's address.
fn own_table(plan: &PodPlan, index: u32) -> Result<[ChangeRequest; 2], KernelError> {
    let gateway = plan.gateway;
    let default = Route { dst: default_destination(gateway), gw: Some(gateway) };
    let in_own_table =
        create(plan, &default, |message| on_link(message, index).table_id(FIRST_POD_TABLE + index))?;

    let mut rule = rule_from(plan.address);
    rule.header.action = RuleAction::ToTable;
    rule.attributes.push(RuleAttribute::Table(FIRST_POD_TABLE + index));
    let step = format!("route packets from {} through {}", plan.address, plan.interface);
    Ok([in_own_table, ChangeRequest::create(step, RouteNetlinkMessage::NewRule(rule))])
}

/// Returns the change that adds a route of the plan. `finish` adds the interface and further settings.
fn create(
    plan: &PodPlan,
    route: &Route,
    finish: impl FnOnce(RouteMessageBuilder) -> RouteMessageBuilder,
) -> Result<ChangeRequest, KernelError> {
    let step = format!("add a route to {} on {}", route.dst, plan.interface);
    let message = finish(message(&step, route)?);
    Ok(ChangeRequest::create(step, RouteNetlinkMessage::NewRoute(message.build())))
}

/// Returns the unicast routes of the main table that belong to other interfaces, in the family of `gateway`.
fn of_other_networks(existing: Vec<FoundRoute>, index: u32, gateway: IpAddr) -> Vec<Route> {
    let mut others = Vec::new();
    for found in existing {
        if !found.is_in_main_table || found.interface == index {
            continue;
        }
        let first = found.route.dst.first();
        // Some kernels list ::1 in the main table.
        let is_special = first == Ipv6Addr::LOCALHOST || first.is_multicast() || first == Ipv4Addr::BROADCAST;
        if first.is_ipv4() == gateway.is_ipv4() && !is_special {
            others.push(found.route);
        }
    }
    others
}

/// Returns the change that routes the agent's DNS address through the interface with this index. Each
/// interface has its own metric, so a route remains if another interface is removed.
pub(super) fn dns(index: u32, gateway: IpAddr) -> Result<ChangeRequest, KernelError> {
    let step = format!("add a route to {DNS_ADDRESS}");
    let route = message(&step, &Route { dst: Cidr::host(DNS_ADDRESS.into()), gw: Some(gateway) })?;
    let route = on_link(route, index).priority(index);
    Ok(ChangeRequest::create(step, RouteNetlinkMessage::NewRoute(route.build())))
}

/// Returns the destinations of multicast and broadcast in the family of `address`.
pub(super) fn groups(address: IpAddr) -> impl Iterator<Item = Cidr> {
    let groups: &[&str] = if address.is_ipv4() { &IPV4_GROUPS } else { &IPV6_GROUPS };
    // The test below shows that all of these constants are valid.
    groups.iter().filter_map(|groups| groups.parse().ok())
}

/// Returns the change that routes one of the [`groups`] through the interface with this index.
///
/// The route for IPv6 precedes the kernel's own, and has the smallest MTU. So the pod fragments large packets
/// itself. Encrypted or narrow paths need fragments, and a VXLAN device in a bridge makes them only for IPv4
/// multicast.
pub(super) fn multicast(index: u32, dst: Cidr) -> Result<ChangeRequest, KernelError> {
    let step = format!("add a route to {dst}");
    let mut route = message(&step, &Route { dst, gw: None })?.output_interface(index);
    if dst.first().is_ipv6() {
        route = route.table_id(RT_TABLE_LOCAL.into()).priority(IPV6_MULTICAST_METRIC);
        route.get_mut().attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(IPV6_MIN_MTU)]));
    }
    Ok(ChangeRequest::create(step, RouteNetlinkMessage::NewRoute(route.build())))
}

/// Returns the change that routes the range's broadcast address. It must come before the interface's address,
/// so that the route precedes the one that the kernel adds.
///
/// With a locked MTU, packets do not have the flag "don't fragment". A VXLAN device in a bridge treats this
/// destination as unicast, and would drop packets with that flag if they exceed the path's MTU.
pub(super) fn broadcast(index: u32, address: Ipv4Addr) -> Result<ChangeRequest, KernelError> {
    let step = format!("add a route to {address}");
    let mut route = message(&step, &Route { dst: Cidr::host(address.into()), gw: None })?
        .output_interface(index)
        .table_id(RT_TABLE_LOCAL.into())
        .kind(RouteType::Broadcast);
    route.get_mut().attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Lock(LOCK_MTU)]));
    Ok(ChangeRequest::append(step, RouteNetlinkMessage::NewRoute(route.build())))
}

/// Removes the rules for packets from a pod's IPv4 address and from its IPv6 address. Errors are only
/// logged, because a rule has no effect once its interface is gone.
pub(super) fn remove_rules(pod: &Netlink, address: IpAddr, ipv6: Option<Ipv6Range>) {
    remove_rule(pod, address);
    if let Some(twin) = ipv6.and_then(|range| range.address(address)) {
        remove_rule(pod, twin.into());
    }
}

fn remove_rule(pod: &Netlink, address: IpAddr) {
    let step = format!("remove the routing rule for packets from {address}");
    let removal = ChangeRequest::modify(step, RouteNetlinkMessage::DelRule(rule_from(address)));
    match pod.apply(vec![removal]) {
        Ok(()) => {}
        // Only a pod with several networks has the rule.
        Err(error) if error.errno() == Some(Errno::NOENT) => {}
        Err(error) => tracing::debug!(%address, %error, "cannot remove a routing rule of a pod"),
    }
}

/// Returns the index of the interface by which the pod sends packets from `from` to `to`. `None` without a
/// route.
pub(super) fn output_interface(pod: &Netlink, from: IpAddr, to: IpAddr) -> Result<Option<u32>, KernelError> {
    match pod.output_index(Some(from), to) {
        Ok(index) => Ok(index),
        Err(error) if matches!(errno(&error), Some(Errno::NETUNREACH | Errno::HOSTUNREACH)) => Ok(None),
        Err(error) => Err(KernelError::Step { step: format!("look up the pod's route to {to}"), error }),
    }
}

fn rule_from(address: IpAddr) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = family_of(address);
    rule.header.src_len = family_bits(address);
    rule.attributes = vec![RuleAttribute::Source(address), RuleAttribute::Priority(POD_RULE_PRIORITY)];
    rule
}

/// Sets the interface of a route whose gateway has no route itself. The kernel accepts it with
/// `RTNH_F_ONLINK`.
fn on_link(message: RouteMessageBuilder, index: u32) -> RouteMessageBuilder {
    message.output_interface(index).onlink()
}

/// Starts the message for a route. By default, it is a static unicast route in the main table. An error names
/// the `step`.
fn message(step: &str, route: &Route) -> Result<RouteMessageBuilder, KernelError> {
    RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(route.dst.first(), route.dst.prefix())
        .and_then(|message| match route.gw {
            Some(gateway) => message.gateway(gateway),
            None => Ok(message.scope(RouteScope::Link)),
        })
        .map_err(|error| KernelError::Step { step: step.to_owned(), error: invalid_route(error) })
}

fn parse(message: &RouteNetlinkMessage) -> Option<FoundRoute> {
    let RouteNetlinkMessage::NewRoute(route) = message else { return None };
    if route.header.kind != RouteType::Unicast {
        return None;
    }

    let mut destination = None;
    let mut gateway = None;
    for attribute in &route.attributes {
        if let RouteAttribute::Destination(address) = attribute {
            destination = ip_of(address);
        } else if let RouteAttribute::Gateway(address) = attribute {
            gateway = ip_of(address);
        }
    }

    let is_ipv6 = route.header.address_family == AddressFamily::Inet6;
    let any = if is_ipv6 { IpAddr::from(Ipv6Addr::UNSPECIFIED) } else { IpAddr::from(Ipv4Addr::UNSPECIFIED) };
    let dst = Cidr::new(destination.unwrap_or(any), route.header.destination_prefix_length).ok()?;
    Some(FoundRoute {
        route: Route { dst, gw: gateway },
        interface: output_index_of(route)?,
        is_in_main_table: route.header.table == RouteHeader::RT_TABLE_MAIN,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_groups_are_valid_ranges() {
        assert_eq!(groups(Ipv4Addr::LOCALHOST.into()).count(), IPV4_GROUPS.len());
        assert_eq!(groups(Ipv6Addr::LOCALHOST.into()).count(), IPV6_GROUPS.len());
    }
}
