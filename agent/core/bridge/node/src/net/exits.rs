//! Keeps the kernel's objects for routes through other nodes. A mesh without routes has none of them.
//!
//! The table `inet weave_routes` marks each packet from a pod to a destination of its routes. Routing rules follow the mark:
//!
//! ```text
//!   mark of an exit node          ─▶  default via that node, by its tunnel
//!   refused                       ─▶  unreachable
//!   none, to such a destination   ─▶  blackhole
//!   direct                        ─▶  the node's own routes
//! ```
//! So each half fails closed. Without the table, no packet of a pod reaches these destinations, and no reply comes back.
//! Without a rule, the table drops the packets that would leave outside a tunnel. docs/adr/0036-routes-fail-closed.md has the reasons.

mod blocks;
mod host_routes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tokio::sync::watch;
use weave_exit_routes::forwarding::{Forwarding, NextHop, Selection};
use weave_kernel::conntrack::{self, Tuple};
use weave_kernel::names::Mac;
use weave_kernel::nftables::{self, Drift, correct, drift, elements, remove_table};
use weave_kernel::uapi::RT_TABLE_MAIN;
use weave_kernel::{KernelError, Netlink};
use weave_nftables::flow_counters::set_name;
use weave_nftables::packet_path::EXIT_RULES;
use weave_nftables::uapi::NFTA_OBJ_DATA;
use weave_nftables::{Count, FilledTable, IpFamily, SetId, TableFamily, address_from, kind};
use weave_proto::routes::Destination;
use weave_proto::{Cidr, PeerName};

use self::blocks::{destination, merged, prefix};
pub use self::host_routes::{RouteLookup, connected_networks, list_networks};
use super::channels::publish;
use super::ipv6;
use super::kernel::Kernel;
use super::policy_routing::{PolicyRouting, Target};
use super::routes::route_to_peer;
use super::rules::MarkRule;
use super::state::{Route, TUNNEL_DEVICES};
pub use super::watch::{UplinkChange, UplinkWatch};
use crate::firewall::elements::ROUTES_TABLE;
use crate::firewall::render::SkeletonInputs;
use crate::firewall::render::exits::{
    Mark, MarkedExit, REFUSED, ROUTE_COUNTERS, ROUTED_CONNECTION, routes_table,
};
use crate::spec::{NodeSpec, RoutesSpec};

const DNS_PORT: u16 = 53;

/// The kernel's objects for a [`RoutesSpec`].
#[derive(PartialEq, Eq)]
struct Objects {
    table: FilledTable,
    routing: PolicyRouting,
}

impl Objects {
    fn new(kernel: &Kernel, spec: &NodeSpec, routes: &RoutesSpec) -> Self {
        let mut in_use = BTreeSet::<PeerName>::new();
        for hop in routes.forwarding.hops.iter().flat_map(|hops| [hops.ipv4, hops.ipv6]) {
            if let NextHop::Exit(peer) = hop {
                in_use.insert(peer);
            }
        }

        let mut routing = PolicyRouting::new(&EXIT_RULES);
        discard_unmarked_replies(&mut routing, spec);
        discard_unmarked(&mut routing, spec, &routes.forwarding);
        let mut add = |mark, pod_cidr, target| add_table(&mut routing, mark, pod_cidr, target);
        for range in spec.pod_ranges() {
            add(Mark::REFUSED, range, Target::Unreachable);
        }
        let mut exits = BTreeMap::new();
        for (exit, mark) in in_use.into_iter().zip((Mark::FIRST_EXIT.0..Mark::LOCAL_EXIT.0).map(Mark)) {
            let peer = spec.peers.iter().find(|peer| peer.peer == exit);
            let route = peer.zip(spec.address).map(|(peer, own)| route_to_peer(spec, peer, own));
            add(mark, spec.mesh_range, target(kernel, route.as_ref()));
            if let Some(range) = spec.options.ipv6 {
                let twin =
                    route.as_ref().and_then(|route| ipv6::twin_route(spec.options.names, route, range));
                add(mark, range.cidr(), target(kernel, twin.as_ref()));
            }
            let device =
                TUNNEL_DEVICES.into_iter().find(|&name| route.as_ref().and_then(Route::device) == Some(name));
            exits.insert(exit, MarkedExit { mark, device });
        }
        Self { table: routes_table(&SkeletonInputs::new(spec), routes, &exits), routing }
    }
}

/// Discards the unmarked packets that come from a tunnel with an outside source address. Nothing shows that they belong to a
/// routed connection, so the node would send its ICMP errors about them straight to that address.
fn discard_unmarked_replies(routing: &mut PolicyRouting, spec: &NodeSpec) {
    let table = EXIT_RULES.tables.start + u32::from(Mark::FROM_EXIT.0);
    let unmarked = |table| MarkRule { mask: Mark::MASK, table, ..MarkRule::default() };
    for pod_cidr in spec.pod_ranges() {
        let family = IpFamily::of(pod_cidr.first());
        let old_range = spec.options.old_network.map(|old| old.range).filter(|_| family == IpFamily::V4);
        for pods in [pod_cidr].into_iter().chain(old_range) {
            let (from, to) = (Some(prefix(pods)), Some(destination(pod_cidr)));
            routing.add_rule(family, MarkRule { from, to, ..unmarked(RT_TABLE_MAIN.into()) });
        }
        for device in TUNNEL_DEVICES {
            routing.add_rule(family, MarkRule { input: Some(device.to_owned()), ..unmarked(table) });
        }
        routing.add_route(table, pod_cidr, Target::Blackhole);
    }
}

/// Discards the unmarked packets from each pod to the destinations of its routes. One rule covers the routes of all
/// containers. Only pods with further routes need rules for their addresses.
fn discard_unmarked(routing: &mut PolicyRouting, spec: &NodeSpec, forwarding: &Forwarding) {
    let mut add = |table, destinations: &BTreeSet<Cidr>, sources: Option<&[IpAddr]>| {
        for pod_cidr in spec.pod_ranges() {
            let family = IpFamily::of(pod_cidr.first());
            let is_in_family = |network: &Cidr| IpFamily::of(network.first()) == family;
            if !destinations.iter().any(is_in_family) {
                continue;
            }
            routing.add_route(table, pod_cidr, Target::Throw);
            for network in destinations.iter().copied().filter(is_in_family) {
                routing.add_route(table, network, Target::Blackhole);
            }
            let input = Some(spec.options.names.bridge.to_owned());
            let rule = MarkRule { input, mask: Mark::MASK, table, ..MarkRule::default() };
            let Some(sources) = sources else {
                routing.add_rule(family, rule);
                continue;
            };
            for block in merged(sources.iter().map(|&pod| Cidr::host(pod)).filter(is_in_family)) {
                routing.add_rule(family, MarkRule { from: Some(prefix(block)), ..rule.clone() });
            }
        }
    };
    let of_all = forwarding.destinations(Some(Selection::new(&forwarding.routes, None)));
    add(EXIT_RULES.tables.start, &of_all, None);

    let mut pods: BTreeMap<Option<Selection>, Vec<IpAddr>> = BTreeMap::new();
    for (&address, &selection) in &forwarding.pods {
        pods.entry(selection).or_default().push(address);
    }
    // A table keeps its number while pods come and go.
    let selections = [None].into_iter().chain(forwarding.selections().into_iter().map(Some));
    for (selection, table) in selections.zip(EXIT_RULES.pod_tables.clone()) {
        let Some(sources) = pods.get(&selection) else { continue };
        add(table, &(&forwarding.destinations(selection) - &of_all), Some(sources));
    }
}

/// Leads the packets with a mark to `target`, in the family of `pod_cidr`. A `throw` route leaves packets to pods to the
/// following rules.
fn add_table(routing: &mut PolicyRouting, mark: Mark, pod_cidr: Cidr, target: Target) {
    let family = IpFamily::of(pod_cidr.first());
    let table = EXIT_RULES.tables.start + u32::from(mark.0);
    routing.add_rule(family, MarkRule { mark: mark.bits(), mask: Mark::MASK, table, ..MarkRule::default() });
    routing.add_route(table, pod_cidr, Target::Throw);
    routing.add_default_route(table, family, target);
}

/// Returns where the route to an exit node's pods leads. Without one, packets are dropped silently, because the path
/// may return in a moment.
fn target(kernel: &Kernel, route: Option<&Route>) -> Target {
    let (device, gateway, mtu) = match route {
        Some(Route::Direct { device, mtu, .. }) => (device, None, *mtu),
        Some(Route::Via { device, gateway, mtu, .. }) => (device, Some(*gateway), *mtu),
        Some(Route::Unreachable | Route::Other(_)) | None => return Target::Blackhole,
    };
    kernel.index(device).map_or(Target::Blackhole, |device| Target::Tunnel { device, gateway, mtu })
}

/// Makes the kernel and the encrypted tunnels follow a [`RoutesSpec`].
pub(super) struct Exits {
    /// `None` until the routes are known. The objects of the last run stay meanwhile.
    spec: Option<RoutesSpec>,
    /// Whether the last run has left the table.
    had_table: bool,
    /// Whether the kernel is known to have no object.
    is_clean: bool,
    /// What the kernel has, if that is known.
    applied: Option<Objects>,
    /// Whether open connections may have another way than the routes give them now.
    has_stale_connections: bool,
    /// The addresses that this node's own routes have named as the source since the agent's start.
    preferred_sources: BTreeSet<IpAddr>,
    tunnels: watch::Sender<Forwarding>,
}

impl Exits {
    pub(super) fn open(kernel: &Kernel, tunnels: watch::Sender<Forwarding>) -> Self {
        // If nftables cannot be read, the first pass reports that.
        let had_table = has_table(&kernel.netfilter).unwrap_or(false);
        Self {
            spec: None,
            had_table,
            is_clean: false,
            applied: None,
            has_stale_connections: true,
            preferred_sources: BTreeSet::new(),
            tunnels,
        }
    }

    /// Returns whether the node's other tables must let routed packets pass.
    pub(super) fn has_routes(&self) -> bool {
        self.spec.as_ref().map_or(self.had_table, |spec| !spec.forwarding.routes.is_empty())
    }

    pub(super) fn set_spec(&mut self, spec: RoutesSpec) {
        self.has_stale_connections |= self.spec.as_ref().is_none_or(|old| {
            (&old.forwarding.routes, &old.forwarding.hops, &old.nodes, &old.resolvers)
                != (&spec.forwarding.routes, &spec.forwarding.hops, &spec.nodes, &spec.resolvers)
                || old.uplinks.sources != spec.uplinks.sources
        });
        let preferred = spec.uplinks.sources.iter().filter(|rule| rule.is_preferred);
        self.preferred_sources.extend(preferred.map(|rule| rule.source));
        self.spec = Some(spec);
    }

    /// Returns whether another program may have changed or created the table.
    pub(super) fn has_table_changed(&self, kernel: &Kernel) -> bool {
        if self.is_clean {
            return has_table(&kernel.netfilter).unwrap_or(true);
        }
        let is_right =
            |applied: &Objects| matches!(drift(&kernel.netfilter, &applied.table), Ok(Drift::None));
        self.applied.as_ref().is_some_and(|applied| !is_right(applied))
    }

    /// Makes the next update read the kernel's state.
    pub(super) fn forget_kernel(&mut self) {
        self.applied = None;
    }

    /// Changes the objects that differ from the desired ones.
    pub(super) fn update(&mut self, kernel: &Kernel, node: &NodeSpec) -> Result<(), KernelError> {
        let Some(spec) = &self.spec else { return Ok(()) };
        publish(&self.tunnels, spec.forwarding.clone());
        let is_empty = spec.forwarding.routes.is_empty();
        if is_empty && self.is_clean {
            // A saved ruleset can bring the table back.
            return remove_table(&kernel.netfilter, TableFamily::Inet, ROUTES_TABLE);
        }
        self.is_clean = false;

        // After the last route, the table drops the packets of routed connections until these are deleted.
        if !is_empty || has_table(&kernel.netfilter)? {
            let wanted = Objects::new(kernel, node, spec);
            apply(kernel, &wanted, self.applied.take().as_ref())?;
            self.applied = Some(wanted);
            if self.has_stale_connections {
                conntrack::delete_connections(&kernel.netfilter, |original, replies, mark| {
                    is_stale(spec, original, replies, mark & ROUTED_CONNECTION != 0)
                        || has_former_source(spec, original, replies, &self.preferred_sources)
                })
                .map_err(|error| KernelError::Step {
                    step: "delete the connections of former routes".to_owned(),
                    error,
                })?;
                self.has_stale_connections = false;
            }
        }

        if is_empty {
            self.applied = None;
            PolicyRouting::new(&EXIT_RULES)
                .install(&kernel.rtnetlink, IpFamily::enabled(kernel.sysctls.has_ipv6()))?;
            remove_table(&kernel.netfilter, TableFamily::Inet, ROUTES_TABLE)?;
            self.is_clean = true;
        }
        Ok(())
    }
}

fn apply(kernel: &Kernel, wanted: &Objects, applied: Option<&Objects>) -> Result<(), KernelError> {
    let Kernel { netfilter, rtnetlink, sysctls, .. } = kernel;
    if applied == Some(wanted) {
        return Ok(());
    }
    let families = IpFamily::enabled(sysctls.has_ipv6());
    let drift = drift(netfilter, &wanted.table)?;
    let is_replaced = matches!(drift, Drift::Skeleton);
    if is_replaced {
        // A mark may stand for another exit node in the new table, so its old route must not get any packet.
        wanted.routing.remove_other_routes(rtnetlink, families)?;
    }
    correct(netfilter, &wanted.table, drift)?;
    if !is_replaced && applied.is_some_and(|applied| applied.routing == wanted.routing) {
        return Ok(());
    }
    wanted.routing.install(rtnetlink, families).map(drop)
}

/// Returns whether a connection has the address translation of another way than its packets take now. They are
/// dropped until its entry is deleted.
fn is_stale(spec: &RoutesSpec, original: Tuple, replies: Tuple, was_routed: bool) -> bool {
    let server = replies.source;
    let is_exempt_from_default = server != original.destination
        || spec.nodes.contains(&server)
        || (spec.resolvers.contains(&server) && replies.source_port == DNS_PORT);
    let is_routed = spec.forwarding.lookup(original.source, server).is_some_and(|(route, hop)| {
        hop != NextHop::Local && !(route.to == Destination::Default && is_exempt_from_default)
    });
    let is_masqueraded = replies.destination != original.source;
    if is_masqueraded { is_routed || was_routed } else { was_routed && !is_routed }
}

/// Returns whether this exit node has given a connection another source address than its route has now. Unlike with
/// masquerading, the kernel keeps such an entry when the address or the device goes.
fn has_former_source(
    spec: &RoutesSpec,
    original: Tuple,
    replies: Tuple,
    preferred: &BTreeSet<IpAddr>,
) -> bool {
    let (pod, server, source) = (original.source, original.destination, replies.destination);
    let forwarding = &spec.forwarding;
    if preferred.is_empty() || server != replies.source || source == pod || !forwarding.is_pod(pod) {
        return false;
    }
    let is_exit = !forwarding.pods.contains_key(&pod)
        || matches!(forwarding.lookup(pod, server), Some((_, NextHop::Local)));
    let sources = spec.uplinks.sources_for(server);
    is_exit && preferred.contains(&source) && !sources.is_empty() && !sources.contains(&source)
}

/// Counts the packets that this node's pods send by each route.
#[derive(Debug)]
pub struct RouteTraffic {
    netfilter: Netlink,
    /// The last values, by the position of the route.
    packets: BTreeMap<usize, u64>,
}

impl RouteTraffic {
    /// Opens a socket in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be opened.
    pub fn open() -> Result<Self, KernelError> {
        Ok(Self { netfilter: Netlink::open_netfilter()?, packets: BTreeMap::new() })
    }

    /// Returns the positions of the routes that have had packets since the last call.
    ///
    /// # Errors
    /// Returns an error if nftables cannot be read.
    pub fn take_used(&mut self) -> Result<Vec<usize>, KernelError> {
        let counters = nftables::list(&self.netfilter, kind::COUNTER, TableFamily::Inet, &[ROUTES_TABLE])?;
        let values = counters.iter().filter_map(|counter| {
            let position = ROUTE_COUNTERS.iter().position(|name| name == counter.name())?;
            Some((position, Count::decode(counter.value(NFTA_OBJ_DATA)?).packets))
        });
        let before = std::mem::replace(&mut self.packets, values.collect());
        // A new table counts from 0.
        let used = self
            .packets
            .iter()
            .filter(|&(position, packets)| *packets > 0 && before.get(position) != Some(packets));
        Ok(used.map(|(&position, _)| position).collect())
    }
}

/// Returns the second interfaces of containers whose packets were refused recently, each with a destination.
///
/// # Errors
/// Returns an error if nftables cannot be read.
pub fn refused_interfaces() -> Result<Vec<(Mac, IpAddr)>, KernelError> {
    let netfilter = Netlink::open_netfilter()?;
    let mut refused = Vec::new();
    for family in [IpFamily::V4, IpFamily::V6] {
        let set = set_name(REFUSED, family);
        let id = SetId { table_family: TableFamily::Inet, table: ROUTES_TABLE, set: &set };
        refused.extend(elements(&netfilter, id)?.iter().filter_map(|element| {
            // The MAC address is padded to eight bytes.
            let (mac, destination) = element.key.split_at_checked(8)?;
            Some((Mac(*mac.first_chunk()?), address_from(destination)?))
        }));
    }
    Ok(refused)
}

fn has_table(netfilter: &Netlink) -> Result<bool, KernelError> {
    nftables::has_table(netfilter, TableFamily::Inet, ROUTES_TABLE)
}
