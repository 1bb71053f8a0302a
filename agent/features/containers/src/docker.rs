//! Asks Docker's API for the names and labels of new containers. Docker's calls to a network driver do not
//! contain them.
//!
//! An *endpoint* is a container's interface in a network, and `Join` is the driver call that connects it.
//! Docker describes a container only after its start, and the start waits for `Join`. So the agent asks
//! afterwards, until each endpoint has a name. A short job ends before that, so the driver asks once more
//! when an endpoint leaves. A driver does not learn of `docker rename`, so the agent also reads Docker's
//! events while it has endpoints.
//!
//! Docker's list of containers also has their published ports, their networks and their health. The task
//! passes these on to the records, and keeps the warnings about Docker's containers up to date.

mod containers;
mod endpoint_names;
mod engine;
mod missing_dns;
mod networks;
mod observed;
mod policies;
mod stopping;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Error, Result};
use futures_util::future::OptionFuture;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep_until, timeout};
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_container_records::Input;
use weave_proto::local::cni::Runtime;
use weave_proto::networks::Network;
use weave_reporting::notes::{Notes, ProblemKind};

use self::containers::{health_reports, names};
use self::endpoint_names::{EndpointNames, Naming};
use self::engine::{Events, describe, inspect, list_containers, open_events};
pub use self::networks::{DockerNetworks, NetworkOptions};
use self::observed::ObservedContainers;
use self::stopping::StoppingContainers;
pub use super::api::ListedContainer;
use super::api::{Event, EventAction};
use super::compose;
use super::dockerd::{DockerRun, may_ask_docker_after};
use super::images::{Images, Reported};
use super::published_ports;
use super::registry::Identities;

/// The shortest and the longest time between two attempts. It grows slowly, because most containers start
/// within a second.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(2);
/// Each attempt without a result makes the interval longer by one part in this many.
const INTERVAL_GROWTH_DIVISOR: u32 = 8;
/// The time between two checks of the containers without `--dns`. No event reports that their policies have
/// changed, or that the node was hidden.
const MISSING_DNS_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two attempts to open the event stream again, as after a restart of Docker with `live-restore`.
const RESUBSCRIBE_INTERVAL: Duration = Duration::from_secs(3);
/// How long the end of a container waits for its description.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The conflicts between containers that the task has found. The end of a container can resolve each.
#[derive(Default)]
pub struct Conflicts {
    shared_network: AtomicBool,
    differences: AtomicBool,
    mixed_projects: AtomicBool,
}

impl Conflicts {
    fn exist(&self) -> bool {
        [&self.shared_network, &self.differences, &self.mixed_projects]
            .iter()
            .any(|found| found.load(Ordering::Relaxed))
    }
}

/// What the task does after a read from Docker's event stream.
enum AfterEvent {
    Update,
    KeepReading,
    Close,
}

/// Docker's event stream, and what only its events show.
struct Subscription {
    lines: Events,
    stopping: StoppingContainers,
}

/// The agent's access to Docker's events.
#[derive(Default)]
struct EventSource {
    /// `None` while the stream is closed.
    subscription: Option<Subscription>,
    /// The run of Docker that has accepted the last subscription.
    last_run: Option<DockerRun>,
}

impl EventSource {
    /// Opens the event stream. Without it, new containers still get their names, because each `Join` causes an update.
    async fn subscribe(&mut self, engine: &Path) {
        match open_events(engine).await {
            Ok(lines) => {
                self.subscription = Some(Subscription { lines, stopping: StoppingContainers::default() });
                self.last_run = DockerRun::current();
            }
            Err(error) => {
                tracing::debug!(error = format!("{error:#}"), "cannot subscribe to Docker's events")
            }
        }
    }
}

/// The task that asks Docker.
pub struct DockerWatch<A, P> {
    pub cni: Arc<Cni<A, P>>,
    pub identities: Identities,
    pub networks: DockerNetworks,
    pub images: Images,
    pub has_dns: bool,
    /// `None` if the agent must not ask Docker.
    pub socket: Option<PathBuf>,
    /// Notified at each `Join`.
    pub joined: Arc<Notify>,
    /// `None` while the node has no source of policies.
    pub policy_hash: watch::Receiver<Option<u64>>,
    pub conflicts: Conflicts,
    pub notes: Notes,
}

impl<A: AddressAllocator, P: PortManager> DockerWatch<A, P> {
    /// Updates the names of the endpoints: now, at each `Join`, and after a container has started or was
    /// renamed. Never returns.
    pub async fn run(self) {
        let Some(engine) = &self.socket else {
            // No description will arrive, so nothing must wait for one.
            self.identities.report(Input::Failing(Runtime::Docker, true));
            return std::future::pending().await;
        };
        // This cannot fail, because `self` has the sender.
        drop(self.identities.table().wait_for(|table| !table.is_starting).await);

        let mut interval = MIN_INTERVAL;
        let mut events = EventSource::default();
        let mut observed = ObservedContainers::default();
        let mut policies = self.policy_hash.clone();
        let mut attached = self.identities.local();
        loop {
            let updated = self.update(engine, &mut events, &mut observed).await;
            self.report_failure(engine, updated.as_ref().err());

            let change = async {
                tokio::select! {
                    () = self.joined.notified() => {}
                    Ok(()) = policies.changed() => {}
                    Ok(()) = attached.changed(), if observed.has_dns_warning() => {}
                    () = self.wait_for_event(engine, &mut events) => {}
                    () = self.report_differences(&observed) => {}
                }
            };
            interval = match updated {
                Ok(Naming::Complete) => {
                    change.await;
                    MIN_INTERVAL
                }
                Ok(Naming::Incomplete) | Err(_) => match timeout(interval, change).await {
                    Ok(()) => MIN_INTERVAL,
                    Err(_) => (interval + interval / INTERVAL_GROWTH_DIVISOR).min(MAX_INTERVAL),
                },
            };
        }
    }

    /// Raises or clears the warning that Docker cannot be asked.
    fn report_failure(&self, engine: &Path, error: Option<&Error>) {
        self.identities.report(Input::Failing(Runtime::Docker, error.is_some()));
        let warning = error.map(|error| {
            format!(
                "containers of Docker get no DNS names: {error:#}; if Docker has another socket than {}, set --docker-api",
                engine.display()
            )
        });
        self.notes.set(ProblemKind::DockerNames, warning);
    }

    /// Returns after an event that calls for an update. Closes the event stream when the last endpoint is
    /// gone, because an open stream delays Docker's shutdown by 5 s.
    ///
    /// If Docker ends the stream while endpoints remain, returns when a new one is open.
    async fn wait_for_event(&self, engine: &Path, events: &mut EventSource) {
        while let Some(subscription) = &mut events.subscription {
            match self.read_event(subscription).await {
                Ok(AfterEvent::Update) => return,
                Ok(AfterEvent::KeepReading) => {}
                Ok(AfterEvent::Close) => events.subscription = None,
                Err(error) => {
                    tracing::debug!(error = format!("{error:#}"), "cannot follow Docker's events");
                    events.subscription = None;
                }
            }
        }
        while events.subscription.is_none() {
            weave_os::tick::sleep(RESUBSCRIBE_INTERVAL).await;
            if !self.identities.local.borrow().values().any(|it| it.attached.runtime == Runtime::Docker) {
                return std::future::pending().await;
            }
            if may_ask_docker_after(events.last_run) {
                events.subscribe(engine).await;
            }
        }
    }

    async fn read_event(&self, events: &mut Subscription) -> Result<AfterEvent> {
        let line = tokio::select! {
            line = events.lines.next_line() => line?,
            Some(()) = OptionFuture::from(events.stopping.next_timeout().map(sleep_until)) => {
                events.stopping.forget_survivors();
                return Ok(AfterEvent::Update);
            }
        };
        let Some(line) = line else { return Ok(AfterEvent::Close) };
        let action = match serde_json::from_str::<Event>(&line) {
            Ok(event) => {
                events.stopping.on_event(&event);
                event.action
            }
            Err(error) => {
                tracing::debug!(%error, "cannot read an event of Docker");
                EventAction::Other
            }
        };
        if self.needs_update_after(action) {
            return Ok(AfterEvent::Update);
        }
        let endpoints = EndpointNames::read(&self.cni).await?;
        Ok(if endpoints.is_empty() { AfterEvent::Close } else { AfterEvent::KeepReading })
    }

    /// Returns whether an event with this action can change a name, the health of a container, or a warning.
    fn needs_update_after(&self, action: EventAction) -> bool {
        match action {
            EventAction::Start | EventAction::Rename | EventAction::Kill | EventAction::HealthStatus => true,
            EventAction::Die => self.conflicts.exist() || !self.identities.unattached.borrow().is_empty(),
            EventAction::Other => false,
        }
    }

    /// Names the endpoints whose name is missing or outdated, and refreshes what else follows from Docker's
    /// list.
    async fn update(
        &self,
        engine: &Path,
        events: &mut EventSource,
        observed: &mut ObservedContainers,
    ) -> Result<Naming> {
        let mut known = EndpointNames::read(&self.cni).await?;
        if known.is_empty() {
            self.forget_containers();
            *observed = ObservedContainers::default();
            return Ok(Naming::Complete);
        }

        if events.subscription.is_none() {
            events.subscribe(engine).await;
        }
        let list = match list_containers(engine).await {
            Ok(list) => list,
            // Docker may have been stopped, and a retry would make systemd start it. Its next event
            // stream causes an update.
            Err(error) if known.naming() == Naming::Complete => {
                tracing::debug!(error = format!("{error:#}"), "cannot list Docker's containers");
                return Ok(Naming::Complete);
            }
            Err(error) => return Err(error),
        };

        let list = list.as_slice();
        self.record_published_ports(list);
        let stopping = match &mut events.subscription {
            Some(events) => events.stopping.check(engine).await,
            None => BTreeSet::new(),
        };
        self.identities.report(Input::Health(Runtime::Docker, health_reports(list, &stopping)));
        let endpoint_ids = known.ids();
        let warning = compose::mixed_projects_warning(list, &endpoint_ids);
        self.conflicts.mixed_projects.store(warning.is_some(), Ordering::Relaxed);
        self.notes.set(ProblemKind::MixedProjects, warning);

        // One container's error must not leave the later ones without names.
        let mut all_named = self.name_networks(list).await;
        for listed in list {
            if known.needs_update(listed) {
                let named = self.name_container(engine, listed, &mut known).await;
                all_named = all_named.and(named);
            }
        }
        all_named.and(self.remove_disconnected(engine, list).await)?;

        self.report_shared_networks(list);
        observed.update(engine, list, self).await;
        Ok(known.naming())
    }

    /// Removes the endpoints that Docker has disconnected while the agent was down. The kernel does not show the end of
    /// one that shares an interface.
    async fn remove_disconnected(&self, engine: &Path, list: &[ListedContainer]) -> Result<()> {
        let mut containers = BTreeMap::new();
        for listed in list {
            containers.extend(listed.network_settings.endpoint_ids().map(|id| (id, listed.id.as_deref())));
        }
        for (endpoint, owner) in self.cni.sharing_endpoints(|id| !containers.contains_key(id)).await? {
            let Some(Some(id)) = containers.get(owner.as_str()) else { continue };
            // The list also lacks an endpoint that is just joining. For the details, Docker waits until it has joined.
            let Some(container) = inspect(engine, id).await? else { continue };
            let has = |wanted: &str| container.network_settings.endpoint_ids().any(|id| id == wanted);
            if has(&owner) && !has(&endpoint) {
                self.cni.delete_endpoint(&endpoint).await?;
            }
        }
        Ok(())
    }

    /// Ends the warnings that only containers in weave can cause.
    fn forget_containers(&self) {
        self.identities.unattached.send_replace(BTreeMap::new());
        self.conflicts.shared_network.store(false, Ordering::Relaxed);
        self.conflicts.mixed_projects.store(false, Ordering::Relaxed);
        self.notes.set(ProblemKind::DockerSharedNetwork, None);
        self.notes.set(ProblemKind::MixedProjects, None);
    }

    /// Describes and names the endpoints of a listed container, and records their names in `known`.
    async fn name_container(
        &self,
        engine: &Path,
        listed: &ListedContainer,
        known: &mut EndpointNames,
    ) -> Result<()> {
        let Some(id) = listed.id.as_deref() else { return Ok(()) };

        // Ask for the container's details, because the list has no aliases.
        let Some(container) = inspect(engine, id).await? else {
            // The container has been removed since Docker has listed it.
            return Ok(());
        };
        let description = describe(engine, &self.images, Reported::from(&container)).await?;
        for (endpoint_id, endpoint) in container.network_settings.by_id() {
            if !known.contains(endpoint_id) {
                continue;
            }
            known.set_name(endpoint_id, container.plain_name().unwrap_or_default().to_owned());
            let addresses = Vec::from_iter(endpoint.ipv4.into_iter().chain(endpoint.ipv6));
            let names = names(&container, endpoint);
            // The labels come first, because network policies isolate the container until then. The DNS names
            // do not depend on them, so they are set even after an error.
            let described = self.cni.describe_endpoint(endpoint_id, description.clone()).await;
            let named = self.cni.name_endpoint(endpoint_id, id, &addresses, &names).await;
            described.and(named)?;
        }
        Ok(())
    }

    fn record_published_ports(&self, list: &[ListedContainer]) {
        let mut by_id = BTreeMap::new();
        for listed in list.iter().filter(|listed| listed.ports.iter().any(|port| port.public_port.is_some()))
        {
            let ports = published_ports::read(listed);
            for id in listed.network_settings.endpoint_ids().chain(listed.id.as_deref()) {
                by_id.insert(id.to_owned(), ports.clone());
            }
        }
        self.identities.published_ports.send_replace(by_id);
    }

    /// Keeps the warnings about differences and about `--dns` up to date while containers of other nodes start
    /// and end. Never returns.
    async fn report_differences(&self, observed: &ObservedContainers) {
        let mut table = self.identities.table();
        loop {
            let hidden = observed.hidden_containers(&table.borrow_and_update());
            let warning = observed.warning(hidden);
            self.conflicts.differences.store(warning.is_some(), Ordering::Relaxed);
            self.notes.set(ProblemKind::DockerDifferences, warning);
            let warning = observed.missing_dns_warning(&self.identities, self.cni.offers_dns());
            self.notes.set(ProblemKind::MissingDnsOption, warning);
            tokio::select! {
                // This cannot fail, because `self` has the sender.
                _ = table.changed() => {}
                () = weave_os::tick::sleep(MISSING_DNS_INTERVAL), if observed.has_container_without_dns() => {}
            }
        }
    }

    /// Sets the networks that were not known when their containers were attached.
    async fn name_networks(&self, list: &[ListedContainer]) -> Result<()> {
        for attached in self.identities.lacking_networks(Runtime::Docker) {
            let mut endpoints =
                list.iter().filter_map(|listed| listed.network_settings.endpoint_at(attached.port.address));
            let Some((name, endpoint)) = endpoints.find(|(_, endpoint)| endpoint.is_of_weave()) else {
                continue;
            };
            let is_internal =
                self.networks.identify(&endpoint.network_id, self.socket.as_deref()).await.is_internal;
            self.cni.set_network(&attached.key, Network { name: name.clone(), is_internal }).await?;
        }
        Ok(())
    }
}

/// Describes the container of an endpoint that is leaving, unless that is done. Docker has locked the
/// container, so it does not answer a request for its details. But it still lists the container with its
/// endpoint.
pub async fn describe_leaving<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    engine: &Path,
    images: &Images,
    endpoint_id: &str,
) -> Result<()> {
    if !EndpointNames::read(cni).await?.is_unnamed(endpoint_id) {
        return Ok(());
    }
    let list = timeout(LEAVE_TIMEOUT, list_containers(engine)).await??;
    let listed = list
        .into_iter()
        .find(|listed| listed.network_settings.endpoint_ids().any(|id| id == endpoint_id))
        .context("Docker does not list it")?;
    let container =
        Reported { name: listed.own_names().next(), image_id: &listed.image_id, labels: &listed.labels };
    let description = timeout(LEAVE_TIMEOUT, describe(engine, images, container)).await??;
    Ok(cni.describe_endpoint(endpoint_id, description).await?)
}
