//! Remembers which names each namespace has, also while no container with the name runs. It has no I/O and no
//! clock.
//!
//! Such a name is a *service*. A container never gets another namespace's addresses for a service of its own
//! namespace.
//!
//! A node learns services from the directory. It also *announces*
//! its own services in its listing, as `db.shop._service` with the address 0.0.0.0. So a node that has never
//! seen the service run knows it, too.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weave_proto::identity::{DEFAULT_NAMESPACE, Identified, IdentityTable};
use weave_proto::peer::directory::{Listing, NameEntry, is_valid_name};

use crate::namespaces::namespace_of;

const ANNOUNCEMENT_SUFFIX: &str = "._service";
/// For how many days a service is announced and kept after it was last seen. A job may run only once a month.
const LIFETIME_DAYS: u64 = 35;
/// The most services that a node announces. The rest of its listing is for containers.
const MAX_ANNOUNCED: usize = 256;
/// The most services that are kept although the directory lacks them. Jobs with random names would add them
/// without end.
const MAX_ABSENT: usize = 10_000;

/// When a service was last seen, in days since 1970. With so coarse a time, the file rarely changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LastSeen {
    in_mesh: u64,
    on_this_node: Option<u64>,
}

/// The known services, by name and then by namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Services(BTreeMap<String, BTreeMap<String, LastSeen>>);

/// A service, as [`Services::iter`] lists it.
struct Service<'a> {
    name: &'a str,
    namespace: &'a str,
    seen: LastSeen,
}

/// Returns whether an entry is the announcement of a service or the mark with a container's health, and so no
/// DNS name. Both are among the names, because the released format of a listing has no field for them.
pub fn is_metadata(entry: &NameEntry) -> bool {
    announced_service(entry).is_some() || crate::health::is_mark(entry)
}

pub(crate) fn announcement_name(name: &str, namespace: &str) -> String {
    format!("{name}.{namespace}{ANNOUNCEMENT_SUFFIX}")
}

/// Returns the entry for an [`announcement_name`]. It has neither an address nor a container.
fn announcement(name: String) -> NameEntry {
    NameEntry { name, address: Ipv4Addr::UNSPECIFIED.into(), container: String::new() }
}

/// Returns the name and the namespace that an entry announces.
fn announced_service(entry: &NameEntry) -> Option<(&str, &str)> {
    if !entry.address.is_unspecified() {
        return None;
    }
    entry.name.strip_suffix(ANNOUNCEMENT_SUFFIX)?.rsplit_once('.')
}

impl Services {
    pub(crate) fn contains(&self, name: &str, namespace: &str) -> bool {
        self.0.get(name).is_some_and(|namespaces| namespaces.contains_key(namespace))
    }

    /// Returns how many namespaces have a service with this name.
    pub(crate) fn namespace_count(&self, name: &str) -> usize {
        self.0.get(name).map_or(0, BTreeMap::len)
    }

    /// Notes a service that this node runs. Returns whether that has changed anything.
    pub(crate) fn add_local(&mut self, name: &str, namespace: &str, today: u64) -> bool {
        let now = LastSeen { in_mesh: today, on_this_node: Some(today) };
        let Some(seen) = self.get_or_insert(&name.to_ascii_lowercase(), namespace) else { return false };
        std::mem::replace(seen, now) != now
    }

    /// Returns the times of a service, which is added if it is new. `None` if it cannot be a service.
    fn get_or_insert(&mut self, name: &str, namespace: &str) -> Option<&mut LastSeen> {
        if namespace == DEFAULT_NAMESPACE || !is_valid_name(name) {
            return None;
        }
        let namespaces = self.0.entry(name.to_owned()).or_default();
        Some(namespaces.entry(namespace.to_owned()).or_default())
    }

    /// Adds the services of the directory, and forgets old ones. Returns whether that has changed anything.
    pub(crate) fn learn(&mut self, listings: &[&Listing], identities: &IdentityTable, today: u64) -> bool {
        let listed = listed_services(listings, identities);
        let mut is_changed = false;
        for (name, namespace) in &listed {
            if let Some(seen) = self.get_or_insert(name, namespace) {
                is_changed |= std::mem::replace(&mut seen.in_mesh, today) != today;
            }
        }
        for container in identities.local.values().flatten() {
            let workload = container.workload_name();
            // A container that belongs to no service is its own workload.
            if workload != container.name {
                is_changed |= self.add_local(&workload, &container.namespace, today);
            }
        }
        // Until the runtimes have reported their containers, it is unknown which namespaces are in use.
        if !identities.is_starting {
            is_changed |= self.forget_old(&listed, identities, today);
        }
        is_changed
    }

    /// Forgets expired and surplus services. None expires while a container of its namespace runs here, and
    /// may ask for it. Returns whether any was forgotten.
    fn forget_old(
        &mut self,
        listed: &BTreeSet<(&str, String)>,
        identities: &IdentityTable,
        today: u64,
    ) -> bool {
        let absent = self.absent_by_priority(listed);
        let local_containers = identities.local.values().flatten();
        let in_use: BTreeSet<_> = local_containers.map(|container| container.namespace.as_str()).collect();
        let mut old = Vec::new();
        for (index, Service { name, namespace, seen }) in absent.into_iter().enumerate() {
            let is_surplus = index >= MAX_ABSENT;
            let is_unused = is_expired(seen.in_mesh, today) && !in_use.contains(namespace);
            if is_surplus || is_unused {
                old.push((name.to_owned(), namespace.to_owned()));
            }
        }

        for (name, namespace) in &old {
            if let Some(namespaces) = self.0.get_mut(name) {
                namespaces.remove(namespace);
            }
        }
        self.0.retain(|_, namespaces| !namespaces.is_empty());
        !old.is_empty()
    }

    /// Returns the services that are not `listed`, first those that are most worth keeping. Small namespaces
    /// come first, so a namespace with many random names displaces only its own.
    fn absent_by_priority(&self, listed: &BTreeSet<(&str, String)>) -> Vec<Service<'_>> {
        let mut absent: Vec<_> = self.iter().collect();
        absent.retain(|service| !listed.contains(&(service.name, service.namespace.to_owned())));

        let mut sizes = BTreeMap::<_, usize>::new();
        for service in &absent {
            *sizes.entry(service.namespace).or_default() += 1;
        }
        absent.sort_by_key(|service| (sizes[service.namespace], Reverse(service.seen.in_mesh)));
        absent
    }

    /// Returns the entries that announce this node's services, the most recent first.
    pub(crate) fn announcements(&self, today: u64) -> Vec<NameEntry> {
        let mut names = BTreeSet::new();
        for Service { name, namespace, seen } in self.iter() {
            if let Some(day) = seen.on_this_node
                && !is_expired(day, today)
            {
                let announced = announcement_name(name, namespace);
                if is_valid_name(&announced) {
                    names.insert((Reverse(day), announced));
                }
            }
        }
        names.into_iter().take(MAX_ANNOUNCED).map(|(_, name)| announcement(name)).collect()
    }

    fn iter(&self) -> impl Iterator<Item = Service<'_>> {
        self.0.iter().flat_map(|(name, namespaces)| {
            namespaces.iter().map(|(namespace, &seen)| Service { name, namespace, seen })
        })
    }
}

const fn is_expired(day: u64, today: u64) -> bool {
    today.saturating_sub(day) > LIFETIME_DAYS
}

/// Returns the name and the namespace of each service that the listings have or announce.
fn listed_services<'a>(listings: &[&'a Listing], identities: &IdentityTable) -> BTreeSet<(&'a str, String)> {
    let mut services = BTreeSet::new();
    for Listing { entries, .. } in listings {
        for entry in &entries.names {
            if let Some((name, namespace)) = announced_service(entry) {
                services.insert((name, namespace.to_owned()));
            } else if !is_name_of_replica(entry, identities)
                && let Some(namespace) = namespace_of(entry, entries, identities)
            {
                services.insert((entry.name.as_str(), namespace));
            }
        }
    }
    services
}

/// Returns whether Compose has made up the name for one container, as `shop-db-1`. No other project has such
/// a name.
fn is_name_of_replica(entry: &NameEntry, identities: &IdentityTable) -> bool {
    let Identified::Known(identity) = identities.of(entry.address) else { return false };
    identity.name == entry.name
        && entry.name.starts_with(&format!("{}-{}-", identity.namespace, identity.workload_name()))
}
