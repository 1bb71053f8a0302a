//! Leaves replicas that are not ready out of DNS responses, if another replica can take their place.
//!
//! | a replica that | is left out if another one |
//! |---|---|
//! | is healthy, or has an unknown health | never |
//! | is starting | is healthy |
//! | is unhealthy | is healthy, or has an unknown health |
//!
//! So the members of a cluster find each other while they wait for a quorum, when none of them is healthy. The
//! health is unknown without a health check. Such a replica may be starting too, so it must not hide those
//! that are.
//!
//! Only the responding node knows which replicas a name has for its client. So the names of a container stay in
//! its node's listing, next to a *mark* with its health: an entry without an address. A *listing* is one peer's
//! part of the directory of names.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use weave_proto::peer::directory::{CONTAINER_LEN, Listing, NameEntry};

/// Ends the names of all marks. Peers would show an entry with another ending as a DNS name.
const MARK_SUFFIX: &str = ".unhealthy";

/// The state of a container's health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// The check passes.
    Healthy,
    /// The check has not passed yet, and the runtime still waits for that.
    Starting,
    /// The check fails, or the container has got its stop signal.
    Unhealthy,
}

/// What a runtime reports about one address of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthReport {
    /// The container's full ID.
    pub container: String,
    /// Its IPv4 address.
    pub address: IpAddr,
    /// The state of its health check.
    pub health: Health,
}

/// Returns the marks for the containers that have one of the `names`. A mark thus ends with its container, and
/// never passes to the next holder of the address.
pub(crate) fn marks<'a>(
    reports: impl Iterator<Item = &'a HealthReport>,
    names: &[NameEntry],
) -> Vec<NameEntry> {
    let named = LazyCell::new(|| {
        BTreeSet::from_iter(names.iter().map(|entry| (entry.container.as_str(), entry.address)))
    });
    let mut marks = Vec::new();
    for HealthReport { container, address, health } in reports {
        if named.contains(&(container.get(..CONTAINER_LEN).unwrap_or(container), *address)) {
            marks.push(mark(*address, *health));
        }
    }
    marks
}

/// Returns the mark of the container with this address. A container's IPv6 address ends with its IPv4
/// address, so the last 32 bits identify it in both families.
fn mark(address: IpAddr, health: Health) -> NameEntry {
    let bits = match address {
        IpAddr::V4(address) => address.to_bits(),
        IpAddr::V6(address) => address.to_bits() as u32,
    };
    let state = match health {
        Health::Healthy => ".not",
        Health::Starting => ".starting",
        Health::Unhealthy => "",
    };
    NameEntry {
        name: format!("{bits:08x}{state}{MARK_SUFFIX}"),
        address: Ipv4Addr::UNSPECIFIED.into(),
        container: String::new(),
    }
}

pub(crate) fn is_mark(entry: &NameEntry) -> bool {
    entry.address.is_unspecified() && entry.name.ends_with(MARK_SUFFIX)
}

/// Returns the health of the container with this address. `None` if it is unknown.
fn health_of(address: IpAddr, listings: &[&Listing]) -> Option<Health> {
    // The names of a listing are sorted.
    [Health::Unhealthy, Health::Starting, Health::Healthy].into_iter().find(|&health| {
        let mark = mark(address, health);
        listings.iter().any(|listing| listing.entries.names.binary_search(&mark).is_ok())
    })
}

/// Returns the addresses of a name that belong in a response.
pub(crate) fn prefer_healthy(addresses: Vec<IpAddr>, listings: &[&Listing]) -> Vec<IpAddr> {
    if addresses.len() < 2 {
        return addresses;
    }
    let states = Vec::from_iter(addresses.iter().map(|&address| health_of(address, listings)));
    let has_healthy = states.contains(&Some(Health::Healthy));
    let has_unknown = states.contains(&None);
    let replicas = addresses.into_iter().zip(states).filter(|(_, health)| match health {
        Some(Health::Healthy) | None => true,
        Some(Health::Starting) => !has_healthy,
        Some(Health::Unhealthy) => !has_healthy && !has_unknown,
    });
    replicas.map(|(address, _)| address).collect()
}

#[cfg(test)]
mod tests {
    use super::Health::{Healthy, Starting, Unhealthy};
    use super::*;
    use crate::scope::tests::listing;

    /// Returns the positions of the replicas in a response. Each runs on a node of its own.
    fn response(replicas: &[Option<Health>]) -> Vec<usize> {
        let addresses =
            Vec::from_iter((1..).take(replicas.len()).map(|last| IpAddr::from([10, 32, 0, last])));
        let mut listings = Vec::new();
        for (&address, health) in addresses.iter().zip(replicas) {
            let mut node = listing(&[]);
            node.entries.names.extend(health.map(|health| mark(address, health)));
            listings.push(node);
        }
        let kept = prefer_healthy(addresses.clone(), &Vec::from_iter(&listings));
        (0..replicas.len()).filter(|&index| kept.contains(&addresses[index])).collect()
    }

    #[test]
    fn members_that_wait_for_a_quorum_find_each_other() {
        assert_eq!(response(&[Some(Unhealthy), Some(Unhealthy), Some(Starting)]), [0, 1, 2]);
        assert_eq!(response(&[Some(Starting), Some(Starting), None]), [0, 1, 2]);
    }

    #[test]
    fn replica_is_left_out_if_another_can_take_its_place() {
        assert_eq!(response(&[Some(Healthy), Some(Starting), Some(Unhealthy), None]), [0, 3]);
        assert_eq!(response(&[Some(Unhealthy), None]), [1]);
    }

    #[test]
    fn marks_keep_the_names_that_peers_read() {
        let names = [Unhealthy, Starting, Healthy].map(|health| mark([10, 32, 0, 2].into(), health).name);
        assert_eq!(names, ["0a200002.unhealthy", "0a200002.starting.unhealthy", "0a200002.not.unhealthy"]);
    }

    #[test]
    fn next_holder_of_an_address_inherits_no_mark() {
        let names = listing(&[("db", "10.32.0.2")]).entries.names;
        let count = |container: &str| {
            let report =
                HealthReport { container: container.into(), address: names[0].address, health: Unhealthy };
            marks([report].iter(), &names).len()
        };
        assert_eq!((count(&names[0].container), count("0123456789abcdef")), (1, 0));
    }
}
