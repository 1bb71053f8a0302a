//! Watches the agent's devices, addresses, routes, neighbours, forwarding entries and kernel settings.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_core::NLM_F_REPLACE;
use netlink_sys::protocols::NETLINK_ROUTE;
use tokio::time::Instant;
use weave_kernel::KernelError;
use weave_kernel::names::is_own_device;
use weave_kernel::netlink::{Header, read_u32};
use weave_kernel::uapi::*;
use weave_nftables::octets;
use weave_proto::ipv6::to_ipv4;
use weave_proto::{Cidr, Ipv6Range, Names};

use crate::net::observe::Scope;
use crate::net::raw;
use crate::net::runtime_bridges;
use crate::net::step::Step;

use super::ports::{PortEvent, PortEvents};
use super::subscription::{Subscription, notified_attribute};

/// Devices, neighbours, IPv4 addresses, IPv4 routes, rules and settings.
const ROUTE_GROUPS: [u32; 6] = [
    RTNLGRP_LINK,
    RTNLGRP_NEIGH,
    RTNLGRP_IPV4_IFADDR,
    RTNLGRP_IPV4_ROUTE,
    RTNLGRP_IPV4_RULE,
    RTNLGRP_IPV4_NETCONF,
];

/// IPv6 addresses, routes, rules and settings.
const IPV6_GROUPS: [u32; 4] =
    [RTNLGRP_IPV6_IFADDR, RTNLGRP_IPV6_ROUTE, RTNLGRP_IPV6_RULE, RTNLGRP_IPV6_NETCONF];

/// Which notifications [`RouteWatch`] reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::net) struct WatchFilter {
    /// The names of the bridge and its ports.
    pub(in crate::net) names: &'static Names,
    /// The indices of the agent's devices and ports.
    pub(in crate::net) devices: BTreeSet<u32>,
    /// The indices of the tunnel devices.
    pub(in crate::net) tunnels: BTreeSet<u32>,
    /// On the bridge and its ports, only the neighbours with these addresses are reported.
    pub(in crate::net) pod_addresses: BTreeSet<IpAddr>,
    /// Routes that overlap this range are reported whichever program adds them.
    pub(in crate::net) mesh_range: Option<Cidr>,
    /// Routes that overlap this IPv6 range are reported, too.
    pub(in crate::net) ipv6: Option<Ipv6Range>,
    /// Whether the devices and settings of other programs are reported, too.
    pub(in crate::net) has_foreign_devices: bool,
}

impl WatchFilter {
    /// Returns which objects may have changed. `None` if the notification cannot affect the agent's objects or
    /// the routing of the overlay's range.
    ///
    /// `Scope::Complete` includes the objects of peers, and `Scope::Local` does not. A change of a tunnel
    /// device or of an address needs `Complete`, because the kernel silently removes routes together with
    /// their device or their source address.
    pub(super) fn scope(&self, header: Header, payload: &[u8]) -> Option<Scope> {
        match header.kind {
            RTM_NEWLINK | RTM_DELLINK => self.device_scope(payload),
            RTM_NEWADDR | RTM_DELADDR if self.is_on_our_device(payload) => Some(Scope::Complete),
            RTM_NEWROUTE | RTM_DELROUTE => self.route_scope(header, payload),
            RTM_NEWRULE | RTM_DELRULE => Some(Scope::Complete),
            RTM_NEWNEIGH | RTM_DELNEIGH => self.neighbour_scope(payload),
            RTM_NEWNETCONF if self.has_foreign_devices || self.has_our_setting(payload) => Some(Scope::Local),
            _ => None,
        }
    }

    /// Returns what a notification of [`Scope::Local`] is about, if that may be a single port.
    fn port_event(&self, header: Header, payload: &[u8]) -> Option<PortEvent> {
        match header.kind {
            RTM_NEWLINK | RTM_DELLINK => {
                let name = raw::device_name(payload).filter(|name| self.names.is_port(name))?;
                Some(PortEvent::Device(raw::device_index(payload)?, name.to_owned()))
            }
            RTM_NEWNEIGH | RTM_DELNEIGH if raw::is_about_bridging(payload) => {
                raw::device_index(payload).map(PortEvent::Entry)
            }
            RTM_NEWNEIGH | RTM_DELNEIGH => {
                Some(PortEvent::Neighbour(to_ipv4(self.ipv6, raw::destination(payload)?)))
            }
            RTM_NEWNETCONF => {
                read_u32(notified_attribute(payload, NETCONFA_IFINDEX)?, 0).map(PortEvent::Settings)
            }
            _ => None,
        }
    }

    /// Like [`Self::scope`], but adds a notification about a single port to `ports`.
    fn classify(&self, header: Header, payload: &[u8], ports: &mut PortEvents) -> Option<Changed> {
        let scope = self.scope(header, payload)?;
        match self.port_event(header, payload) {
            Some(event) if scope == Scope::Local => {
                ports.add(event, Instant::now());
                Some(Changed::Ports)
            }
            Some(_) | None => Some(Changed::Objects(scope)),
        }
    }

    fn device_scope(&self, payload: &[u8]) -> Option<Scope> {
        // A device without a readable name is still recognised by its index.
        let name = raw::device_name(payload).unwrap_or_default();
        if name == self.names.bridge && raw::is_about_features(payload) {
            // The kernel computes a bridge's offloads again for each port that comes or goes.
            None
        } else if name == self.names.bridge || self.names.is_port(name) {
            Some(Scope::Local)
        } else if self.is_on_our_device(payload) || is_own_device(self.names, name) {
            Some(Scope::Complete)
        } else if self.has_foreign_devices
            || runtime_bridges::is_default_name(name)
            || raw::has_master(payload)
        {
            Some(Scope::Local)
        } else {
            None
        }
    }

    fn route_scope(&self, header: Header, payload: &[u8]) -> Option<Scope> {
        if raw::is_our_route(payload) || self.has_overlapping_route(payload) {
            return Some(Scope::Complete);
        }
        // If another program replaces a route of the agent, the kernel reports only the new one. Outside the mesh's
        // range, the agent has only routes to external pods.
        let is_replacement = header.kind == RTM_NEWROUTE && header.flags & NLM_F_REPLACE != 0;
        if is_replacement { Some(Scope::Local) } else { None }
    }

    /// Handles neighbours, and forwarding entries, which have the same type of message.
    fn neighbour_scope(&self, payload: &[u8]) -> Option<Scope> {
        let index = raw::device_index(payload)?;
        let is_forwarding_entry = raw::is_about_bridging(payload);
        if self.tunnels.contains(&index) {
            let is_peer = raw::destination(payload).is_some_and(|address| self.can_be_next_hop(address));
            if is_forwarding_entry || is_peer { Some(Scope::Complete) } else { None }
        } else if self.devices.contains(&index) {
            // Only the neighbours of pods count, because others change whenever a program scans the range.
            let address = raw::destination(payload).map(|address| to_ipv4(self.ipv6, address));
            let is_pod = address.is_some_and(|address| self.pod_addresses.contains(&address));
            if is_forwarding_entry || is_pod { Some(Scope::Local) } else { None }
        } else {
            None
        }
    }

    fn is_on_our_device(&self, payload: &[u8]) -> bool {
        raw::device_index(payload).is_some_and(|index| self.devices.contains(&index))
    }

    /// Returns whether routes to a peer can have this gateway.
    fn can_be_next_hop(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(_) => self.mesh_range.is_some_and(|mesh_range| mesh_range.contains(address)),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        }
    }

    fn has_our_setting(&self, payload: &[u8]) -> bool {
        let index = notified_attribute(payload, NETCONFA_IFINDEX).and_then(|value| read_u32(value, 0));
        index.is_some_and(|index| index == NETCONFA_IFINDEX_ALL || self.devices.contains(&index))
    }

    /// Returns whether a notification is about a route that overlaps the mesh's range.
    fn has_overlapping_route(&self, payload: &[u8]) -> bool {
        let Some(route) = raw::route_destination(payload) else { return false };
        self.mesh_range.is_some_and(|range| route.overlaps(range))
            || self.ipv6.is_some_and(|range| route.overlaps(range.into()))
    }
}

/// What may have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::net) enum Changed {
    /// Only what [`RouteWatch::ports`] has.
    Ports,
    Objects(Scope),
}

/// Waits for changes of devices, addresses, routes, neighbours and settings.
pub(in crate::net) struct RouteWatch {
    subscription: Subscription,
    own_port: u32,
    pub(in crate::net) ports: PortEvents,
}

impl RouteWatch {
    /// `own_port` is that of the socket by which the agent changes routes and rules. Must be called in a tokio runtime.
    pub(in crate::net) fn open(own_port: u32) -> Result<Self, KernelError> {
        Ok(Self {
            subscription: Subscription::open(NETLINK_ROUTE, &ROUTE_GROUPS)?,
            own_port,
            ports: PortEvents::default(),
        })
    }

    /// Also receives notifications about IPv6 from now on.
    pub(in crate::net) fn include_ipv6(&mut self) -> Result<(), KernelError> {
        self.subscription.join(&IPV6_GROUPS)
    }

    /// Waits for a notification that the filter matches. Returns which objects may have changed.
    pub(in crate::net) async fn changed(&mut self, filter: &WatchFilter) -> Changed {
        let classify = &mut |header, payload: &[u8]| {
            if is_own_route_change(self.own_port, header) {
                None
            } else {
                filter.classify(header, payload, &mut self.ports)
            }
        };
        self.subscription.wait(Changed::Objects(Scope::Complete), classify).await
    }

    /// Reads the queued notifications. Returns which objects may have changed, except by the `executed`
    /// steps.
    pub(in crate::net) fn drain(&mut self, filter: &WatchFilter, executed: &[Step]) -> Option<Changed> {
        let keys = executed.iter().filter_map(neighbour_key).collect();
        self.subscription.drain(Changed::Objects(Scope::Complete), &mut |header, payload| {
            let is_own =
                is_own_route_change(self.own_port, header) || is_about_neighbour(&keys, header, payload);
            if is_own { None } else { filter.classify(header, payload, &mut self.ports) }
        })
    }
}

/// Returns whether a notification is about a route or rule that the socket with this port number has changed.
const fn is_own_route_change(own_port: u32, header: Header) -> bool {
    matches!(header.kind, RTM_NEWROUTE | RTM_DELROUTE | RTM_NEWRULE | RTM_DELRULE)
        && header.sender == own_port
}

/// Returns the IP address of the neighbour, or the MAC address of the forwarding entry, that a step changes.
/// The notifications about these objects do not name their sender.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other steps change no such object of a peer")]
pub(super) fn neighbour_key(step: &Step) -> Option<Vec<u8>> {
    match step {
        Step::PutNeighbour { address, .. } | Step::DeleteNeighbour { address, .. } => Some(octets(*address)),
        Step::PutTunnel { mac, .. } | Step::DeleteTunnel { mac, .. } => Some(mac.0.to_vec()),
        _ => None,
    }
}

/// Returns whether a notification is about a neighbour or a forwarding entry with one of these keys.
pub(super) fn is_about_neighbour(keys: &BTreeSet<Vec<u8>>, header: Header, payload: &[u8]) -> bool {
    let key = if raw::is_about_bridging(payload) { NDA_LLADDR } else { NDA_DST };
    matches!(header.kind, RTM_NEWNEIGH | RTM_DELNEIGH)
        && raw::attribute(payload, key).is_some_and(|key| keys.contains(key))
}
