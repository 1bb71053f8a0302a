//! Reports the health of podman's containers, which only DNS needs.
//!
//! podman has events about health only if its event log is on, and none for the stop signal, after which a container
//! counts as unhealthy. So the agent reads the list of containers: once for each new container, and regularly while one
//! of them has a health check or shares a name with another replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::watch;
use weave_cni_server::{AddressAllocator, PortManager};
use weave_container_records::{HealthReport, Input};
use weave_os::tick::sleep;
use weave_proto::containers::{ContainerTable, Health, Named, short_id};
use weave_proto::local::cni::Runtime;
use weave_reporting::notes::ProblemKind;

use super::{IDLE_INTERVAL, POD_INTERVAL, PodmanWatch, REMEDY};
use crate::api::{ContainerState, ListedContainer};
use weave_container_records::LocalContainer;

/// The time between two requests while another replica can take over from a container that stops.
const REPLICA_INTERVAL: Duration = Duration::from_secs(1);

/// The containers that podman was asked about, by ID. `None` without a health check, or after an error.
type HealthById = BTreeMap<String, Option<Health>>;

impl<A: AddressAllocator, P: PortManager> PodmanWatch<A, P> {
    /// Keeps DNS informed. Never returns.
    pub(super) async fn report_health(&self) {
        if !self.has_dns {
            return std::future::pending().await;
        }
        let known = watch::Sender::default();
        // These run side by side, because podman's list waits for each container that is being started.
        tokio::join!(self.poll_health(&known), self.publish_health(known.subscribe()));
    }

    async fn publish_health(&self, mut known: watch::Receiver<HealthById>) {
        let mut changes = self.identities.local();
        loop {
            let containers = self.containers();
            let reports = reports(&containers, &known.borrow_and_update());
            self.identities.report(Input::Health(Runtime::Podman, reports));
            tokio::select! {
                Ok(()) = changes.changed() => {}
                Ok(()) = known.changed() => {}
                else => return,
            }
        }
    }

    async fn poll_health(&self, known: &watch::Sender<HealthById>) {
        let mut changes = self.identities.local();
        let mut has_checks = false;
        loop {
            let ids = self.described_ids();
            let listed = if ids.is_empty() { Ok(Vec::new()) } else { self.list().await };
            let has_answered = listed.is_ok();
            let interval = match listed {
                Ok(list) => {
                    let health = health_of_running(&list, &ids);
                    has_checks = list.iter().any(|listed| {
                        listed.health().is_some()
                            && listed.id.as_ref().is_some_and(|id| health.contains_key(id))
                    });
                    let may_change = health.values().any(Option::is_some) || health.len() < ids.len();
                    let interval = may_change.then_some(POD_INTERVAL);
                    known.send_replace(health);
                    self.notes.set(ProblemKind::PodmanHealth, None);
                    interval
                }
                Err(error) => {
                    known.send_replace(ids.iter().map(|id| (id.clone(), None)).collect());
                    let warning =
                        format!("DNS ignores the health checks of podman's containers: {error:#}; {REMEDY}");
                    self.notes.set(ProblemKind::PodmanHealth, has_checks.then_some(warning));
                    Some(IDLE_INTERVAL)
                }
            };

            // Other runtimes' containers are no reason to ask, which can make systemd start podman's service.
            let other_ids = async { while self.described_ids() == ids && changes.changed().await.is_ok() {} };
            tokio::select! {
                () = other_ids => {}
                () = self.wait_for_replicas(&ids), if has_answered && !ids.is_empty() => {}
                Some(()) = OptionFuture::from(interval.map(sleep)) => {}
            }
        }
    }

    /// Returns after [`REPLICA_INTERVAL`], or later when one of these containers has a replica.
    async fn wait_for_replicas(&self, ids: &BTreeSet<String>) {
        let mut table = self.identities.table();
        loop {
            tokio::time::sleep(REPLICA_INTERVAL).await;
            if has_replicas(&table.borrow_and_update(), ids) {
                return;
            }
            if table.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    fn described_ids(&self) -> BTreeSet<String> {
        let described =
            self.containers().into_iter().filter(|container| container.attached.description.is_some());
        described.map(|container| container.attached.key.container).collect()
    }
}

fn health_of_running(list: &[ListedContainer], ids: &BTreeSet<String>) -> HealthById {
    let health = |listed: &ListedContainer| match listed.state {
        ContainerState::Running => Some(listed.health()),
        ContainerState::Stopping => Some(Some(Health::Unhealthy)),
        ContainerState::Exited | ContainerState::Other => None,
    };
    list.iter().filter_map(|listed| Some((ids.get(listed.id.as_ref()?)?.clone(), health(listed)?))).collect()
}

/// Returns whether one of these containers shares a DNS name with another.
fn has_replicas(table: &ContainerTable, ids: &BTreeSet<String>) -> bool {
    let short_ids = BTreeSet::from_iter(ids.iter().map(|id| short_id(id)));
    let mut own =
        table.local().values().map(|holder| &holder.record).filter(|record| short_ids.contains(&record.id));
    own.any(|record| {
        let is_other = |named: &Named| named.record.as_ref().is_none_or(|other| other.id != record.id);
        record.names.iter().any(|name| table.named(&name.name).iter().any(is_other))
    })
}

/// A container has its DNS names before podman lists it. It counts as starting meanwhile, so that its first
/// query finds the unhealthy members of its cluster, too.
fn reports(containers: &[LocalContainer], known: &HealthById) -> Vec<HealthReport> {
    let mut reports = Vec::new();
    for LocalContainer { attached, is_pending, .. } in containers {
        let id = &attached.key.container;
        let health = match known.get(id) {
            Some(&health) => health,
            None => (*is_pending || attached.description.is_some()).then_some(Health::Starting),
        };
        let address = attached.port.address;
        reports.extend(health.map(|health| HealthReport { container: id.clone(), address, health }));
    }
    reports
}

#[cfg(test)]
mod tests {
    use super::*;
    use weave_container_records::samples::container;

    #[test]
    fn container_is_starting_only_while_a_report_is_expected() {
        let health = |container: &LocalContainer, known: &HealthById| {
            reports(std::slice::from_ref(container), known).first().map(|report| report.health)
        };
        let mut db = container(2, "db", &[]);
        assert_eq!(health(&db, &HealthById::new()), Some(Health::Starting));
        assert_eq!(health(&db, &[(db.attached.key.container.clone(), None)].into()), None);
        db.attached.description = None;
        assert_eq!(health(&db, &HealthById::new()), None);
        db.is_pending = true;
        assert_eq!(health(&db, &HealthById::new()), Some(Health::Starting));
    }
}
