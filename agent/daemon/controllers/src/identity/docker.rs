//! Asks Docker's API for the names and labels of new containers. Docker's calls to a network driver do not
//! contain them.
//!
//! An *endpoint* is a container's interface in a network, and `Join` is the driver call that connects it.
//! Docker describes a container only after its start, and the start waits for `Join`. So the agent asks
//! afterwards, until each endpoint has a name. A short job ends before that, so the driver asks once more
//! when an endpoint leaves. A driver does not learn of `docker rename`, so the agent also reads Docker's
//! events while it has endpoints.

mod containers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use http::StatusCode;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, Lines};
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use weave_cni_server::descriptions::Runtime;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_dns::ServiceRegistry;
use weave_http_client::{API_TIMEOUT, BodyReader};
use weave_proto::local::cni::ContainerDescription;
use weave_reporting::notes::{Notes, ProblemKind};

use self::containers::{client_networks, names};
pub use super::api::ListedContainer;
use super::api::{ContainerDetails, Event, NetworkSharer, parse};
use super::compose;
use super::differences::{self, ContainerNetworks};
use super::local_answers::{self, ResolverClient, ResolverOptions};
use super::published_ports;
use super::registry::Identities;

/// The shortest and the longest time between two attempts. It grows slowly, because most containers start
/// within a second.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(2);
/// Each attempt without a result makes the interval longer by one part in this many.
const INTERVAL_GROWTH_DIVISOR: u32 = 8;
/// How long the end of a container waits for its description.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The path of the events `start`, `rename`, `die`, `disconnect` and `health_status`.
const EVENTS: &str = "/events?filters=%7B%22event%22:%5B%22start%22,%22rename%22,%22die%22,%22disconnect%22,%22health_status%22%5D%7D";

/// Docker's answer for [`EVENTS`], with one event per line.
type Events = Lines<BodyReader>;

/// The name of each of weave's endpoints by its ID. `None` until Docker has reported it.
type EndpointNames = BTreeMap<String, Option<String>>;

/// What Docker has last reported, for the warning about differences from one host.
#[derive(Default)]
struct ObservedContainers {
    networks: Vec<ContainerNetworks>,
    clients: Vec<ResolverClient>,
    /// The DNS warnings of containers outside weave, by ID. They do not change, and each needs a request.
    dns_warnings: BTreeMap<String, Option<String>>,
    /// The options of containers in weave, by ID. Each needs a request, too.
    options: BTreeMap<String, ResolverOptions>,
}

/// Whether Docker has reported the names of all of weave's endpoints.
enum Naming {
    Complete,
    Incomplete,
}

/// The task that asks Docker.
pub struct DockerWatch<A, P> {
    pub cni: Arc<Cni<A, P>>,
    pub identities: Identities,
    pub dns_services: Option<ServiceRegistry>,
    /// `None` if the agent must not ask Docker.
    pub socket: Option<PathBuf>,
    /// Notified at each `Join`.
    pub joined: Arc<Notify>,
    /// `None` while the node has no source of policies.
    pub policy_hash: watch::Receiver<Option<u64>>,
    pub notes: Notes,
}

impl<A: AddressAllocator, P: PortManager> DockerWatch<A, P> {
    /// Updates the names of the endpoints: now, at each `Join`, and after a container has started or was
    /// renamed. Never returns.
    pub async fn run(self) {
        let Some(engine) = &self.socket else {
            self.identities.set_failing(Runtime::Docker, true);
            return std::future::pending().await;
        };
        // This cannot fail, because `self` has the sender.
        drop(self.identities.table().wait_for(|table| !table.is_starting).await);

        let mut interval = MIN_INTERVAL;
        let mut events = None;
        let mut observed = ObservedContainers::default();
        let mut policies = self.identities.policy_namespaces.subscribe();
        let mut attached = self.identities.local();
        loop {
            let named = self.name_endpoints(engine, &mut events, &mut observed).await;
            self.identities.set_failing(Runtime::Docker, named.is_err());
            let warning = named.as_ref().err().map(|error| {
                format!(
                    "containers of Docker get no DNS names: {error:#}; if Docker has another socket than {}, set --docker-api",
                    engine.display()
                )
            });
            self.notes.set(ProblemKind::DockerNames, warning);

            let change = async {
                tokio::select! {
                    () = self.joined.notified() => {}
                    Ok(()) = policies.changed() => {}
                    Ok(()) = attached.changed(), if observed.dns_warnings.values().any(Option::is_some) => {}
                    () = self.wait_for_event(&mut events) => {}
                    () = self.report_differences(&observed) => {}
                }
            };
            if matches!(named, Ok(Naming::Complete)) {
                change.await;
                interval = MIN_INTERVAL;
            } else if timeout(interval, change).await.is_ok() {
                interval = MIN_INTERVAL;
            } else {
                interval = (interval + interval / INTERVAL_GROWTH_DIVISOR).min(MAX_INTERVAL);
            }
        }
    }

    /// Returns when a container has started or was renamed. Closes the event stream when the last endpoint is
    /// gone, because an open stream delays Docker's shutdown by 5 s.
    ///
    /// Only the next `Join` opens the stream again. If Docker was stopped, a connection to its socket would
    /// make systemd start it.
    async fn wait_for_event(&self, events: &mut Option<Events>) {
        while let Some(lines) = events {
            let Ok(Some(line)) = lines.next_line().await else {
                *events = None;
                break;
            };
            // A line that is no event has no action.
            let event: Event = serde_json::from_str(&line).unwrap_or_default();
            if self.needs_update_after(&event.action) {
                return;
            }
            if self.cni.endpoint_names().await.unwrap_or_default().is_empty() {
                *events = None;
            }
        }
        std::future::pending().await
    }

    /// Returns whether an event with this action can change a name, the health of a container, or a warning.
    fn needs_update_after(&self, action: &str) -> bool {
        let may_end_warning = action == "die"
            && (self.notes.has(ProblemKind::DockerSharedNetwork)
                || self.notes.has(ProblemKind::DockerDifferences)
                || self.notes.has(ProblemKind::MixedProjects));
        let may_change_health = action.starts_with("health_status")
            || self.dns_services.as_ref().is_some_and(ServiceRegistry::has_unhealthy);
        may_change_health || may_end_warning || matches!(action, "start" | "rename")
    }

    /// Names the endpoints whose name is missing or outdated, and refreshes what else follows from Docker's
    /// list.
    async fn name_endpoints(
        &self,
        engine: &Path,
        events: &mut Option<Events>,
        observed: &mut ObservedContainers,
    ) -> Result<Naming> {
        // These are weave's endpoints, each with its name if it has one. An endpoint leaves the map when it
        // is updated below.
        let mut known = self.cni.endpoint_names().await.map_err(|error| anyhow!("{error}"))?;
        if known.is_empty() {
            self.forget_containers();
            *observed = ObservedContainers::default();
            return Ok(Naming::Complete);
        }

        if events.is_none() {
            *events = open_events(engine).await;
        }
        let list: Vec<ListedContainer> = match get(engine, "/containers/json").await {
            // Without the list, only a rename could be missed. That is not worth a warning.
            Err(_) if have_names(&known) => return Ok(Naming::Complete),
            list => list?,
        };

        let list = list.as_slice();
        self.record_published_ports(list);
        // The networks come before the labels, which release a new container's first query.
        self.report_to_dns(list);
        let endpoint_ids: Vec<_> = known.keys().cloned().collect();
        self.notes.set(ProblemKind::MixedProjects, compose::mixed_projects_warning(list, &endpoint_ids));

        for listed in list {
            if has_outdated_name(listed, &known) {
                self.name_container(engine, listed, &mut known).await?;
            }
        }

        if self.policy_hash.borrow().is_some() {
            self.read_dns_options(engine, list, &endpoint_ids).await?;
            self.notes.set(
                ProblemKind::DockerSharedNetwork,
                list.iter().find_map(|listed| self.sharing_warning(listed, list)),
            );
        }
        self.observe(engine, list, observed).await;
        Ok(if have_names(&known) { Naming::Complete } else { Naming::Incomplete })
    }

    /// Ends the warnings and the health reports that only containers in weave can cause.
    fn forget_containers(&self) {
        self.notes.set(ProblemKind::DockerSharedNetwork, None);
        self.notes.set(ProblemKind::MixedProjects, None);
        if let Some(services) = &self.dns_services {
            services.set_unhealthy(std::iter::empty());
        }
    }

    /// Reports the networks and the health of the listed containers to DNS.
    fn report_to_dns(&self, list: &[ListedContainer]) {
        let Some(services) = &self.dns_services else { return };
        services.set_networks(client_networks(list));
        let unhealthy = list.iter().filter(|listed| listed.is_unhealthy());
        services.set_unhealthy(unhealthy.flat_map(|listed| listed.network_settings.weave_addresses()));
    }

    /// Describes and names the endpoints of a listed container, and removes them from `known`.
    async fn name_container(
        &self,
        engine: &Path,
        listed: &ListedContainer,
        known: &mut EndpointNames,
    ) -> Result<()> {
        let Some(id) = listed.id.as_deref() else { return Ok(()) };
        self.add_services_of_project(engine, listed).await?;

        // Ask for the container's details, because the list has no aliases.
        let container = inspect(engine, id).await?;
        for (endpoint_id, endpoint) in container.network_settings.by_id() {
            if known.remove(endpoint_id).is_none() {
                continue;
            }
            let addresses = Vec::from_iter(endpoint.ipv4.into_iter().chain(endpoint.ipv6));
            let names = names(&container, endpoint);
            // The labels come first, because network policies isolate the container until then.
            let described = self.cni.describe_endpoint(endpoint_id, container.description()).await;
            let named = self.cni.name_endpoint(endpoint_id, id, &addresses, &names).await;
            described.and(named).map_err(|error| anyhow!("{error}"))?;
        }
        Ok(())
    }

    fn record_published_ports(&self, list: &[ListedContainer]) {
        let mut by_id = BTreeMap::new();
        for listed in list {
            let ports = published_ports::read(listed);
            for id in listed.network_settings.endpoint_ids().chain(listed.id.as_deref()) {
                by_id.insert(id.to_owned(), ports.clone());
            }
        }
        self.identities.published_ports.send_replace(by_id);
    }

    /// Notes the networks of the listed containers, and asks once for the details of those that need them.
    async fn observe(&self, engine: &Path, list: &[ListedContainer], observed: &mut ObservedContainers) {
        let mut earlier = std::mem::take(observed);
        for listed in list {
            let id = listed.id.as_deref().unwrap_or_default();
            let mut networks = ContainerNetworks::from_docker(listed);
            if self.is_compose_service_outside_weave(listed, &networks) {
                // A container that hangs is not asked for again, because the names of new ones would wait
                // each time.
                networks.dns_warning = match earlier.dns_warnings.remove(id) {
                    Some(warning) => warning,
                    None => {
                        differences::unreachable_dns_warning(&inspect(engine, id).await.unwrap_or_default())
                    }
                };
                observed.dns_warnings.insert(id.to_owned(), networks.dns_warning.clone());
            }

            if self.dns_services.is_some()
                && let Some(address) = listed.network_settings.weave_addresses().next()
            {
                let options = match earlier.options.remove(id) {
                    Some(options) => options,
                    None => ResolverOptions::new(&inspect(engine, id).await.unwrap_or_default()),
                };
                observed.options.insert(id.to_owned(), options.clone());
                observed.clients.push(ResolverClient {
                    address,
                    networks: networks.of_weave.clone(),
                    options,
                });
            }
            observed.networks.push(networks);
        }
    }

    /// Returns whether Compose has started the container, and it has addresses only in other networks.
    fn is_compose_service_outside_weave(
        &self,
        listed: &ListedContainer,
        networks: &ContainerNetworks,
    ) -> bool {
        let id = listed.id.as_deref().unwrap_or_default();
        let has_address =
            listed.network_settings.by_id().any(|(_, endpoint)| endpoint.ipv4_prefix_len != Some(0));
        // `weave attach` adds an interface that Docker does not know.
        let is_in_weave = !networks.of_weave.is_empty()
            || self.identities.local.borrow().keys().any(|key| key.container == id);
        has_address && !is_in_weave && compose::service(listed).is_some()
    }

    /// Keeps the warning about differences up to date while containers of other nodes start and end. Never
    /// returns.
    async fn report_differences(&self, observed: &ObservedContainers) {
        let mut table = self.identities.table();
        loop {
            let hidden = local_answers::warnings(&observed.clients, &table.borrow_and_update());
            let warning =
                differences::warning(&observed.networks, &self.identities.policy_namespaces.borrow(), hidden);
            self.notes.set(ProblemKind::DockerDifferences, warning);
            // This cannot fail, because `self` has the sender.
            let _ = table.changed().await;
        }
    }

    /// Finds out, once per endpoint, whether its container was started with `--dns`.
    async fn read_dns_options(
        &self,
        engine: &Path,
        list: &[ListedContainer],
        endpoint_ids: &[String],
    ) -> Result<()> {
        let mut has_own_dns = self.identities.has_own_dns.borrow().clone();
        has_own_dns.retain(|id, _| endpoint_ids.contains(id));
        for listed in list {
            let own = listed
                .network_settings
                .endpoint_ids()
                .map(str::to_owned)
                .find(|id| endpoint_ids.contains(id));
            if let Some(endpoint_id) = own.filter(|id| !has_own_dns.contains_key(id))
                && let Some(id) = listed.id.as_deref()
            {
                let container = inspect(engine, id).await?;
                has_own_dns.insert(endpoint_id, !container.dns_servers().is_empty());
            }
        }
        self.identities.has_own_dns.send_replace(has_own_dns);
        Ok(())
    }

    /// Reports the services of a new container's project to DNS. Compose creates all containers before it
    /// starts the first.
    async fn add_services_of_project(&self, engine: &Path, listed: &ListedContainer) -> Result<()> {
        if let (Some(services), Some(path)) = (&self.dns_services, compose::project_path(listed)) {
            let members: Vec<ListedContainer> = get(engine, &path).await?;
            for (name, namespace) in members.iter().filter_map(compose::service) {
                services.add(name, &namespace);
            }
        }
        Ok(())
    }

    /// Returns a warning if a listed container uses the network of an attached one in another namespace.
    fn sharing_warning(&self, listed: &ListedContainer, list: &[ListedContainer]) -> Option<String> {
        let sharer = NetworkSharer::new(listed, &listed.host_config)?;
        let owner =
            list.iter().find(|other| other.has_id(&sharer.owner) || other.is_named_only(&sharer.owner))?;
        let local = self.identities.local.borrow();
        let attached = local.values().find(|container| {
            owner.network_settings.endpoint_ids().any(|id| id == container.attached.port.netns)
        })?;
        let identity = attached.identity.as_ref().ok()?;
        sharer.warning(&identity.namespace, &identity.name)
    }
}

/// Describes the container of an endpoint that is leaving, unless that is done. Docker has locked the
/// container, so it does not answer a request for its details. But it still lists the container with its
/// endpoint.
pub async fn describe_leaving<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    engine: &Path,
    endpoint_id: &str,
) -> Result<()> {
    if cni.endpoint_names().await.map_err(|error| anyhow!("{error}"))?.get(endpoint_id) != Some(&None) {
        return Ok(());
    }
    let list: Vec<ListedContainer> = timeout(LEAVE_TIMEOUT, get(engine, "/containers/json")).await??;
    let listed = list
        .into_iter()
        .find(|listed| listed.network_settings.endpoint_ids().any(|id| id == endpoint_id))
        .context("Docker does not list it")?;
    let name = listed.own_names().next().map(str::to_owned);
    let description = ContainerDescription { name, labels: listed.labels };
    cni.describe_endpoint(endpoint_id, description).await.map_err(|error| anyhow!("{error}"))
}

fn have_names(endpoints: &EndpointNames) -> bool {
    endpoints.values().all(Option::is_some)
}

/// Returns whether a listed container has an endpoint of weave whose name is missing or outdated.
fn has_outdated_name(listed: &ListedContainer, known: &EndpointNames) -> bool {
    listed.network_settings.endpoint_ids().any(|endpoint_id| match known.get(endpoint_id) {
        Some(Some(name)) => !listed.is_named_only(name),
        Some(None) => true,
        None => false,
    })
}

/// Subscribes to Docker's events. Returns `None` if that fails: then only renamed containers keep their old
/// names.
async fn open_events(engine: &Path) -> Option<Events> {
    let request = async { weave_http_client::get(UnixStream::connect(engine).await?, EVENTS).await };
    let (status, body) = timeout(API_TIMEOUT, request).await.ok()?.ok()?;
    if status == StatusCode::OK { Some(body.lines()) } else { None }
}

/// Returns the details of a container. They are empty if it is gone.
async fn inspect(engine: &Path, id: &str) -> Result<ContainerDetails> {
    get(engine, &format!("/containers/{id}/json")).await
}

/// Returns the object at a path of the API, or the default if it is gone.
async fn get<T: DeserializeOwned + Default>(engine: &Path, path: &str) -> Result<T> {
    weave_http_client::get_json(engine, path).await.map(parse).context("cannot ask Docker for them")
}
