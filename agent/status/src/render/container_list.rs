//! Lists the containers of this node with their addresses, for `weave ps`.

use std::net::IpAddr;

use weave_proto::Ipv6Range;
use weave_proto::local::cni::PortMapping;
use weave_proto::local::status::{AllocationStatus, Status};
use weave_proto::networks::Network;

use super::EXPOSE;
use super::table::Table;
use crate::containers::{display_name, find, label, short_id};

/// Stands in the table for an unknown MAC address.
const NO_MAC: &str = "-";
/// Marks a container whose address belongs to another peer now.
const LOST: &str = "(lost: cut off, restart it)";

/// Lists the node's address and the containers with theirs. `wanted` selects containers as in [`find`]. If it
/// is empty, all are listed.
pub fn ps(status: &Status, wanted: &[String]) -> String {
    let mut table = Table::default();
    for (container, allocations) in containers(status, wanted) {
        // Name the interface only if the container has several.
        let names_interface = allocations.len() > 1 && container != EXPOSE;
        for allocation in allocations {
            let mut name = label(allocation).unwrap_or_default();
            if names_interface {
                name = format!("{name} {}", allocation.interface);
            }
            let mac = mac_of(status, allocation).unwrap_or(NO_MAC).to_owned();
            let addresses = both_addresses(status, allocation.address);
            table.row([
                short_id(allocation),
                mac,
                addresses,
                name.trim().to_owned(),
                ports_text(&allocation.host_ports),
            ]);
        }
    }

    // The address of a lost container belongs to another peer now.
    for lost in status.ipam.iter().flat_map(|ipam| &ipam.lost).filter(selection(status, wanted)) {
        let mac = lost.mac.as_deref().unwrap_or(NO_MAC).to_owned();
        let name = format!("{} {LOST}", label(lost).unwrap_or_default());
        table.row([short_id(lost), mac, with_prefix(status, lost.address), name]);
    }
    table.to_string()
}

/// Like [`ps`], for a terminal: with a header, and with the names that the other commands print.
pub fn ps_table(status: &Status, wanted: &[String]) -> Table {
    let mut table = Table::default();
    table.row(["NAME", "ADDRESS", "INTERFACE", "ID", "NETWORKS", "PORTS"].map(str::to_owned));
    for allocation in allocations(status, wanted) {
        let (name, interface) = if allocation.container == EXPOSE {
            ("(this node)".to_owned(), &status.node.bridge)
        } else {
            (display_name(allocation), &allocation.interface)
        };
        let interface = match allocation.other_interfaces.as_slice() {
            [] => interface.clone(),
            others => format!("{interface} (second network: {})", others.join(",")),
        };
        table.row([
            name,
            both_addresses(status, allocation.address),
            interface,
            short_id(allocation),
            networks_text(&allocation.networks),
            ports_text(&allocation.host_ports),
        ]);
    }
    for lost in status.ipam.iter().flat_map(|ipam| &ipam.lost).filter(selection(status, wanted)) {
        let address = format!("{} {LOST}", with_prefix(status, lost.address));
        table.row([display_name(lost), address, lost.interface.clone(), short_id(lost)]);
    }
    table
}

/// Returns the names of networks, without blanks between them. An internal one has the suffix `(internal)`.
pub fn networks_text(networks: &[Network]) -> String {
    if networks.is_empty() {
        return "-".to_owned();
    }
    let text = |it: &Network| if it.is_internal { format!("{}(internal)", it.name) } else { it.name.clone() };
    Vec::from_iter(networks.iter().map(text)).join(",")
}

/// Returns host ports in the notation of `docker ps`, without blanks.
pub fn ports_text(mappings: &[PortMapping]) -> String {
    Vec::from_iter(mappings.iter().map(ToString::to_string)).join(",")
}

/// Returns the MAC address of an allocation. The node's own address is on the bridge, and has that one's.
fn mac_of<'a>(status: &'a Status, allocation: &'a AllocationStatus) -> Option<&'a str> {
    match &allocation.mac {
        Some(mac) => Some(mac),
        None if allocation.container == EXPOSE => status.node.bridge_mac.as_deref(),
        None => None,
    }
}

/// Returns an address as [`with_prefix`] does, and the IPv6 address that belongs to it.
fn both_addresses(status: &Status, address: IpAddr) -> String {
    let ipv4 = with_prefix(status, address);
    if let Some(cidr) = status.node.ipv6_range
        && let Ok(range) = Ipv6Range::try_from(cidr)
        && let Some(ipv6) = range.address(address)
    {
        return format!("{ipv4} {ipv6}/{}", range.cidr().prefix());
    }
    ipv4
}

/// Returns a filter for the allocations of the `wanted` containers, or for all if none is named.
fn selection(status: &Status, wanted: &[String]) -> impl Fn(&&AllocationStatus) -> bool {
    let found: Vec<_> = wanted.iter().flat_map(|name| find(status, name)).collect();
    move |allocation| wanted.is_empty() || found.contains(&allocation.container.as_str())
}

/// Returns the address with the prefix length of the range, as Weave Net printed it.
pub fn with_prefix(status: &Status, address: IpAddr) -> String {
    let Some(ipam) = &status.ipam else { return address.to_string() };
    format!("{address}/{}", ipam.range.prefix())
}

/// Returns the allocations of the `wanted` containers, grouped by their IDs. Lost ones are left out.
pub fn containers<'a>(status: &'a Status, wanted: &[String]) -> Vec<(&'a str, Vec<&'a AllocationStatus>)> {
    let mut containers = Vec::new();
    for group in allocations(status, wanted).chunk_by(|a, b| a.container == b.container) {
        containers.push((group[0].container.as_str(), group.to_vec()));
    }
    containers
}

/// Returns the allocations of [`containers`] as one list. The node's own address comes first.
pub fn allocations<'a>(status: &'a Status, wanted: &[String]) -> Vec<&'a AllocationStatus> {
    let mut allocations: Vec<_> =
        status.ipam.iter().flat_map(|ipam| &ipam.allocations).filter(selection(status, wanted)).collect();
    allocations.sort_by_key(|allocation| {
        (allocation.container != EXPOSE, &allocation.container, &allocation.interface)
    });
    allocations
}
