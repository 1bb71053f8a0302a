//! Finds the limits of the kernel that are nearly used up, and the pods that use them.
//!
//! All pods of a node share these limits, and the kernel gives no pod a share of its own. Most functions here
//! block: they read the whole table of tracked connections, which can take seconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use weave_kernel::Netlink;
use weave_kernel::conntrack::{self, Tuple};
use weave_nftables::IpFamily;
use weave_proto::Ipv6Range;
use weave_proto::ipv6::to_ipv4;
use weave_proto::local::cni::PodPort;

use super::sysctl::Sysctls;
use super::{listings, raw};
use crate::firewall::{FIRST_CLIENT_PORT, dynamic_sets};

/// How many ephemeral source ports masquerading has for one destination.
const MASQUERADE_PORTS: u64 = (1 << 16) - FIRST_CLIENT_PORT as u64;
/// The kernel's default for `gc_thresh3`. Only the machine's first network namespace shows the real value.
const DEFAULT_MAX_NEIGHBOURS: u64 = 1024;
/// Limits the memory for counting destinations. The kernel lists connections in random order, so a
/// destination with tens of thousands of them is among the first ones.
const MAX_COUNTED_DESTINATIONS: usize = 4096;
/// How long the kernel keeps the fragments of an incomplete IPv6 packet, by default.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(60);
/// So many incomplete IPv6 packets can fill the kernel's default of 4 MiB. One of 64 KiB occupies about 100
/// KiB.
const MIN_INCOMPLETE_PACKETS: u64 = 40;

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

/// Counts the IPv6 packets whose reassembly has timed out recently. The kernel shows neither the memory that
/// connection tracking uses for IPv6 fragments, nor the fragments that it drops for lack of memory.
#[derive(Debug, Default)]
pub struct ReassemblyTimeouts {
    /// The kernel's counter at each check, the oldest first.
    readings: VecDeque<(Instant, u64)>,
}

impl ReassemblyTimeouts {
    /// Reads the kernel's counter. Returns a shortage if the incomplete packets of the last minute could fill
    /// the memory.
    pub fn check(&mut self, now: Instant) -> Option<Shortage> {
        // The file is missing if the kernel has no IPv6.
        let statistics = std::fs::read_to_string("/proc/thread-self/net/snmp6").ok()?;
        let count = statistics.lines().find_map(|line| line.strip_prefix("Ip6ReasmTimeout"))?;
        let count = count.trim().parse().ok()?;

        let recent = self.add(count, now);
        if recent >= MIN_INCOMPLETE_PACKETS { Some(Shortage::Ipv6Fragments) } else { None }
    }

    /// Stores a reading. Returns by how much the counter has risen within [`REASSEMBLY_TIMEOUT`].
    fn add(&mut self, count: u64, now: Instant) -> u64 {
        self.readings.push_back((now, count));
        while self.readings.get(1).is_some_and(|&(at, _)| at + REASSEMBLY_TIMEOUT <= now) {
            self.readings.pop_front();
        }
        self.readings.front().map_or(0, |&(_, earlier)| count.saturating_sub(earlier))
    }
}

/// Returns the limits of which at least `percent` per cent are used. `sysctl_root` is the directory of the
/// kernel's settings. The list has an error for each limit that cannot be checked, so that this does not hide
/// the others.
pub fn shortages(sysctl_root: &Path, percent: u64) -> Vec<io::Result<Shortage>> {
    let sysctls = Sysctls::new(sysctl_root);
    // The kernel lacks this setting until it tracks connections.
    let connections = read_number(&sysctls, "net/netfilter/nf_conntrack_count").unwrap_or(0);
    let checks = [
        Ok(connection_shortage(&sysctls, connections, percent)),
        port_shortage(connections, percent),
        neighbour_shortage(&sysctls, IpFamily::V4, connections, percent),
        neighbour_shortage(&sysctls, IpFamily::V6, connections, percent),
        Ok(fragment_shortage(&sysctls, percent)),
    ];
    checks.into_iter().filter_map(Result::transpose).collect()
}

/// Checks the table of tracked connections. `None` also if the kernel does not show its size.
fn connection_shortage(sysctls: &Sysctls, connections: u64, percent: u64) -> Option<Shortage> {
    let max = read_number(sysctls, "net/netfilter/nf_conntrack_max")?;
    is_nearly_full(connections, max, percent).then_some(Shortage::Connections { max })
}

/// Checks the source ports for masquerading. Each has a tracked connection, so the slow listing is skipped if
/// there are few `connections`.
fn port_shortage(connections: u64, percent: u64) -> io::Result<Option<Shortage>> {
    if !is_nearly_full(connections, MASQUERADE_PORTS, percent) {
        return Ok(None);
    }
    let Some((destination, ports)) = busiest_masqueraded_destination()? else { return Ok(None) };
    Ok(is_nearly_full(ports, MASQUERADE_PORTS, percent).then_some(Shortage::MasqueradePorts(destination)))
}

/// Checks one family's table of neighbours. Each address that a pod tries has a tracked connection, so the
/// slow listing is skipped if there are few `connections`.
fn neighbour_shortage(
    sysctls: &Sysctls,
    family: IpFamily,
    connections: u64,
    percent: u64,
) -> io::Result<Option<Shortage>> {
    let limit = match family {
        IpFamily::V4 => "net/ipv4/neigh/default/gc_thresh3",
        IpFamily::V6 => "net/ipv6/neigh/default/gc_thresh3",
    };
    // The neighbours of other network namespaces fill the same table, and cannot be listed here. Half of it
    // is left to them.
    let max = read_number(sysctls, limit).unwrap_or(DEFAULT_MAX_NEIGHBOURS) / 2;
    if !is_nearly_full(connections, max, percent) {
        return Ok(None);
    }
    let unresolved = unresolved_neighbours(family)?;
    Ok(is_nearly_full(unresolved.len() as u64, max, percent).then_some(Shortage::Neighbours(unresolved)))
}

/// Checks the memory for IPv4 fragments. `None` also if the kernel does not show it.
fn fragment_shortage(sysctls: &Sysctls, percent: u64) -> Option<Shortage> {
    let max = read_number(sysctls, "net/ipv4/ipfrag_high_thresh")?;
    is_nearly_full(fragment_memory().unwrap_or(0), max, percent).then_some(Shortage::Fragments)
}

/// Returns `None` if the setting is missing or unreadable. It only serves a warning, so each caller has a fallback.
fn read_number(sysctls: &Sysctls, key: &str) -> Option<u64> {
    let Ok(Some(value)) = sysctls.read(key) else { return None };
    value.parse().ok()
}

const fn is_nearly_full(used: u64, max: u64, percent: u64) -> bool {
    max > 0 && used * 100 >= max * percent
}

impl Shortage {
    /// Returns the pod that uses the most of the limit, if it uses at least a tenth. The kernel does not show
    /// whose fragments wait, so for them the result is each pod that has sent fragments recently.
    ///
    /// # Errors
    /// Returns an error if the kernel does not list its connections, or the guard's set.
    pub fn users(&self, pods: &[PodPort], ipv6: Option<Ipv6Range>) -> io::Result<Vec<PodPort>> {
        let netfilter = Netlink::open(NETLINK_NETFILTER)?;
        let busiest = match self {
            Self::Connections { .. } => busiest_pod(&netfilter, pods, ipv6, &|_| true)?,
            Self::MasqueradePorts(destination) => {
                busiest_pod(&netfilter, pods, ipv6, &|replies| source(replies) == *destination)?
            }
            Self::Neighbours(unresolved) => {
                busiest_pod(&netfilter, pods, ipv6, &|replies| unresolved.contains(&replies.source))?
            }
            Self::Fragments | Self::Ipv6Fragments => return fragmenting_pods(&netfilter, pods),
        };
        Ok(busiest.into_iter().cloned().collect())
    }
}

/// Returns the pods that have sent fragments recently.
fn fragmenting_pods(netfilter: &Netlink, pods: &[PodPort]) -> io::Result<Vec<PodPort>> {
    let ports = dynamic_sets::fragmenting_ports(netfilter).map_err(io::Error::other)?;
    Ok(pods.iter().filter(|pod| ports.contains(&pod.host_interface)).cloned().collect())
}

/// Returns the pod with the most connections, if it has more than a tenth of them. Only connections whose
/// reply tuple `is_relevant` accepts are considered. A connection between two of the pods counts for the
/// client.
fn busiest_pod<'a>(
    netfilter: &Netlink,
    pods: &'a [PodPort],
    ipv6: Option<Ipv6Range>,
    is_relevant: &dyn Fn(Tuple) -> bool,
) -> io::Result<Option<&'a PodPort>> {
    let mut by_pod: BTreeMap<IpAddr, u64> = pods.iter().map(|pod| (pod.address, 0)).collect();
    let mut total = 0;
    conntrack::for_each_connection(netfilter, |original, replies| {
        if !is_relevant(replies) {
            return;
        }
        total += 1;
        let client = to_ipv4(ipv6, original.source);
        let server = to_ipv4(ipv6, replies.source);
        let user = if by_pod.contains_key(&client) { client } else { server };
        by_pod.entry(user).and_modify(|count| *count += 1);
    })?;

    let busiest = pods.iter().max_by_key(|pod| by_pod[&pod.address]);
    Ok(busiest.filter(|pod| by_pod[&pod.address] * 10 > total))
}

/// Returns the destination with the most connections whose source the node has translated to an ephemeral
/// port, and their number.
fn busiest_masqueraded_destination() -> io::Result<Option<(SocketAddr, u64)>> {
    let mut counts: BTreeMap<(SocketAddr, u8), u64> = BTreeMap::new();
    conntrack::for_each_connection(&Netlink::open(NETLINK_NETFILTER)?, |original, replies| {
        let is_translated =
            replies.destination != original.source && replies.destination_port >= FIRST_CLIENT_PORT;
        let key = (source(replies), replies.protocol);
        if is_translated && (counts.len() < MAX_COUNTED_DESTINATIONS || counts.contains_key(&key)) {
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
    let route = Netlink::open(NETLINK_ROUTE)?;
    let listed = route.list_with("neighbours", listings::list_neighbours(family), |_, payload| {
        if !raw::is_unresolved_neighbour(payload) {
            return None;
        }
        raw::destination(payload)
    });
    Ok(listed.map_err(io::Error::other)?.into_iter().collect())
}

/// Returns the bytes of waiting IPv4 fragments, from a line such as `FRAG: inuse 2 memory 4608`.
fn fragment_memory() -> Option<u64> {
    let statistics = std::fs::read_to_string("/proc/thread-self/net/sockstat").ok()?;
    let line = statistics.lines().find(|line| line.starts_with("FRAG:"))?;
    line.split(' ').next_back()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_count_for_one_minute() {
        let (mut timeouts, start) = (ReassemblyTimeouts::default(), Instant::now());
        let readings = [(0, 500), (30, 520), (60, 550), (90, 550), (120, 550)];
        let recent =
            readings.map(|(seconds, count)| timeouts.add(count, start + Duration::from_secs(seconds)));
        assert_eq!(recent, [0, 20, 50, 30, 0]);
    }
}
