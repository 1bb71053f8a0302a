//! Lists the containers of this node with their addresses, for `weave ps`.

use std::net::IpAddr;

use weave_proto::Ipv6Range;
use weave_proto::local::status::{AllocationStatus, Status};

use super::EXPOSE;
use super::table::Table;
use crate::containers::{find, label, short_id};

/// Lists the node's address and the containers with theirs. `wanted` selects containers: see [`find`].
pub fn ps(status: &Status, wanted: &[String]) -> String {
    let mut table = Table::default();
    for (container, allocations) in containers(status, wanted) {
        for allocation in &allocations {
            let own = if container == EXPOSE { status.node.bridge_mac.clone() } else { None };
            let mac = allocation.mac.clone().or(own).unwrap_or_else(|| "-".to_owned());
            let pod = label(allocation).unwrap_or_default();
            // Name the interface only if the container has several.
            let has_several = allocations.len() > 1 && container != EXPOSE;
            let interface = if has_several { allocation.interface.as_str() } else { "" };
            let name = format!("{pod} {interface}").trim().to_owned();
            table.row([short_id(allocation), mac, both_addresses(status, allocation.address), name]);
        }
    }

    for lost in status.ipam.iter().flat_map(|ipam| &ipam.lost).filter(selection(status, wanted)) {
        let mac = lost.mac.clone().unwrap_or_else(|| "-".to_owned());
        let name = format!("{} (lost: cut off, restart it)", label(lost).unwrap_or_default());
        table.row([short_id(lost), mac, with_prefix(status, lost.address), name]);
    }
    table.to_string()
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

/// Returns the allocations that [`ps`] lists, by container.
pub fn containers<'a>(status: &'a Status, wanted: &[String]) -> Vec<(&'a str, Vec<&'a AllocationStatus>)> {
    allocations(status, wanted)
        .chunk_by(|a, b| a.container == b.container)
        .filter_map(|group| Some((group.first()?.container.as_str(), group.to_vec())))
        .collect()
}

/// Returns the allocations of [`containers`] as one list.
pub fn allocations<'a>(status: &'a Status, wanted: &[String]) -> Vec<&'a AllocationStatus> {
    let mut allocations: Vec<_> =
        status.ipam.iter().flat_map(|ipam| &ipam.allocations).filter(selection(status, wanted)).collect();
    allocations.sort_by_key(|allocation| {
        (allocation.container != EXPOSE, &allocation.container, &allocation.interface)
    });
    allocations
}
