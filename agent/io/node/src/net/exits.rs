//! Keeps the kernel's objects for routes through other nodes. A mesh without routes has none of them.
//!
//! The table `inet weave_routes` marks each packet by which a pod leaves the overlay. Routing rules follow the mark:
//!
//! ```text
//!   mark of an exit node      ─▶  default via that node, by its tunnel
//!   refused                   ─▶  unreachable
//!   none, from the bridge     ─▶  blackhole
//!   direct                    ─▶  the node's own routes
//! ```
//! So each half fails closed. Without the table, no packet of a pod leaves the overlay. Without a rule, the table drops
//! the packets that would leave outside a tunnel. docs/adr/0036-routes-fail-closed.md has the reasons.

mod host_routes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tokio::sync::watch;
use weave_kernel::conntrack::{self, Tuple};
use weave_kernel::names::Mac;
use weave_kernel::nftables::{self, Drift, correct, drift, elements, remove_table};
use weave_kernel::{KernelError, Netlink};
use weave_nftables::flow_counters::set_name;
use weave_nftables::packet_path::EXIT_RULES;
use weave_nftables::{FilledTable, IpFamily, SetId, TableFamily, address_from};
use weave_proto::routes::Destination;
use weave_proto::{Cidr, PeerName};
use weave_routes::forwarding::{Forwarding, NextHop};

pub use self::host_routes::host_routes;
use super::channels::publish;
use super::kernel::Kernel;
use super::policy_routing::{PolicyRouting, Target};
use super::rules::MarkRule;
use super::state::{Route, TUNNEL_DEVICES};
use super::{desired, ipv6};
use crate::firewall::elements::ROUTES_TABLE;
use crate::firewall::render::SkeletonInputs;
use crate::firewall::render::exits::{Mark, MarkedExit, REFUSED, ROUTED_CONNECTION, routes_table};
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
        for hop in &routes.forwarding.hops {
            if let NextHop::Exit(peer) = hop {
                in_use.insert(*peer);
            }
        }

        let mut routing = PolicyRouting::new(&EXIT_RULES);
        let mut add = |mark, pod_cidr, target| add_table(&mut routing, spec, mark, pod_cidr, target);
        for range in spec.pod_ranges() {
            add(Mark::NONE, range, Target::Blackhole);
            add(Mark::REFUSED, range, Target::Unreachable);
        }
        let mut exits = BTreeMap::new();
        for (exit, mark) in in_use.into_iter().zip((Mark::FIRST_EXIT.0..).map(Mark)) {
            let peer = spec.peers.iter().find(|peer| peer.peer == exit);
            let route = peer.zip(spec.address).map(|(peer, own)| desired::route_to_peer(spec, peer, own));
            add(mark, spec.mesh_range, target(kernel, route.as_ref()));
            if let Some(range) = spec.options.ipv6 {
                let twin = route
                    .as_ref()
                    .and_then(|route| ipv6::twin_route(spec.options.names, route, range, false));
                add(mark, range.cidr(), target(kernel, twin.as_ref()));
            }
            let device =
                TUNNEL_DEVICES.into_iter().find(|&name| route.as_ref().and_then(Route::device) == Some(name));
            exits.insert(exit, MarkedExit { mark, device });
        }
        Self { table: routes_table(&SkeletonInputs::new(spec), routes, &exits), routing }
    }
}

/// Leads the packets with a mark to `target`, in the family of `pod_cidr`. A `throw` route leaves packets to pods to the
/// following rules.
fn add_table(routing: &mut PolicyRouting, spec: &NodeSpec, mark: Mark, pod_cidr: Cidr, target: Target) {
    let family = IpFamily::of(pod_cidr.first());
    let table = EXIT_RULES.tables.start + u32::from(mark.0);
    let input = (mark == Mark::NONE).then(|| spec.options.names.bridge.to_owned());
    routing.add_rule(
        family,
        MarkRule { input, mark: mark.bits(), mask: Mark::MASK, table, ..MarkRule::default() },
    );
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
    tunnels: watch::Sender<Forwarding>,
}

impl Exits {
    pub(super) fn open(kernel: &Kernel, tunnels: watch::Sender<Forwarding>) -> Self {
        // If nftables cannot be read, the first pass reports that.
        let had_table = has_table(&kernel.netfilter).unwrap_or(false);
        Self { spec: None, had_table, is_clean: false, applied: None, has_stale_connections: true, tunnels }
    }

    /// Returns whether the node's other tables must let routed packets pass.
    pub(super) fn has_routes(&self) -> bool {
        self.spec.as_ref().map_or(self.had_table, |spec| !spec.forwarding.routes.is_empty())
    }

    pub(super) fn set_spec(&mut self, spec: RoutesSpec) {
        self.has_stale_connections |= self.spec.as_ref().is_none_or(|old| {
            (&old.forwarding.routes, &old.forwarding.hops, &old.nodes, &old.resolvers)
                != (&spec.forwarding.routes, &spec.forwarding.hops, &spec.nodes, &spec.resolvers)
        });
        self.spec = Some(spec);
    }

    /// Returns whether another program may have changed the table.
    pub(super) fn has_table_changed(&self, kernel: &Kernel) -> bool {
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
            return Ok(());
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
