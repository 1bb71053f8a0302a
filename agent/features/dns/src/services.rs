//! Remembers which names each namespace has, also while no container with the name runs. It has no I/O and no
//! clock.
//!
//! Such a name is a *service*. A container never gets another namespace's addresses for a service of its own
//! namespace.
//!
//! A node learns services from the table of containers. It also *announces* its own services in its listing. So a node that
//! has never seen the service run knows it, too.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_proto::containers::{ContainerRecord, ContainerTable, ServiceName};
use weave_proto::identity::DEFAULT_NAMESPACE;
use weave_proto::labels::{is_valid_name, is_valid_namespace};

use crate::namespaces::namespace_of;

/// For how many days a service is announced and kept after it was last seen. A job may run only once a month.
const LIFETIME_DAYS: u64 = 35;
/// The most services that a node announces. The rest of its listing is for containers.
const MAX_ANNOUNCED: usize = 256;
/// The most services that are kept although the table lacks them. Jobs with random names would add them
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

/// Names, each with a namespace.
type Listed<'a> = BTreeSet<(&'a str, Cow<'a, str>)>;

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

    /// Adds the services of the table, and forgets old ones. Returns whether that has changed anything.
    pub(crate) fn learn(&mut self, table: &ContainerTable, today: u64) -> bool {
        let listed = listed_services(table);
        let mut is_changed = false;
        for (name, namespace) in &listed {
            if let Some(seen) = self.get_or_insert(name, namespace) {
                is_changed |= std::mem::replace(&mut seen.in_mesh, today) != today;
            }
        }
        for container in table.local_identities() {
            let workload = container.workload_name();
            // A container that belongs to no service is its own workload.
            if workload != container.name {
                is_changed |= self.add_local(&workload, &container.namespace, today);
            }
        }
        // Until the runtimes have reported their containers, it is unknown which namespaces are in use.
        if !table.is_starting {
            is_changed |= self.forget_old(&listed, table, today);
        }
        is_changed
    }

    /// Forgets expired and surplus services. None expires while a container of its namespace runs here, and
    /// may ask for it. Returns whether any was forgotten.
    fn forget_old(&mut self, listed: &Listed<'_>, table: &ContainerTable, today: u64) -> bool {
        let absent = self.absent_by_priority(listed);
        let local_containers = table.local_identities();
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
    fn absent_by_priority(&self, listed: &Listed<'_>) -> Vec<Service<'_>> {
        let mut absent: Vec<_> = self.iter().collect();
        absent.retain(|service| !listed.contains(&(service.name, service.namespace.into())));

        let mut sizes = BTreeMap::<_, usize>::new();
        for service in &absent {
            *sizes.entry(service.namespace).or_default() += 1;
        }
        absent.sort_by_key(|service| (sizes[service.namespace], Reverse(service.seen.in_mesh)));
        absent
    }

    /// Returns the services that this node announces, the most recent first.
    pub(crate) fn announcements(&self, today: u64) -> Vec<ServiceName> {
        let mut own = BTreeSet::new();
        for Service { name, namespace, seen } in self.iter() {
            if let Some(day) = seen.on_this_node
                && !is_expired(day, today)
                // Peers refuse a listing with an invalid name, which an edited file could have.
                && is_valid_name(name)
                && is_valid_namespace(namespace)
            {
                own.insert((
                    Reverse(day),
                    ServiceName { name: name.to_owned(), namespace: namespace.to_owned() },
                ));
            }
        }
        own.into_iter().take(MAX_ANNOUNCED).map(|(_, service)| service).collect()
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

/// Returns the name and the namespace of each service that the nodes run or announce.
fn listed_services(table: &ContainerTable) -> Listed<'_> {
    let announced =
        table.services().keys().map(|service| (service.name.as_str(), service.namespace.as_str().into()));
    let running = table.names().filter_map(|(name, named)| {
        let record = named.record.as_ref().filter(|record| !is_name_of_replica(name, record))?;
        Some((name, namespace_of(record)?))
    });
    announced.chain(running).collect()
}

/// Returns whether Compose has made up the name for one container, as `shop-db-1`. No other project has such
/// a name.
fn is_name_of_replica(name: &str, record: &ContainerRecord) -> bool {
    record.identity.as_ref().is_some_and(|identity| {
        identity.name == name
            && name.starts_with(&format!("{}-{}-", identity.namespace, identity.workload_name()))
    })
}
