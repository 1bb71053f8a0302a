//! Keeps the known [services](crate::services) up to date, in memory and in a file.
//!
//! The registry also has what the container runtime reports about this node's services: the
//! [health] of their replicas. A *listing* is one peer's part of
//! the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep;
use weave_os::time::unix_time;
use weave_proto::identity::IdentityTable;
use weave_proto::peer::directory::{Directory, MAX_NAMES, NameEntry};
use weave_reporting::notes::Notes;
use weave_state_files::data_dir::{DNS_SERVICES, json};
use weave_state_files::saved::Saved;

use crate::health::{self, HealthReport};
use crate::services::Services;

/// The minimum interval between two writes, and the time until a failed one is repeated.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// How often an unchanged directory is read, so that running services do not expire.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after reading the directory is so many times as long as the reading. That bounds the load in a
/// large mesh.
const PAUSE_FACTOR: u32 = 50;
/// The longest pause. A reading also seems long if the agent was suspended during it.
const MAX_PAUSE: Duration = Duration::from_secs(5);
const SECONDS_PER_DAY: u64 = 24 * 3600;

/// The services of all namespaces. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ServiceRegistry {
    services: watch::Sender<Services>,
    allowed_outside: watch::Sender<BTreeSet<IpAddr>>,
    /// The health of this node's containers, by the name of their runtime.
    health: watch::Sender<BTreeMap<&'static str, Vec<HealthReport>>>,
    saved: Saved<Services>,
}

impl ServiceRegistry {
    /// Reads the services of the last run.
    pub fn open(data_dir: &Path, notes: &Notes) -> Self {
        let file = DNS_SERVICES.at(data_dir).reporting_to(notes);
        // The status names a damaged file, and the services are learnt again.
        let services = watch::Sender::new(file.load(json).unwrap_or_default());
        Self {
            saved: Saved::new(file, &services),
            services,
            allowed_outside: watch::Sender::default(),
            health: watch::Sender::default(),
        }
    }

    /// Replaces the containers of internal networks that a policy lets out. Only these may resolve outside names.
    pub fn set_allowed_outside(&self, addresses: BTreeSet<IpAddr>) {
        self.allowed_outside.send_replace(addresses);
    }

    pub(crate) fn is_allowed_outside(&self, client: IpAddr) -> bool {
        self.allowed_outside.borrow().contains(&client)
    }

    /// Adds the marks with the containers' health and then the announcements of services to the names of this
    /// node's listing, as far as that has room.
    pub fn announce_in(&self, names: &mut Vec<NameEntry>) {
        let mut added = health::marks(self.health.borrow().values().flatten(), names);
        added.extend(self.known().announcements(today()));
        added.truncate(MAX_NAMES.saturating_sub(names.len()));
        names.append(&mut added);
        names.sort_unstable();
    }

    /// Replaces what a runtime has reported about the health of its containers.
    pub fn set_health(&self, runtime: &'static str, reports: Vec<HealthReport>) {
        self.health.send_if_modified(|all| {
            let current = all.entry(runtime).or_default();
            let is_changed = *current != reports;
            *current = reports;
            is_changed
        });
    }

    /// Returns a receiver that reports each later change of a container's health.
    pub fn subscribe_to_health(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.health.subscribe()
    }

    /// Returns a receiver that reports each later change of the services.
    pub fn subscribe(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.services.subscribe()
    }

    pub(crate) fn known(&self) -> watch::Ref<'_, Services> {
        self.services.borrow()
    }

    /// Learns the services of the directory whenever it or the identities change. Never returns.
    pub(crate) async fn learn(
        &self,
        mut directory: watch::Receiver<Directory>,
        mut identities: watch::Receiver<IdentityTable>,
    ) {
        loop {
            let started = Instant::now();
            // `Server::look_up` also locks the directory, the identities and the services in this order.
            self.learn_once(&directory.borrow_and_update(), &identities.borrow_and_update());
            let pause = started.elapsed().saturating_mul(PAUSE_FACTOR).min(MAX_PAUSE);
            sleep(pause).await;

            tokio::select! {
                Ok(()) = directory.changed() => {}
                Ok(()) = identities.changed() => {}
                () = sleep(REFRESH_INTERVAL) => {}
            }
        }
    }

    fn learn_once(&self, directory: &Directory, identities: &IdentityTable) {
        let listings: Vec<_> = directory.values().map(|peer| peer.listing.as_ref()).collect();
        self.services.send_if_modified(|services| services.learn(&listings, identities, today()));
    }

    /// Saves the services after each change. Never returns.
    pub(crate) async fn keep_saved(&self) {
        self.saved.clone().keep(WRITE_INTERVAL, WRITE_INTERVAL).await;
    }
}

/// Returns the days since 1970.
fn today() -> u64 {
    unix_time() / SECONDS_PER_DAY
}

#[cfg(test)]
mod tests {
    use weave_lab::releases::{assert_contains, stored_texts};

    use super::*;

    #[test]
    fn released_services_are_read_whole() {
        let dir = tempfile::tempdir().unwrap();
        for text in stored_texts(DNS_SERVICES.name) {
            DNS_SERVICES.at(dir.path()).write(&text).unwrap();
            let registry = ServiceRegistry::open(dir.path(), &Notes::default());
            assert_contains(&serde_json::to_value(&*registry.known()).unwrap(), &text.parse().unwrap());
        }
    }
}
