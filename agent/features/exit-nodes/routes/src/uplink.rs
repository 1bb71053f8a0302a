//! Finds out how an exit node reaches the destinations of its routes.
//!
//! Only the kernel knows which rule and which table apply to a forwarded packet, but it answers for single addresses.
//! So a [`Survey`] divides the destinations into *parts* at the [`KnownNetworks`], and looks up one address of each.
//!
//! A network may lie behind the default gateway on purpose. But if a node loses its way to a LAN, the default route
//! or a wider one only hides that. So the node remembers the networks to which it has had a way of its own, and these need one.

mod networks;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weave_proto::Cidr;
use weave_proto::addr::{address_at, position};
use weave_proto::peer::exits::{ExitListing, ExitReport, MAX_LISTED_NETWORKS, Uplink};
use weave_proto::routes::{Destination, Route};

pub use self::networks::{KnownNetworks, RouteOrigin};
use crate::list::covers;

/// A route with this prefix or a shorter one is a default route, such as the 0.0.0.0/1 or the 2000::/3 of a VPN.
const MAX_DEFAULT_PREFIX: u8 = 3;
/// Limits the networks that a node remembers, because a routing protocol can bring any number of them.
const MAX_REMEMBERED: usize = 256;
/// The addresses that stand for the internet in lookups. No packet is sent to them. They belong to root name servers,
/// so a router without a default route has routes to them, and hardly any host routes them specially.
const PUBLIC_SAMPLES: [IpAddr; 4] = [
    IpAddr::V4(Ipv4Addr::new(198, 41, 0, 4)),
    IpAddr::V4(Ipv4Addr::new(193, 0, 14, 129)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0x503, 0xba3e, 0, 0, 0, 2, 0x30)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0x7fd, 0, 0, 0, 0, 0, 1)),
];

/// The networks that have or had a way of their own, each with its device. `0.0.0.0/0` and `::/0` stand for default routes.
pub type Remembered = BTreeMap<Cidr, String>;

/// The route that the kernel chooses for a forwarded packet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct HostRoute {
    pub network: Cidr,
    pub table: u32,
    pub kind: HostRouteKind,
    /// Several for a multipath route.
    pub hops: Vec<Hop>,
    /// Whether its device has a carrier, and forwards the replies.
    pub is_working: bool,
    /// The route's `src`.
    pub preferred_source: Option<IpAddr>,
}

/// What a [`HostRoute`] leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostRouteKind {
    /// An address of the node itself.
    Local,
    /// A bridge for the node's own containers or virtual machines, which come and go.
    Guests,
    /// Other hosts.
    Network,
}

/// A device and a router to which a route leads.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Hop {
    pub device: String,
    pub gateway: Option<IpAddr>,
    /// The source address that masquerading chooses.
    pub source: Option<IpAddr>,
}

/// What an exit node's firewall needs to know. The default is that of a node which no route names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UplinkRules {
    /// The node's LANs with public addresses, to which a default route does not lead.
    pub lans: Vec<Cidr>,
    /// Where the node's default routes lead, each with its destination: `0.0.0.0/0` or `::/0`.
    pub default_hops: Vec<(Cidr, Hop)>,
    /// The longest prefix first.
    pub guards: Vec<(Cidr, Guard)>,
    /// The longest prefix first.
    pub sources: Vec<SourceRule>,
}

/// Where the packets to a part may leave. The firewall checks that, because it must also hold while no agent runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the variants")]
pub enum Guard {
    Anywhere,
    NotByDefaultRoute,
    Nowhere,
}

/// The source address of the packets to a network that leave by a device.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct SourceRule {
    pub network: Cidr,
    pub device: String,
    pub source: IpAddr,
    /// Whether a route names the address, so that masquerading may choose another.
    pub is_preferred: bool,
}

/// The inputs of a [`Survey`].
#[derive(Debug, Clone, Copy)]
pub struct SurveyInputs<'a> {
    /// The routes that name this node.
    pub routes: &'a [Route],
    /// One for each family that pods have.
    pub pod_cidrs: &'a [Cidr],
    /// The destinations of the node's own routes and routing rules.
    pub known: &'a BTreeSet<Cidr>,
    /// [`Survey::remembered`] of the last survey.
    pub remembered: &'a Remembered,
    /// The networks that see the addresses of pods.
    pub no_masquerade: &'a [Cidr],
}

/// How an exit node reaches its destinations now.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// What the other nodes are told.
    pub listing: ExitListing,
    /// What the firewall does.
    pub rules: UplinkRules,
    /// What the next survey must know, also after a reboot.
    pub remembered: Remembered,
    /// The destinations of the kernel's routes that apply.
    pub matched: BTreeSet<Cidr>,
}

#[derive(Debug)]
struct Part {
    network: Cidr,
    /// The address that was looked up.
    sample: IpAddr,
    route: Option<HostRoute>,
    way: Way,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// The node has a working way of its own. It remembers this network.
    Own(Cidr),
    /// It had one to this network.
    Lost(Cidr),
    /// Its packets go where those to any other address go, if anywhere.
    Common,
}

impl Survey {
    /// `look_up` returns the route of a forwarded packet to an address, or `None` if the kernel discards it.
    pub fn new(inputs: SurveyInputs<'_>, mut look_up: impl FnMut(IpAddr) -> Option<HostRoute>) -> Self {
        if inputs.routes.is_empty() {
            return Self::default();
        }
        let mut defaults =
            Vec::from([Cidr::ALL_IPV4, Cidr::ALL_IPV6].map(|all| default_part(inputs, all, &mut look_up)));
        let boundaries = boundaries(inputs);
        let mut parts = Vec::new();
        for &network in
            boundaries.iter().filter(|network| !inputs.pod_cidrs.iter().any(|pods| pods.includes(**network)))
        {
            let Some((sample, route)) = look_up_part(network, &boundaries, &mut look_up) else { continue };
            let default =
                defaults.iter().find(|all| all.network.contains(sample)).and_then(|all| all.route.as_ref());
            let way = way_to(inputs, network, sample, route.as_ref(), default);
            // A route that is not among the known ones says nothing about the rest of the part.
            let network = route.as_ref().map_or(network, |route| narrower(network, route.network));
            parts.push(Part { network, sample, route, way });
        }
        parts.sort_by_key(|part| (Reverse(part.network.prefix()), part.network));

        let mut default_hops = Vec::new();
        for all in &defaults {
            default_hops
                .extend(all.route.iter().flat_map(|route| &route.hops).map(|hop| (all.network, hop.clone())));
        }
        let has_default = inputs.routes.iter().any(|route| route.to == Destination::Default);
        defaults.retain(|all| has_default && inputs.pod_cidrs.iter().any(|pods| all.network.includes(*pods)));
        let lans = lans(&parts, &defaults);
        parts.append(&mut defaults);

        let destinations: BTreeSet<_> = inputs.routes.iter().map(|route| route.to).collect();
        let reports = destinations.into_iter().map(|to| report(inputs, to, &parts)).collect();
        Self {
            listing: ExitListing { reports },
            remembered: remembered(&parts, inputs.remembered),
            matched: parts.iter().flat_map(|part| &part.route).map(|route| route.network).collect(),
            rules: UplinkRules { lans, default_hops, guards: guards(&parts), sources: sources(&parts) },
        }
    }

    /// Returns whether the node forwards to a destination.
    pub fn serves(&self, to: Destination) -> bool {
        self.listing.report(to).is_some_and(|report| !report.uplinks.is_empty())
    }
}

impl UplinkRules {
    /// Returns the source addresses that packets to `server` can get: one for each device of its route.
    pub fn sources_for(&self, server: IpAddr) -> Vec<IpAddr> {
        let part = self.sources.iter().map(|rule| rule.network).find(|network| network.contains(server));
        self.sources.iter().filter(|rule| Some(rule.network) == part).map(|rule| rule.source).collect()
    }
}

impl HostRoute {
    const fn is_default(&self) -> bool {
        self.network.prefix() <= MAX_DEFAULT_PREFIX
    }

    /// Returns whether packets go where those of the node's `default` route go.
    fn follows(&self, default: Option<&Self>) -> bool {
        let Some(default) = default else { return self.is_default() };
        let is_same = |own: &Hop, other: &Hop| {
            own.device == other.device && (other.gateway.is_none() || own.gateway == other.gateway)
        };
        (self.is_default() && self.table == default.table)
            || self.hops.iter().any(|own| default.hops.iter().any(|other| is_same(own, other)))
    }

    /// Returns whether the node is a host of this network. A tunnel has no router either, but other addresses.
    fn is_connected(&self) -> bool {
        let is_inside =
            |hop: &Hop| hop.gateway.is_none() && hop.source.is_some_and(|own| self.network.contains(own));
        !self.is_default() && self.hops.iter().all(is_inside)
    }
}

impl Part {
    fn working_route(&self) -> Option<&HostRoute> {
        self.route.as_ref().filter(|route| route.is_working && !matches!(self.way, Way::Lost(_)))
    }

    const fn is_whole_family(&self) -> bool {
        self.network.prefix() == 0
    }

    /// Returns the network by which the report about `to` names this part, if the node has a route to `routed`.
    fn listed_network(&self, to: Destination, routed: Cidr) -> Cidr {
        to.network().map_or(self.network, |destination| narrower(destination, routed))
    }

    /// Returns each device with its source address.
    fn exits(&self) -> Vec<(&str, Option<IpAddr>)> {
        let Some(route) = self.working_route() else { return Vec::new() };
        route.hops.iter().map(|hop| (hop.device.as_str(), route.preferred_source.or(hop.source))).collect()
    }
}

/// Returns the way to the internet in the family of `all`.
fn default_part(
    inputs: SurveyInputs<'_>,
    all: Cidr,
    look_up: &mut impl FnMut(IpAddr) -> Option<HostRoute>,
) -> Part {
    let samples = PUBLIC_SAMPLES.into_iter().filter(|&sample| all.contains(sample));
    let route = samples.filter_map(look_up).min_by_key(|route| route.network.prefix());
    let way = match &route {
        Some(route) if route.is_working => Way::Own(all),
        Some(_) => Way::Lost(all),
        None if inputs.remembered.contains_key(&all) => Way::Lost(all),
        None => Way::Common,
    };
    Part { network: all, sample: all.first(), route, way }
}

/// Returns the networks at which the way of a packet can change. Each is a part, without those inside it.
fn boundaries(inputs: SurveyInputs<'_>) -> BTreeSet<Cidr> {
    let mut all = inputs.known.clone();
    all.extend(inputs.pod_cidrs);
    for route in inputs.routes {
        let Destination::Network(network) = route.to else { continue };
        all.insert(network);
        all.extend(&route.except);
        all.extend(inputs.remembered.keys().filter(|remembered| network.includes(**remembered)));
    }
    all
}

/// Looks up an address in the middle of the largest range of `network` that no smaller network has. `None` if these
/// cover it.
fn look_up_part(
    network: Cidr,
    boundaries: &BTreeSet<Cidr>,
    look_up: &mut impl FnMut(IpAddr) -> Option<HostRoute>,
) -> Option<(IpAddr, Option<HostRoute>)> {
    // In this order, a network precedes those inside it.
    let inside = boundaries.range(network..).skip(1).take_while(|other| network.includes(**other));
    let mut gaps = Vec::new();
    let mut next = position(network.first());
    for other in inside {
        gaps.push(next..position(other.first()));
        next = next.max(position(other.last()).saturating_add(1));
    }
    gaps.push(next..position(network.last()).saturating_add(1));
    let gap = gaps.into_iter().filter(|gap| !gap.is_empty()).max_by_key(|gap| gap.end - gap.start)?;

    let middle = gap.start + (gap.end - gap.start) / 2;
    let mut sample = address_at(middle, network.first());
    let mut route = look_up(sample);
    if middle > gap.start && route.as_ref().is_some_and(|route| route.kind == HostRouteKind::Local) {
        sample = address_at(middle - 1, network.first());
        route = look_up(sample);
    }
    Some((sample, route))
}

fn way_to(
    inputs: SurveyInputs<'_>,
    part: Cidr,
    sample: IpAddr,
    route: Option<&HostRoute>,
    default: Option<&HostRoute>,
) -> Way {
    let named =
        inputs.routes.iter().filter(|named| covers(named, sample)).filter_map(|named| named.to.network());
    let Some(destination) = named.max_by_key(|network| network.prefix()) else { return Way::Common };
    let remembered =
        inputs.remembered.iter().filter(|(network, _)| network.prefix() > 0 && network.contains(sample));
    let remembered = remembered.max_by_key(|(network, _)| network.prefix());
    let Some(route) = route else {
        return remembered.map_or(Way::Common, |(&network, _)| Way::Lost(network));
    };

    match route.kind {
        HostRouteKind::Local => return Way::Common,
        HostRouteKind::Guests if !route.network.includes(destination) => return Way::Common,
        HostRouteKind::Guests | HostRouteKind::Network => {}
    }
    let is_default = route.follows(default);
    // A routing rule can lead a part to a table that has only a default route.
    let network = if route.is_default() && !is_default { part } else { route.network };
    // A route for the network itself is meant for it, wherever it leads. A wider one only covers it by chance, unless it
    // has taken its place on the same device.
    if let Some((&former, device)) = remembered
        && !former.includes(network)
        && (is_default || route.hops.iter().all(|hop| hop.device != *device))
    {
        return Way::Lost(former);
    }
    match (is_default, route.is_working) {
        (true, _) => Way::Common,
        (false, true) => Way::Own(network),
        (false, false) => Way::Lost(network),
    }
}

const fn narrower(one: Cidr, other: Cidr) -> Cidr {
    if one.prefix() >= other.prefix() { one } else { other }
}

/// Returns the LANs. The IPv4 subnet of the uplink is none, because it has the provider's other customers. In IPv6,
/// that subnet is the LAN of a home or an office.
fn lans(parts: &[Part], defaults: &[Part]) -> Vec<Cidr> {
    let is_ipv4_uplink = |route: &HostRoute| {
        let uplinks = defaults.iter().filter(|all| all.network == Cidr::ALL_IPV4).flat_map(|all| &all.route);
        let mut devices = uplinks.flat_map(|default| &default.hops).map(|hop| &hop.device);
        route.network.first().is_ipv4()
            && devices.any(|device| route.hops.iter().any(|hop| hop.device == *device))
    };
    let connected = parts.iter().flat_map(|part| &part.route).filter(|route| route.is_connected());
    let lans = connected.filter(|route| route.kind != HostRouteKind::Local && !is_ipv4_uplink(route));
    let public: BTreeSet<_> =
        lans.map(|route| route.network).filter(|&network| !crate::is_private(network)).collect();
    public.into_iter().collect()
}

fn remembered(parts: &[Part], before: &Remembered) -> Remembered {
    // The widest networks are the last parts.
    let networks = parts.iter().rev().filter_map(|part| {
        let device = part.route.as_ref().and_then(|route| route.hops.first()).map(|hop| &hop.device);
        match part.way {
            Way::Own(network) => Some((network, device?.clone())),
            Way::Lost(network) => Some((network, before.get(&network).or(device)?.clone())),
            Way::Common => None,
        }
    });
    networks.take(MAX_REMEMBERED).collect()
}

fn guards(parts: &[Part]) -> Vec<(Cidr, Guard)> {
    let guard = |part: &Part| match part.way {
        Way::Own(_) if !part.is_whole_family() => Guard::NotByDefaultRoute,
        Way::Lost(_) if !part.is_whole_family() => Guard::Nowhere,
        Way::Own(_) | Way::Lost(_) | Way::Common => Guard::Anywhere,
    };
    let is_needed = |part: &&Part| {
        parts.iter().any(|wider| wider.network.includes(part.network) && guard(wider) != Guard::Anywhere)
    };
    parts.iter().filter(is_needed).map(|part| (part.network, guard(part))).collect()
}

fn sources(parts: &[Part]) -> Vec<SourceRule> {
    let mut rules = Vec::new();
    for part in parts {
        let is_preferred = part.route.as_ref().is_some_and(|route| route.preferred_source.is_some());
        for (device, source) in part.exits() {
            let rule = |source| SourceRule {
                network: part.network,
                device: device.to_owned(),
                source,
                is_preferred,
            };
            rules.extend(source.map(rule));
        }
    }
    rules
}

fn report(inputs: SurveyInputs<'_>, to: Destination, parts: &[Part]) -> ExitReport {
    let is_covered =
        |part: &Part| inputs.routes.iter().any(|route| route.to == to && covers(route, part.sample));
    let has_own_source = |part: &Part| {
        let all = parts.iter().find(|all| all.is_whole_family() && all.network.contains(part.sample));
        let usual = all.map(Part::exits).unwrap_or_default();
        part.route.as_ref().is_some_and(|route| !route.is_connected())
            && part.exits().iter().any(|(_, source)| usual.iter().all(|(_, other)| other != source))
    };
    let is_listed = |part: &&Part| match to {
        Destination::Network(_) => !part.is_whole_family() && is_covered(part),
        Destination::Default => {
            part.is_whole_family()
                || (part.way == Way::Common
                    && !crate::is_private(part.network)
                    && is_covered(part)
                    && has_own_source(part))
        }
    };

    let mut report = ExitReport { network: to.network(), ..ExitReport::default() };
    let mut has_own_way = false;
    for part in parts.iter().rev().filter(is_listed) {
        match part.way {
            Way::Lost(network) => report.lost.push(part.listed_network(to, network)),
            Way::Own(_) => has_own_way = true,
            Way::Common => {}
        }
        let Some(route) = part.working_route() else { continue };
        let network = part.listed_network(to, if let Way::Own(own) = part.way { own } else { route.network });
        let is_exempt = inputs.no_masquerade.iter().any(|exempt| exempt.includes(network));
        for (device, source) in part.exits() {
            let uplink = Uplink {
                network,
                device: device.to_owned(),
                source: source.filter(|_| !is_exempt),
                is_by_default_route: route.is_default()
                    && (part.is_whole_family() || part.way == Way::Common),
            };
            if !report.uplinks.contains(&uplink) {
                report.uplinks.push(uplink);
            }
        }
    }

    if has_own_way {
        // The routes to single hosts come and go with the peers of a VPN.
        report.lost.retain(|network| network.len() > 1);
    } else if !report.lost.is_empty() || to == Destination::Default {
        report.uplinks.clear();
    }
    report.uplinks.sort_by_key(|uplink| (uplink.network.prefix(), uplink.network));
    report.uplinks.truncate(MAX_LISTED_NETWORKS);
    report.lost.sort();
    report.lost.dedup();
    report.lost.truncate(MAX_LISTED_NETWORKS);
    report
}
