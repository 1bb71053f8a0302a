//! Finds the limits of the kernel that are nearly used up, and the pods that use them.
//!
//! All pods of a node share these limits, and the kernel gives no pod a share of its own. Most functions here
//! block: they read the whole table of tracked connections, which can take seconds.

mod reassembly;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use weave_kernel::Netlink;
use weave_kernel::conntrack::{self, Tuple};
use weave_nftables::IpFamily;

pub use self::reassembly::ReassemblyTimeouts;
use super::sysctl::Sysctls;
use super::{listings, proc_net, raw};
use crate::firewall::FIRST_CLIENT_PORT;

/// How many ephemeral source ports masquerading has for one destination.
const MASQUERADE_PORTS: u64 = (1 << 16) - FIRST_CLIENT_PORT as u64;
/// The kernel's default for `gc_thresh3`. Only the machine's first network namespace shows the real value.
const DEFAULT_MAX_NEIGHBOURS: u64 = 1024;
/// Limits the memory for counting destinations. The kernel lists connections in random order, so a
/// destination with tens of thousands of them is among the first ones.
const MAX_COUNTED_DESTINATIONS: usize = 4096;

/// A limit that is nearly used up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shortage {
    /// The table of tracked connections.
    Connections {
        /// The size of the table.
        max: u64,
    },
    /// The node's source ports for connections of pods to this destination outside the overlay.
    MasqueradePorts(SocketAddr),
    /// The table of neighbours. It holds the addresses for which the kernel waits for an answer by ARP or
    /// neighbour discovery.
    Neighbours(BTreeSet<IpAddr>),
    /// The memory for IPv4 fragments that wait for the rest of their packet.
    Fragments,
    /// The memory for IPv6 fragments. It may be full: see [`ReassemblyTimeouts`].
    Ipv6Fragments,
}

/// The percentage of each limit from which it counts as nearly used up.
#[derive(Debug, Clone, Copy)]
pub struct Thresholds {
    /// For [`Shortage::Connections`].
    pub connections: u64,
    /// For [`Shortage::MasqueradePorts`].
    pub masquerade_ports: u64,
    /// For [`Shortage::Neighbours`].
    pub neighbours: u64,
    /// For [`Shortage::Fragments`].
    pub fragments: u64,
}

/// One of the [`Thresholds`].
#[derive(Clone, Copy)]
struct Percent(u64);

/// How much of a limit is used.
struct Usage {
    used: u64,
    max: u64,
}

impl Percent {
    const fn is_reached_by(self, usage: Usage) -> bool {
        usage.max > 0 && usage.used * 100 >= usage.max * self.0
    }
}

/// Returns the limits whose use has reached their threshold. `sysctl_root` is the directory of the
/// kernel's settings. The list has an error for each table that cannot be listed, so that this does not hide
/// the other limits. Unreadable settings and statistics are only logged, because a healthy host may hide them.
pub fn shortages(sysctl_root: &Path, thresholds: Thresholds) -> Vec<io::Result<Shortage>> {
    let sysctls = Sysctls::new(sysctl_root);
    // The kernel lacks this setting until it tracks connections.
    let connections = read_number_or_log(&sysctls, "net/netfilter/nf_conntrack_count").unwrap_or(0);
    let checks = [
        Ok(connection_shortage(&sysctls, connections, Percent(thresholds.connections))),
        port_shortage(connections, Percent(thresholds.masquerade_ports)),
        neighbour_shortage(&sysctls, IpFamily::V4, connections, Percent(thresholds.neighbours)),
        neighbour_shortage(&sysctls, IpFamily::V6, connections, Percent(thresholds.neighbours)),
        Ok(fragment_shortage(&sysctls, Percent(thresholds.fragments))),
    ];
    checks.into_iter().filter_map(Result::transpose).collect()
}

/// Checks the table of tracked connections. `None` also if the kernel does not show its size.
fn connection_shortage(sysctls: &Sysctls, connections: u64, threshold: Percent) -> Option<Shortage> {
    let max = read_number_or_log(sysctls, "net/netfilter/nf_conntrack_max")?;
    threshold.is_reached_by(Usage { used: connections, max }).then_some(Shortage::Connections { max })
}

/// Checks the source ports for masquerading. Each has a tracked connection, so the slow listing is skipped if
/// there are few `connections`.
fn port_shortage(connections: u64, threshold: Percent) -> io::Result<Option<Shortage>> {
    if !threshold.is_reached_by(Usage { used: connections, max: MASQUERADE_PORTS }) {
        return Ok(None);
    }
    let Some((destination, ports)) = busiest_masqueraded_destination()? else { return Ok(None) };
    if !threshold.is_reached_by(Usage { used: ports, max: MASQUERADE_PORTS }) {
        return Ok(None);
    }
    Ok(Some(Shortage::MasqueradePorts(destination)))
}

/// Checks one family's table of neighbours. Each address that a pod tries has a tracked connection, so the
/// slow listing is skipped if there are few `connections`.
fn neighbour_shortage(
    sysctls: &Sysctls,
    family: IpFamily,
    connections: u64,
    threshold: Percent,
) -> io::Result<Option<Shortage>> {
    let limit = match family {
        IpFamily::V4 => "net/ipv4/neigh/default/gc_thresh3",
        IpFamily::V6 => "net/ipv6/neigh/default/gc_thresh3",
    };
    // The neighbours of other network namespaces fill the same table, and cannot be listed here. Half of it
    // is left to them.
    let max = read_number_or_log(sysctls, limit).unwrap_or(DEFAULT_MAX_NEIGHBOURS) / 2;
    if !threshold.is_reached_by(Usage { used: connections, max }) {
        return Ok(None);
    }
    let unresolved = unresolved_neighbours(family)?;
    if !threshold.is_reached_by(Usage { used: unresolved.len() as u64, max }) {
        return Ok(None);
    }
    Ok(Some(Shortage::Neighbours(unresolved)))
}

/// Checks the memory for IPv4 fragments. `None` also if the kernel does not show it.
fn fragment_shortage(sysctls: &Sysctls, threshold: Percent) -> Option<Shortage> {
    let max = read_number_or_log(sysctls, "net/ipv4/ipfrag_high_thresh")?;
    let used = fragment_memory().unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot read the memory of IPv4 fragments");
        None
    })?;
    threshold.is_reached_by(Usage { used, max }).then_some(Shortage::Fragments)
}

fn read_number_or_log(sysctls: &Sysctls, key: &str) -> Option<u64> {
    read_number(sysctls, key).unwrap_or_else(|error| {
        tracing::debug!(%error, key, "cannot read a kernel setting");
        None
    })
}

/// Reads a numeric setting. `None` if the kernel lacks it.
fn read_number(sysctls: &Sysctls, key: &str) -> io::Result<Option<u64>> {
    sysctls.read(key)?.as_deref().map(parse_number).transpose()
}

fn parse_number(text: &str) -> io::Result<u64> {
    text.trim().parse().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns the destination with the most connections whose source the node has translated to an ephemeral
/// port, and their number.
fn busiest_masqueraded_destination() -> io::Result<Option<(SocketAddr, u64)>> {
    let mut counts: BTreeMap<(SocketAddr, u8), u64> = BTreeMap::new();
    conntrack::for_each_connection(&Netlink::open(NETLINK_NETFILTER)?, |original, replies| {
        let is_translated =
            replies.destination != original.source && replies.destination_port >= FIRST_CLIENT_PORT;
        let key = (source(replies), replies.protocol);
        let has_room = counts.len() < MAX_COUNTED_DESTINATIONS || counts.contains_key(&key);
        if is_translated && has_room {
            *counts.entry(key).or_default() += 1;
        }
    })?;
    let busiest = counts.into_iter().max_by_key(|&(_, count)| count);
    Ok(busiest.map(|((destination, _protocol), count)| (destination, count)))
}

const fn source(tuple: Tuple) -> SocketAddr {
    SocketAddr::new(tuple.source, tuple.source_port)
}

/// Returns the addresses whose MAC address the kernel is still asking for. When the table of neighbours is
/// full, the kernel can remove other entries, but not these.
fn unresolved_neighbours(family: IpFamily) -> io::Result<BTreeSet<IpAddr>> {
    let rtnetlink = Netlink::open(NETLINK_ROUTE)?;
    let listed = rtnetlink.list_with("neighbours", listings::list_neighbours(family), |_, payload| {
        if !raw::is_unresolved_neighbour(payload) {
            return None;
        }
        raw::destination(payload)
    });
    Ok(listed.map_err(io::Error::other)?.into_iter().collect())
}

/// Returns the bytes of waiting IPv4 fragments, from a line such as `FRAG: inuse 2 memory 4608`.
fn fragment_memory() -> io::Result<Option<u64>> {
    let Some(statistics) = proc_net::read("sockstat")? else { return Ok(None) };
    let Some(line) = statistics.lines().find(|line| line.starts_with("FRAG:")) else { return Ok(None) };
    line.split_whitespace().next_back().map(parse_number).transpose()
}
