//! Keeps the known [services](crate::services) up to date, in memory and in a file.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep;
use weave_os::time::unix_time;
use weave_proto::containers::{ContainerTable, ServiceName};
use weave_reporting::notes::Notes;
use weave_state_files::data_dir::{DNS_SERVICES, json};
use weave_state_files::saved::Saved;

use crate::services::Services;

/// The minimum interval between two writes, and the time until a failed one is repeated.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);
/// How often an unchanged table is read, so that running services do not expire.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after reading the table is so many times as long as the reading. That bounds the load in a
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
    saved: Saved<Services>,
}

impl ServiceRegistry {
    /// Reads the services of the last run.
    pub fn open(data_dir: &Path, notes: &Notes) -> Self {
        let file = DNS_SERVICES.at(data_dir).reporting_to(notes);
        // The status names a damaged file, and the services are learnt again.
        let services = watch::Sender::new(file.load(json).unwrap_or_default());
        Self { saved: Saved::new(file, &services), services, allowed_outside: watch::Sender::default() }
    }

    /// Replaces the containers of internal networks that a policy lets out. Only these may resolve outside names.
    pub fn set_allowed_outside(&self, addresses: BTreeSet<IpAddr>) {
        self.allowed_outside.send_replace(addresses);
    }

    pub(crate) fn is_allowed_outside(&self, client: IpAddr) -> bool {
        self.allowed_outside.borrow().contains(&client)
    }

    /// Returns the services that this node announces.
    pub fn announcements(&self) -> Vec<ServiceName> {
        self.known().announcements(today())
    }

    /// Returns a receiver that reports each later change of the services.
    pub fn subscribe(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.services.subscribe()
    }

    pub(crate) fn known(&self) -> watch::Ref<'_, Services> {
        self.services.borrow()
    }

    /// Learns the services of the table whenever it changes. Never returns.
    pub(crate) async fn learn(&self, mut table: watch::Receiver<ContainerTable>) {
        loop {
            let started = Instant::now();
            {
                // `Server::look_up` also locks the table before the services.
                let table = table.borrow_and_update();
                self.services.send_if_modified(|services| services.learn(&table, today()));
            }
            let pause = started.elapsed().saturating_mul(PAUSE_FACTOR).min(MAX_PAUSE);
            sleep(pause).await;

            tokio::select! {
                Ok(()) = table.changed() => {}
                () = sleep(REFRESH_INTERVAL) => {}
            }
        }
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
