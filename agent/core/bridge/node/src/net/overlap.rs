//! Finds routes of other programs that overlap the range of the overlay.
//!
//! Such a route is a conflict. Either the node cannot reach the hosts behind the route, or the route diverts
//! packets for pods. So at its first start, an agent refuses to run and names the route. Once the peers
//! have divided the range, it cannot be changed. Then the agent only warns, for as long as the route exists.
//!
//! The firewall also drops what arrives from behind such a route, because it cannot tell those sources from forged addresses of pods.
//!
//! An *aggregate* is no conflict: a wider route through a gateway, such as 10.0.0.0/8 for a cloud's private
//! network. The agent's longer prefix wins, and like a default route, it does not say that hosts have addresses of
//! the range. They may have, so an agent still refuses the default range, which no operator has checked.
//!
//! Default routes, and the two halves by which VPN programs override them, are ignored. So are routes on the
//! agent's own devices or with its protocol number.

use std::collections::BTreeMap;
use std::fmt;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteType};
use weave_kernel::names::is_own_device;
use weave_kernel::netlink::route::is_unroutable;
use weave_kernel::uapi::RT_TABLE_MAIN;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::IpFamily;
use weave_proto::{Cidr, Names};

use super::listings::{self, LOCAL_TABLE};
use super::observe::{self, RouteAttributes};
use super::{raw, runtime_bridges};

/// The longest prefix of a route that counts as a default route.
const MAX_DEFAULT_PREFIX: u8 = 1;
/// That limit for IPv6, where routes for all global (2000::/3) or all unique local addresses (fd00::/8) are
/// common.
const MAX_DEFAULT_PREFIX6: u8 = 8;

/// A route that shares addresses with the mesh's range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the range {mesh_range} overlaps the existing route {destination}{}{}: {}{}",
    device_text(.device.as_ref()), table_text(*.table), route_fix(*.destination, .device.as_deref(), *.mesh_range), range_fix(*.mesh_range)
)]
pub struct Overlap {
    /// The range that the peers share.
    pub mesh_range: Cidr,
    /// The route's destination.
    pub destination: Cidr,
    /// The route's output device.
    pub device: Option<String>,
    /// The route's table.
    pub table: u32,
    /// Whether the route is wider than the range, and neither this node nor a neighbour needs addresses of the range.
    pub is_aggregate: bool,
}

impl Overlap {
    /// Returns whether the route leads to a bridge of Docker or podman.
    pub fn is_of_runtime(&self) -> bool {
        self.device.as_deref().is_some_and(runtime_bridges::is_default_name)
    }

    /// Returns why an agent does not start, and what helps. `how_to_set` returns the steps that set the range to a
    /// value.
    pub fn refusal(&self, how_to_set: impl Fn(&str) -> String) -> String {
        let Self { mesh_range, destination, .. } = self;
        if self.is_aggregate {
            format!(
                "the default range {mesh_range} would hide a part of the route {destination}. If no host behind that \
                 route has such an address, {}. Otherwise give a new mesh another range in the same way",
                how_to_set(&mesh_range.to_string())
            )
        } else if mesh_range.first().is_ipv4() {
            format!("{self}. To give a new mesh another range, {}", how_to_set("CIDR"))
        } else {
            format!("{self}. For another prefix, {}", how_to_set("CIDR"))
        }
    }
}

/// Who has decided a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeChoice {
    /// Nobody: it is the agent's default.
    Default,
    /// The operator, the mesh or the cluster.
    Deliberate,
}

/// An [`Overlap`], with an estimate of its effect on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AssessedOverlap {
    /// The route.
    pub overlap: Overlap,
    /// Whether one sampled address of the overlap is routed away from the pods. Another route than this one
    /// may be the cause, and other addresses may be routed differently.
    pub is_sample_diverted: bool,
}

impl AssessedOverlap {
    /// Returns whether the route is an aggregate that takes no packets from pods. In the main table, it never can.
    pub fn is_harmless(&self) -> bool {
        self.overlap.is_aggregate
            && (self.overlap.table == u32::from(RT_TABLE_MAIN) || !self.is_sample_diverted)
    }
}

impl fmt::Display for AssessedOverlap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Overlap { mesh_range, destination, device, table, .. } = &self.overlap;
        write!(f, "the route {destination}{}{} ", device_text(device.as_ref()), table_text(*table))?;
        let fix = route_fix(*destination, device.as_deref(), *mesh_range);
        if self.overlap.is_of_runtime() {
            write!(
                f,
                "overlaps the range {mesh_range}, so containers on that bridge with addresses in both are cut off: {fix}"
            )
        } else if self.is_sample_diverted {
            write!(
                f,
                "takes packets for pods of the range {mesh_range} away, and hosts behind it are cut off: {fix}"
            )
        } else {
            write!(
                f,
                "overlaps the range {mesh_range}: hosts behind that route cannot be reached at addresses in both, because \
                 these lead to pods; {fix}"
            )
        }
    }
}

/// Returns how to end an overlap without changing the range.
fn route_fix(destination: Cidr, device: Option<&str>, range: Cidr) -> String {
    if let Some(bridge) = device.filter(|device| runtime_bridges::is_default_name(device)) {
        subnet_fix(bridge)
    } else if destination.prefix() < range.prefix() {
        "replace the route with narrower ones outside the range, and renumber any host inside it".to_owned()
    } else {
        "remove the route, or renumber its network".to_owned()
    }
}

/// Names the network of a bridge that Docker or podman has named, and says how to move it out of the range.
fn subnet_fix(bridge: &str) -> String {
    if bridge == "docker0" {
        "give Docker's default network a subnet outside the range, with \"bip\" or \"fixed-cidr-v6\" in its daemon.json".to_owned()
    } else if let Some(id) = bridge.strip_prefix("br-") {
        format!(
            "create Docker's network {id} again with a subnet outside the range, which for a Compose project is under \
             \"ipam\" in its file. `docker network ls --filter id={id}` shows the network's name"
        )
    } else {
        format!("create the container network of the bridge {bridge} again with a subnet outside the range")
    }
}

/// Returns the end of a sentence that says whether the range can change instead.
const fn range_fix(range: Cidr) -> &'static str {
    if range.first().is_ipv4() {
        "; an existing mesh cannot change its --ipalloc-range"
    } else {
        ", or choose another --ipv6-prefix"
    }
}

fn device_text(device: Option<&String>) -> String {
    device.map(|device| format!(" on device {device}")).unwrap_or_default()
}

fn table_text(table: u32) -> String {
    if table == u32::from(RT_TABLE_MAIN) { String::new() } else { format!(" in table {table}") }
}

/// Returns the first route of another program that overlaps the mesh's range.
pub fn find(names: &Names, mesh_range: Cidr) -> Result<Option<Overlap>, KernelError> {
    Ok(find_all(names, mesh_range)?.into_iter().next())
}

/// Returns the first route because of which a new agent must not use the range.
pub fn find_conflict(
    names: &Names,
    range: Cidr,
    choice: RangeChoice,
) -> Result<Option<Overlap>, KernelError> {
    let mut overlaps = find_all(names, range)?;
    overlaps.retain(|overlap| !overlap.is_aggregate || choice == RangeChoice::Default);
    // Confirming the range would not help against another kind of route, so that comes first.
    Ok(overlaps.into_iter().min_by_key(|overlap| overlap.is_aggregate))
}

/// Returns all routes of other programs that overlap a range.
pub fn find_all(names: &Names, range: Cidr) -> Result<Vec<Overlap>, KernelError> {
    list_overlaps(&Netlink::open_route()?, names, range)
}

/// Like [`find_conflict`], but `None` if the node already has a route of the agent for the range. Pods may use it
/// then.
pub fn find_if_unused(names: &Names, range: Cidr) -> Result<Option<Overlap>, KernelError> {
    let own = observe::own_routes(
        &Netlink::open_route()?,
        &BTreeMap::new(),
        &[],
        IpFamily::of(range.first()),
        None,
    )?;
    if own.iter().any(|(key, _)| key.destination == range) {
        Ok(None)
    } else {
        find_conflict(names, range, RangeChoice::Deliberate)
    }
}

/// Like [`find_all`], but also estimates the effect of each overlap by one route lookup.
pub fn assess_all(names: &Names, mesh_range: Cidr) -> Result<Vec<AssessedOverlap>, KernelError> {
    let rtnetlink = Netlink::open_route()?;
    let overlaps = list_overlaps(&rtnetlink, names, mesh_range)?;
    let by_index = observe::names_by_index(&observe::devices(&rtnetlink)?);

    let mut assessed = Vec::new();
    for overlap in overlaps {
        let is_sample_diverted = is_sample_diverted(&rtnetlink, names, &by_index, &overlap);
        assessed.push(AssessedOverlap { overlap, is_sample_diverted });
    }
    Ok(assessed)
}

/// Looks up one address of the overlap, and returns whether it leaves by a device that is not the agent's.
/// If the lookup fails or yields no device, the result is inferred from the overlap alone.
fn is_sample_diverted(
    rtnetlink: &Netlink,
    names: &Names,
    by_index: &BTreeMap<u32, String>,
    overlap: &Overlap,
) -> bool {
    let is_inside = overlap.destination.prefix() >= overlap.mesh_range.prefix();
    // Of two overlapping prefixes, one contains the other. So either end of the narrower one is in both.
    let address = if is_inside { overlap.destination.first() } else { overlap.mesh_range.last() };
    let device = match rtnetlink.output_index(None, address) {
        Ok(index) => index.and_then(|index| by_index.get(&index)),
        Err(error) if is_unroutable(&error) => None,
        Err(error) => {
            // The result only chooses the text and severity of a report, which must not be lost.
            tracing::debug!(%error, %address, "cannot find the route to an address");
            None
        }
    };
    match device {
        Some(device) => !is_own_device(names, device),
        // Assume that an `unreachable` route or a similar one applies. It is the other program's if that one
        // is at least as specific as the mesh's range, and has no device. Otherwise it is the agent's.
        None => is_inside && overlap.device.is_none(),
    }
}

fn list_overlaps(rtnetlink: &Netlink, names: &Names, mesh_range: Cidr) -> Result<Vec<Overlap>, KernelError> {
    let by_index = observe::names_by_index(&observe::devices(rtnetlink)?);
    let request = listings::list_routes(None, IpFamily::of(mesh_range.first()));
    let routes = rtnetlink.list_with("routes", request, |kind, payload| {
        if raw::is_our_route(payload) {
            return None;
        }
        let RouteNetlinkMessage::NewRoute(message) = listings::decode_or_log(kind, payload)? else {
            return None;
        };
        parse_overlap(names, mesh_range, &message, &by_index)
    })?;

    // A cloud gives a node a /32 address. Then only the wider route shows that its network is inside the range.
    let has_address_inside = routes.iter().any(|route| matches!(route, ForeignRoute::NodeAddress));
    let overlaps = routes.into_iter().filter_map(|route| match route {
        ForeignRoute::NodeAddress => None,
        ForeignRoute::Other(overlap) => {
            Some(Overlap { is_aggregate: overlap.is_aggregate && !has_address_inside, ..overlap })
        }
    });
    Ok(overlaps.collect())
}

/// A route of another program that shares addresses with the range.
enum ForeignRoute {
    /// The local route for an address of this node.
    NodeAddress,
    Other(Overlap),
}

/// Returns `None` if the route is outside the range, or of a kind that is ignored.
fn parse_overlap(
    names: &Names,
    mesh_range: Cidr,
    message: &RouteMessage,
    by_index: &BTreeMap<u32, String>,
) -> Option<ForeignRoute> {
    let RouteAttributes { destination, device, gateway, table, .. } = RouteAttributes::new(message, by_index);
    let destination = destination?;
    if !destination.overlaps(mesh_range) {
        return None;
    }

    let is_on_own_device = device.as_deref().is_some_and(|device| is_own_device(names, device));
    let max_default = if mesh_range.first().is_ipv4() { MAX_DEFAULT_PREFIX } else { MAX_DEFAULT_PREFIX6 };
    let is_default = destination.prefix() <= max_default;
    let diverts_packets = matches!(
        message.header.kind,
        RouteType::Unicast | RouteType::BlackHole | RouteType::Unreachable | RouteType::Prohibit
    );
    if is_on_own_device || is_default {
        return None;
    }
    if message.header.kind == RouteType::Local {
        return Some(ForeignRoute::NodeAddress);
    }
    if table == LOCAL_TABLE || !diverts_packets {
        return None;
    }

    // Without a gateway, a unicast route says that the neighbours on its device may have any of its addresses.
    let spares_neighbours = match gateway {
        Some(gateway) => !mesh_range.contains(gateway),
        None => message.header.kind != RouteType::Unicast || message.attributes.iter().any(is_next_hop),
    };
    let is_aggregate = destination.prefix() < mesh_range.prefix() && spares_neighbours;
    Some(ForeignRoute::Other(Overlap { mesh_range, destination, device, table, is_aggregate }))
}

/// Returns true for a gateway of the other family, and for the next hops of a multipath route.
const fn is_next_hop(attribute: &RouteAttribute) -> bool {
    matches!(attribute, RouteAttribute::Via(_) | RouteAttribute::MultiPath(_))
}
