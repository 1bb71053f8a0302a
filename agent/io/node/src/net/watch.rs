//! Waits for changes of the kernel's state.
//!
//! The kernel sends notifications to netlink multicast groups. [`RouteWatch`] waits for those about the agent's links,
//! addresses, routes, neighbours, forwarding entries and settings. [`FirewallWatch`] waits for those about the agent's
//! nftables tables. Both ignore all others, of which there are many. For example, neighbours on the underlay change
//! every few seconds, and kube-proxy changes nftables often. If the socket overflows and notifications are lost, the
//! watch reports a change.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::IpAddr;

use netlink_packet_core::NLM_F_REPLACE;
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_sys::{AsyncSocket, SocketAddr, TokioSocket};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use weave_kernel::KernelError;
use weave_kernel::names::ROUTE_PROTOCOL;
use weave_kernel::netlink::{Header, Netlink, attributes, read_u32, split};
use weave_nftables::kind;
use weave_proto::Cidr;

use super::observe;
use super::overlap::is_ours;

/// Links, neighbours, IPv4 addresses, IPv4 routes, rules and settings (`RTNLGRP_…` in linux/rtnetlink.h).
const ROUTE_GROUPS: [u32; 6] = [1, 3, 5, 7, 8, 24];

/// Links, IPv4 and IPv6 addresses.
const UNDERLAY_GROUPS: [u32; 3] = [1, 5, 9];

/// nftables (`NFNLGRP_NFTABLES` in linux/nfnetlink.h).
const FIREWALL_GROUP: u32 = 7;

const NEWLINK: u16 = 16;
const DELLINK: u16 = 17;
const NEWADDR: u16 = 20;
const DELADDR: u16 = 21;
const NEWROUTE: u16 = 24;
const DELROUTE: u16 = 25;
const NEWNEIGH: u16 = 28;
const DELNEIGH: u16 = 29;
const NEWRULE: u16 = 32;
const DELRULE: u16 = 33;
const NEWNETCONF: u16 = 80;
const AF_BRIDGE: u8 = 7;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const NDA_DST: u16 = 1;
const RTA_DST: u16 = 1;
const NETCONFA_IFINDEX: u16 = 1;
/// Larger than any datagram with notifications. One about a link has about 2 KiB.
const RECEIVE_BUFFER: usize = 32 * 1024;
/// The interface index for "all links" in a notification about settings.
const ALL_LINKS: u32 = u32::MAX;

/// Which notifications [`RouteWatch`] reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct WatchFilter {
    /// The indices of the agent's links and ports.
    pub(super) links: BTreeSet<u32>,
    /// The agent's permanent neighbours.
    pub(super) neighbours: BTreeSet<IpAddr>,
    /// Routes that overlap this range are reported whichever program adds them.
    pub(super) universe: Option<Cidr>,
}

/// Waits for changes of links, addresses, routes, neighbours and settings.
pub(super) struct RouteWatch {
    socket: TokioSocket,
    buffer: Vec<u8>,
}

impl RouteWatch {
    /// Must be called in a tokio runtime.
    pub(super) fn open() -> Result<Self, KernelError> {
        let socket = join(NETLINK_ROUTE, &ROUTE_GROUPS)
            .map_err(|error| KernelError::Socket { what: "route notification", error })?;
        Ok(Self { socket, buffer: Vec::with_capacity(RECEIVE_BUFFER) })
    }

    /// Waits for a notification that the filter matches.
    pub(super) async fn changed(&mut self, filter: &WatchFilter) {
        wait(&mut self.socket, &mut self.buffer, &mut |header, payload| filter.matches(header, payload))
            .await;
    }

    /// Discards the queued notifications.
    pub(super) fn drain(&mut self) {
        drain(&self.socket, &mut self.buffer, &mut |_, _| false);
    }
}

/// Waits for changes of the underlay that affect tunnels: the MTU of a link, and the node's addresses. The kernel
/// chooses the source address of tunnel packets from these. Packets are lost until the agent knows of a change.
pub struct UnderlayWatch {
    socket: TokioSocket,
    buffer: Vec<u8>,
    /// The links' MTUs, by interface index.
    mtus: BTreeMap<u32, u32>,
}

impl UnderlayWatch {
    /// Must be called in a tokio runtime.
    pub fn open() -> Result<Self, KernelError> {
        let socket = join(NETLINK_ROUTE, &UNDERLAY_GROUPS)
            .map_err(|error| KernelError::Socket { what: "link notification", error })?;
        let mtus =
            observe::links(&Netlink::open_route()?)?.values().map(|link| (link.index, link.mtu)).collect();
        Ok(Self { socket, buffer: Vec::with_capacity(RECEIVE_BUFFER), mtus })
    }

    /// Waits until the MTU of an existing link changes, or an address is added or removed.
    pub async fn changed(&mut self) {
        let mtus = &mut self.mtus;
        wait(&mut self.socket, &mut self.buffer, &mut |header, payload| {
            let Some(index) = read_u32(payload, 4) else { return false };
            if matches!(header.kind, NEWADDR | DELADDR) {
                return true;
            }
            match (header.kind, mtu(payload)) {
                (NEWLINK, Some(mtu)) => mtus.insert(index, mtu).is_some_and(|before| before != mtu),
                (DELLINK, _) => {
                    // With the family AF_BRIDGE, the link still exists and has only left a bridge.
                    if payload.first() != Some(&AF_BRIDGE) {
                        mtus.remove(&index);
                    }
                    false
                }
                _ => false,
            }
        })
        .await;
    }
}

/// Returns the MTU in a notification about a link.
fn mtu(payload: &[u8]) -> Option<u32> {
    let mut found = None;
    attributes(payload.get(16..).unwrap_or_default(), |kind, value| {
        if kind == IFLA_MTU {
            found = read_u32(value, 0);
        }
    });
    found
}

/// Waits until another program changes the agent's nftables tables of one name.
pub(crate) struct FirewallWatch {
    socket: TokioSocket,
    buffer: Vec<u8>,
    table: &'static str,
    /// The port number of the socket by which the agent changes its tables.
    own_port: u32,
}

impl FirewallWatch {
    /// `own_port` is the port number of the socket by which the agent changes its tables. Must be called in a tokio
    /// runtime.
    pub(crate) fn open(table: &'static str, own_port: u32) -> Result<Self, KernelError> {
        let socket = join(NETLINK_NETFILTER, &[FIREWALL_GROUP])
            .map_err(|error| KernelError::Socket { what: "netfilter notification", error })?;
        Ok(Self { socket, buffer: Vec::with_capacity(RECEIVE_BUFFER), table, own_port })
    }

    /// Waits for such a change.
    pub(crate) async fn changed(&mut self) {
        let (table, own_port) = (self.table, self.own_port);
        wait(&mut self.socket, &mut self.buffer, &mut |header, payload| {
            is_foreign_change(table, own_port, header, payload)
        })
        .await;
    }

    /// Discards the queued notifications.
    pub(super) fn drain(&mut self) {
        drain(&self.socket, &mut self.buffer, &mut |_, _| false);
    }
}

/// Returns whether another program has changed a table with this name. In all these notifications, the first
/// attribute is the table's name.
fn is_foreign_change(table: &str, own_port: u32, header: Header, payload: &[u8]) -> bool {
    let mut is_our_table = false;
    if header.kind & 0xff00 == kind::SUBSYSTEM && header.sender != own_port {
        attributes(payload.get(4..).unwrap_or_default(), |kind, value| {
            is_our_table |= kind == 1 && value.strip_suffix(&[0]) == Some(table.as_bytes());
        });
    }
    is_our_table
}

fn join(protocol: isize, groups: &[u32]) -> std::io::Result<TokioSocket> {
    let mut socket = TokioSocket::new(protocol)?;
    socket.socket_mut().bind(&SocketAddr::new(0, 0))?;
    groups.iter().try_for_each(|&group| socket.socket_mut().add_membership(group))?;
    Ok(socket)
}

/// Waits for a notification for which `is_relevant` returns true.
async fn wait(
    socket: &mut TokioSocket,
    buffer: &mut Vec<u8>,
    is_relevant: &mut impl FnMut(Header, &[u8]) -> bool,
) {
    loop {
        buffer.clear();
        let received = poll_fn(|context| socket.poll_recv(context, buffer)).await;
        // The only error of this socket is an overflow.
        let mut found = received.is_err();
        split(buffer, &mut |header, payload| found |= is_relevant(header, payload));
        if drain(socket, buffer, is_relevant) || found {
            return;
        }
    }
}

/// Reads the queued notifications. Returns whether one is relevant, or may have been lost.
fn drain(
    socket: &TokioSocket,
    buffer: &mut Vec<u8>,
    is_relevant: &mut impl FnMut(Header, &[u8]) -> bool,
) -> bool {
    let mut found = false;
    buffer.resize(RECEIVE_BUFFER, 0);
    loop {
        match rustix::net::recv(socket.socket_ref(), &mut buffer[..], RecvFlags::DONTWAIT) {
            Ok((length, _)) => split(&buffer[..length], &mut |header, payload| {
                found |= is_relevant(header, payload);
            }),
            Err(Errno::AGAIN) => return found,
            Err(Errno::INTR) => {}
            // The queue has overflowed. Later notifications arrive again.
            Err(Errno::NOBUFS) => found = true,
            Err(_) => return true,
        }
    }
}

impl WatchFilter {
    /// Returns whether a notification is about an object of the agent, or about a route that overlaps the range.
    fn matches(&self, header: Header, payload: &[u8]) -> bool {
        let has_our_index = |at| read_u32(payload, at).is_some_and(|index| self.links.contains(&index));
        let family = payload.first().copied().unwrap_or(0);
        match header.kind {
            NEWLINK | DELLINK => has_our_index(4) || has_our_name(payload.get(16..).unwrap_or_default()),
            NEWADDR | DELADDR => has_our_index(4),
            // If another program replaces a route of the agent, the kernel reports only the new one.
            NEWROUTE | DELROUTE => {
                payload.get(5) == Some(&ROUTE_PROTOCOL)
                    || header.flags & NLM_F_REPLACE != 0
                    || self.universe.is_some_and(|universe| overlaps(universe, payload))
            }
            NEWRULE | DELRULE => true,
            NEWNEIGH | DELNEIGH if family == AF_BRIDGE => has_our_index(4),
            NEWNEIGH | DELNEIGH => {
                has_our_index(4) && self.has_our_neighbour(payload.get(12..).unwrap_or_default())
            }
            NEWNETCONF => {
                let mut is_our_link = false;
                attributes(payload.get(4..).unwrap_or_default(), |kind, value| {
                    let index = read_u32(value, 0);
                    is_our_link |= kind == NETCONFA_IFINDEX
                        && index.is_some_and(|index| index == ALL_LINKS || self.links.contains(&index));
                });
                is_our_link
            }
            _ => false,
        }
    }

    /// Returns whether a neighbour is one of the agent's. Other neighbours change whenever a program scans the range.
    fn has_our_neighbour(&self, list: &[u8]) -> bool {
        let mut found = false;
        attributes(list, |kind, value| {
            if let (NDA_DST, Ok(v4)) = (kind, <[u8; 4]>::try_from(value)) {
                found |= self.neighbours.contains(&IpAddr::from(v4));
            }
        });
        found
    }
}

/// Returns whether a notification is about a route that overlaps the universe.
fn overlaps(universe: Cidr, payload: &[u8]) -> bool {
    let mut found = false;
    attributes(payload.get(12..).unwrap_or_default(), |kind, value| {
        if let (RTA_DST, Ok(v4), Some(&prefix)) = (kind, <[u8; 4]>::try_from(value), payload.get(1)) {
            found |= Cidr::new(IpAddr::from(v4), prefix).is_ok_and(|route| route.overlaps(universe));
        }
    });
    found
}

fn has_our_name(list: &[u8]) -> bool {
    let mut found = false;
    attributes(list, |kind, value| {
        if kind == IFLA_IFNAME {
            let name = std::str::from_utf8(value).unwrap_or_default().trim_end_matches('\0');
            found |= is_ours(name);
        }
    });
    found
}

#[cfg(test)]
mod tests;
