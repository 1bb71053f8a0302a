//! Waits for changes of the kernel's state.
//!
//! The kernel sends notifications to netlink multicast groups. [`RouteWatch`] waits for those about the agent's devices,
//! addresses, routes, neighbours, forwarding entries and settings. [`FirewallWatch`] waits for those about the agent's
//! nftables tables. Both ignore all others, of which there are many. For example, neighbours on the underlay change
//! every few seconds, and kube-proxy changes nftables often. If the socket overflows and notifications are lost, the
//! watch reports a change.
//!
//! [`ForeignRuleWatch`] reports changed rules of other programs' firewalls.
//! `UnderlayWatch` waits for changes of MTUs and addresses, and `GroupWatch` for changes of multicast groups.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;

use netlink_packet_core::NLM_F_REPLACE;
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_sys::{AsyncSocket, SocketAddr, TokioSocket};
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::{RecvFlags, sockopt};
use weave_kernel::KernelError;
use weave_kernel::names::is_own_device;
use weave_kernel::netlink::{FAMILY_HEADER, Header, Netlink, attribute, read_u32, split};
use weave_kernel::uapi::*;
use weave_nftables::uapi::{
    NFNLGRP_NFTABLES, NFT_MSG_DELRULE, NFT_MSG_DELSETELEM, NFT_MSG_NEWRULE, NFT_MSG_NEWSETELEM,
    NFTA_RULE_CHAIN, NFTA_TABLE_NAME,
};
use weave_nftables::{kind, octets};
use weave_proto::ipv6::to_ipv4;
use weave_proto::{Cidr, Ipv6Range, Names};

use super::observe::{self, Scope};
use super::raw;
use super::step::Step;
use crate::firewall::foreign::{ForeignChain, is_generated};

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

/// Devices, IPv4 and IPv6 addresses.
const UNDERLAY_GROUPS: [u32; 3] = [RTNLGRP_LINK, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR];

/// The attribute with the table's name. It is the same in all notifications about nftables objects.
const TABLE_NAME: u16 = NFTA_TABLE_NAME;
/// The attribute with a rule's chain, or with the set of elements (`NFTA_SET_ELEM_LIST_SET`).
const CHAIN_OR_SET_NAME: u16 = NFTA_RULE_CHAIN;
/// Larger than any datagram with notifications. One about a device has about 2 KiB.
const RECEIVE_BUFFER: usize = 32 * 1024;
/// Most bytes of queued notifications. The default holds about 200, and after an overflow all objects must be read.
const MAX_QUEUED_BYTES: usize = 2 * 1024 * 1024;

/// Which notifications [`RouteWatch`] reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WatchFilter {
    /// The names of the bridge and its ports.
    pub(super) names: &'static Names,
    /// The indices of the agent's devices and ports.
    pub(super) devices: BTreeSet<u32>,
    /// The indices of the tunnel devices.
    pub(super) tunnels: BTreeSet<u32>,
    /// The addresses of the pods.
    pub(super) neighbours: BTreeSet<IpAddr>,
    /// Routes that overlap this range are reported whichever program adds them.
    pub(super) mesh_range: Option<Cidr>,
    /// Routes that overlap this IPv6 range are reported, too.
    pub(super) ipv6: Option<Ipv6Range>,
}

impl WatchFilter {
    /// Returns which objects may have changed. `None` unless the notification is about an object of the agent, or about
    /// a route that overlaps the range.
    ///
    /// `Scope::Complete` includes the objects of peers, and `Scope::Local` does not. A change of a tunnel device or of an
    /// address needs `Complete`, because the kernel silently removes routes together with their device or their source address.
    fn scope(&self, header: Header, payload: &[u8]) -> Option<Scope> {
        let index = raw::device_index(payload);
        let is_our_device = index.is_some_and(|index| self.devices.contains(&index));
        let is_tunnel = index.is_some_and(|index| self.tunnels.contains(&index));
        let is_forwarding_entry = raw::is_about_bridging(payload);
        match header.kind {
            RTM_NEWLINK | RTM_DELLINK => {
                let name = raw::device_name(payload).unwrap_or_default();
                if name == self.names.bridge || self.names.is_port(name) {
                    return Some(Scope::Local);
                }
                if is_our_device || is_own_device(self.names, name) { Some(Scope::Complete) } else { None }
            }
            RTM_NEWADDR | RTM_DELADDR if is_our_device => Some(Scope::Complete),
            RTM_NEWROUTE | RTM_DELROUTE
                if raw::is_our_route(payload) || self.has_overlapping_route(payload) =>
            {
                Some(Scope::Complete)
            }
            // If another program replaces a route of the agent, the kernel reports only the new one. Outside the
            // mesh's range, the agent has only routes to external pods.
            RTM_NEWROUTE if header.flags & NLM_F_REPLACE != 0 => Some(Scope::Local),
            RTM_NEWRULE | RTM_DELRULE => Some(Scope::Complete),
            RTM_NEWNEIGH | RTM_DELNEIGH if is_tunnel => {
                let is_peer = raw::destination(payload).is_some_and(|address| self.can_be_next_hop(address));
                if is_forwarding_entry || is_peer { Some(Scope::Complete) } else { None }
            }
            // Only the neighbours of pods count, because others change whenever a program scans the range.
            RTM_NEWNEIGH | RTM_DELNEIGH if is_our_device => {
                let address = raw::destination(payload).map(|address| to_ipv4(self.ipv6, address));
                let is_pod = address.is_some_and(|address| self.neighbours.contains(&address));
                if is_forwarding_entry || is_pod { Some(Scope::Local) } else { None }
            }
            RTM_NEWNETCONF if self.has_our_setting(payload) => Some(Scope::Local),
            _ => None,
        }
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
        self.mesh_range.into_iter().chain(self.ipv6.map(Cidr::from)).any(|range| route.overlaps(range))
    }
}

/// Waits for changes of devices, addresses, routes, neighbours and settings.
pub(super) struct RouteWatch {
    subscription: Subscription,
    /// The port number of the socket by which the agent changes routes.
    own_port: u32,
}

impl RouteWatch {
    /// `own` is the socket by which the agent changes routes. Must be called in a tokio runtime.
    pub(super) fn open(own: &Netlink) -> Result<Self, KernelError> {
        Ok(Self { subscription: Subscription::open(NETLINK_ROUTE, &ROUTE_GROUPS)?, own_port: own.port()? })
    }

    /// Also receives notifications about IPv6 from now on.
    pub(super) fn include_ipv6(&mut self) -> Result<(), KernelError> {
        self.subscription.join(&IPV6_GROUPS)
    }

    /// Waits for a notification that the filter matches. Returns which objects may have changed.
    pub(super) async fn changed(&mut self, filter: &WatchFilter) -> Scope {
        let classify = &mut |header, payload: &[u8]| {
            if is_own_route(self.own_port, header) { None } else { filter.scope(header, payload) }
        };
        self.subscription.wait(Scope::Complete, classify).await
    }

    /// Reads the queued notifications. Returns which objects may have changed, except by the `executed` steps.
    pub(super) fn drain(&mut self, filter: &WatchFilter, executed: &[Step]) -> Option<Scope> {
        let keys = executed.iter().filter_map(neighbour_key).collect();
        self.subscription.drain(Scope::Complete, &mut |header, payload| {
            let is_own = is_own_route(self.own_port, header) || is_about_neighbour(&keys, header, payload);
            if is_own { None } else { filter.scope(header, payload) }
        })
    }
}

/// Returns whether a notification is about a route that the socket with this port number has changed.
const fn is_own_route(own_port: u32, header: Header) -> bool {
    matches!(header.kind, RTM_NEWROUTE | RTM_DELROUTE) && header.sender == own_port
}

/// Returns the IP address of the neighbour, or the MAC address of the forwarding entry, that a step changes. The
/// notifications about these objects do not name their sender.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other steps change no such object of a peer")]
fn neighbour_key(step: &Step) -> Option<Vec<u8>> {
    match step {
        Step::PutNeighbour { address, .. } | Step::DeleteNeighbour { address, .. } => Some(octets(*address)),
        Step::PutTunnel { mac, .. } | Step::DeleteTunnel { mac, .. } => Some(mac.0.to_vec()),
        _ => None,
    }
}

/// Returns whether a notification is about a neighbour or a forwarding entry with one of these keys.
fn is_about_neighbour(keys: &BTreeSet<Vec<u8>>, header: Header, payload: &[u8]) -> bool {
    let key = if raw::is_about_bridging(payload) { NDA_LLADDR } else { NDA_DST };
    matches!(header.kind, RTM_NEWNEIGH | RTM_DELNEIGH)
        && raw::attribute(payload, key).is_some_and(|key| keys.contains(key))
}

/// Waits for changes of the underlay that affect tunnels: the MTU of a device, and the node's addresses. The kernel
/// chooses the source address of tunnel packets from these. Packets are lost until the agent knows of a change.
pub struct UnderlayWatch {
    subscription: Subscription,
    /// The devices' MTUs, by interface index.
    mtus: BTreeMap<u32, u32>,
}

impl UnderlayWatch {
    /// Must be called in a tokio runtime.
    pub fn open() -> Result<Self, KernelError> {
        let subscription = Subscription::open(NETLINK_ROUTE, &UNDERLAY_GROUPS)?;
        let devices = observe::devices(&Netlink::open_route()?)?;
        Ok(Self { subscription, mtus: devices.values().map(|device| (device.index, device.mtu)).collect() })
    }

    /// Waits until the MTU of an existing device changes, or an address is added or removed.
    pub async fn changed(&mut self) {
        self.subscription
            .wait((), &mut |header, payload| {
                is_underlay_change(&mut self.mtus, header, payload).then_some(())
            })
            .await;
    }
}

/// Returns whether a notification is about an address, or a new MTU of a known device. Updates `mtus`.
fn is_underlay_change(mtus: &mut BTreeMap<u32, u32>, header: Header, payload: &[u8]) -> bool {
    let Some(index) = raw::device_index(payload) else { return false };
    match header.kind {
        RTM_NEWADDR | RTM_DELADDR => true,
        RTM_NEWLINK => {
            let Some(mtu) = raw::device_mtu(payload) else { return false };
            let before = mtus.insert(index, mtu);
            before.is_some_and(|before| before != mtu)
        }
        // A device that has only left a bridge still exists.
        RTM_DELLINK if !raw::is_about_bridging(payload) => {
            mtus.remove(&index);
            false
        }
        _ => false,
    }
}

/// Waits until a port of any bridge joins or leaves a multicast group.
pub(crate) struct GroupWatch(Subscription);

impl GroupWatch {
    /// Must be called in a tokio runtime.
    pub(crate) fn open() -> Result<Self, KernelError> {
        Subscription::open(NETLINK_ROUTE, &[RTNLGRP_MDB]).map(Self)
    }

    pub(crate) async fn changed(&mut self) {
        self.0.wait((), &mut |_, _| Some(())).await;
    }
}

/// Waits until another program changes the agent's nftables tables of one name.
pub(crate) struct FirewallWatch {
    subscription: Subscription,
    table: &'static str,
    /// The port number of the socket by which the agent changes its tables.
    own_port: u32,
}

impl FirewallWatch {
    /// `own` is the socket by which the agent changes its tables. Must be called in a tokio runtime.
    pub(crate) fn open(table: &'static str, own: &Netlink) -> Result<Self, KernelError> {
        let subscription = Subscription::open(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?;
        Ok(Self { subscription, table, own_port: own.port()? })
    }

    /// Waits until another program has changed the tables.
    pub(crate) async fn changed(&mut self) {
        let classify = &mut |header, payload: &[u8]| {
            is_foreign_change(self.table, self.own_port, header, payload).then_some(())
        };
        self.subscription.wait((), classify).await;
    }

    /// Reads the queued notifications. Returns whether another program may have changed the tables.
    pub(super) fn drain(&mut self) -> bool {
        let classify = &mut |header, payload: &[u8]| {
            is_foreign_change(self.table, self.own_port, header, payload).then_some(())
        };
        self.subscription.drain((), classify).is_some()
    }
}

/// Returns whether another program has changed a table with this name.
fn is_foreign_change(table: &str, own_port: u32, header: Header, payload: &[u8]) -> bool {
    // The high byte of the type is the subsystem of netfilter.
    let is_about_nftables = header.kind & 0xff00 == kind::SUBSYSTEM;
    is_about_nftables && header.sender != own_port && notified_name(payload, TABLE_NAME) == Some(table)
}

/// Finds out whether another program has changed the rules or sets of its firewall in nftables.
///
/// Comparing the number of rules would miss a rule that takes the place of another. For example, ufw tries the kernel's features
/// with temporary rules just before it adds the operator's rule.
pub(super) struct ForeignRuleWatch {
    subscription: Subscription,
    /// The port number of the socket by which the agent adds its accept rules.
    own_port: u32,
}

impl ForeignRuleWatch {
    /// `own` is the socket by which the agent adds its accept rules. Must be called in a tokio runtime.
    pub(super) fn open(own: &Netlink) -> Result<Self, KernelError> {
        let subscription = Subscription::open(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?;
        Ok(Self { subscription, own_port: own.port()? })
    }

    /// Reads the queued notifications. Returns whether the table of one of these chains may have changed.
    pub(super) fn drain(&mut self, chains: &[ForeignChain]) -> bool {
        let found = self.subscription.drain((), &mut |header, payload| {
            let table = table_of_changed_rule(header, payload)?;
            let is_watched = chains.iter().any(|chain| chain.table == table);
            if is_watched && header.sender != self.own_port { Some(()) } else { None }
        });
        found.is_some()
    }
}

/// Returns the table of a notification about a rule or about the elements of a set. `None` if these are generated.
fn table_of_changed_rule(header: Header, payload: &[u8]) -> Option<&str> {
    let message_type = header.kind.checked_sub(kind::SUBSYSTEM)?;
    if !matches!(message_type, NFT_MSG_NEWRULE | NFT_MSG_DELRULE | NFT_MSG_NEWSETELEM | NFT_MSG_DELSETELEM) {
        return None;
    }
    let table = notified_name(payload, TABLE_NAME)?;
    let chain_or_set = notified_name(payload, CHAIN_OR_SET_NAME)?;
    if !is_generated(table) && !is_generated(chain_or_set) { Some(table) } else { None }
}

fn notified_name(payload: &[u8], wanted: u16) -> Option<&str> {
    str::from_utf8(notified_attribute(payload, wanted)?.strip_suffix(&[0])?).ok()
}

/// Returns an attribute of a notification about nftables or about settings. Both have a header of the same length.
fn notified_attribute(payload: &[u8], wanted: u16) -> Option<&[u8]> {
    attribute(payload.get(FAMILY_HEADER..)?, wanted)
}

/// A socket that receives the notifications of some groups.
///
/// Its readers pass a function `classify`. It returns a notification's *class*, or `None` to ignore it. A higher class is more
/// important. [`RouteWatch`] uses a [`Scope`] as the class. The other watches have only one class, `()`.
struct Subscription {
    socket: TokioSocket,
    buffer: Vec<u8>,
}

impl Subscription {
    fn open(protocol: isize, groups: &[u32]) -> Result<Self, KernelError> {
        let mut socket = TokioSocket::new(protocol).map_err(socket_error)?;
        socket.socket_mut().bind(&SocketAddr::new(0, 0)).map_err(socket_error)?;
        // Needs CAP_NET_ADMIN. Without it, the socket overflows earlier.
        let _not_permitted =
            sockopt::set_socket_recv_buffer_size_force(socket.socket_ref(), MAX_QUEUED_BYTES);
        let mut subscription = Self { socket, buffer: Vec::with_capacity(RECEIVE_BUFFER) };
        subscription.join(groups)?;
        Ok(subscription)
    }

    fn join(&mut self, groups: &[u32]) -> Result<(), KernelError> {
        let socket = self.socket.socket_mut();
        groups.iter().try_for_each(|&group| socket.add_membership(group)).map_err(socket_error)
    }

    /// Waits for a notification that is not ignored. Returns the highest class of all queued ones. Lost notifications count
    /// as `lost`.
    async fn wait<T: Ord + Copy>(
        &mut self,
        lost: T,
        classify: &mut impl FnMut(Header, &[u8]) -> Option<T>,
    ) -> T {
        loop {
            self.buffer.clear();
            let received = poll_fn(|context| self.socket.poll_recv(context, &mut self.buffer)).await;
            // The only error of this socket is an overflow.
            let mut found = received.is_err().then_some(lost);
            split(&self.buffer, &mut |header, payload| found = found.max(classify(header, payload)));
            if let Some(found) = found.max(self.drain(lost, classify)) {
                return found;
            }
        }
    }

    /// Reads the queued notifications, and returns their highest class. Lost notifications count as `lost`.
    fn drain<T: Ord + Copy>(
        &mut self,
        lost: T,
        classify: &mut impl FnMut(Header, &[u8]) -> Option<T>,
    ) -> Option<T> {
        let mut found = None;
        loop {
            self.buffer.clear();
            let space = spare_capacity(&mut self.buffer);
            match rustix::net::recv(self.socket.socket_ref(), space, RecvFlags::DONTWAIT) {
                Ok(_) => split(&self.buffer, &mut |header, payload| {
                    found = found.max(classify(header, payload));
                }),
                Err(Errno::AGAIN) => return found,
                Err(Errno::INTR) => {}
                // The queue has overflowed. Later notifications arrive again.
                Err(Errno::NOBUFS) => found = Some(lost),
                Err(_) => return Some(lost),
            }
        }
    }
}

const fn socket_error(error: io::Error) -> KernelError {
    KernelError::Socket { what: "notification", error }
}

#[cfg(test)]
mod tests;
