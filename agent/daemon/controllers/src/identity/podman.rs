//! Asks podman's API for the labels of its containers. podman passes them neither to CNI plugins nor to those
//! of netavark.
//!
//! podman answers only when the container has started, and the start waits for the ADD. So the agent asks
//! next to the ADD. A short job may be removed by then. Its labels are still in podman's events.
//!
//! Of a pod, podman attaches only the *infra container*, which has the pod's labels. If these name no
//! namespace, the pod gets that of a member. No plugin is called when a member joins a running pod, so an
//! agent with policies checks regularly.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures_util::future::join_all;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use weave_cni_server::descriptions::Runtime;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_os::tick::sleep;
use weave_proto::local::cni::{AttachmentKey, ContainerDescription, ErrorCode};
use weave_proto::peer::directory::Directory;
use weave_proto::peer::labels::NAMESPACE_LABEL;
use weave_proto::ports::DNS_ADDRESS;
use weave_reporting::notes::{Notes, ProblemKind};

use super::api::{ContainerDetails, Event, ListedContainer, NetworkSharer, parse};
use super::differences::{self, ContainerNetworks};
use super::registry::Identities;
use super::rules::{LocalContainer, named_namespace};

/// How the paths of podman's own API begin. That of Docker knows no pods.
const LIBPOD: &str = "/v4.0.0/libpod";
const REMEDY: &str = "run `systemctl enable --now podman.socket`, or set --podman-api";
/// The time until podman is asked again after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two checks while a pod is attached. It is below the five idle seconds after which
/// podman's service ends.
const POD_INTERVAL: Duration = Duration::from_secs(3);
/// The time between two requests that are not urgent. Each can make systemd start podman's service.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// The result of [`NetworkSharer::new`] by the container's ID. It does not change, and needs a request.
type SharerCache = BTreeMap<String, Option<NetworkSharer>>;

/// When the containers that share a network are checked again, unless the attached ones change.
enum NextCheck {
    /// After [`POD_INTERVAL`], because a pod is attached or a warning may end.
    Soon,
    /// After [`IDLE_INTERVAL`].
    Idle,
}

/// The task that asks podman.
pub struct PodmanWatch<A, P> {
    pub cni: Arc<Cni<A, P>>,
    pub identities: Identities,
    /// `None` if the agent must not ask podman.
    pub socket: Option<PathBuf>,
    /// The DNS names of the mesh.
    pub directory: watch::Receiver<Directory>,
    /// `None` while the node has no source of policies.
    pub policy_hash: watch::Receiver<Option<u64>>,
    pub notes: Notes,
}

impl<A: AddressAllocator, P: PortManager> PodmanWatch<A, P> {
    /// Never returns.
    pub async fn run(self) {
        tokio::select! {
            () = self.describe_new_containers() => {}
            () = self.describe_departed_containers() => {}
            () = self.watch_namespaces() => {}
            () = self.report_differences() => {}
        }
    }

    /// Reads the networks of each described container once, and keeps the warning about them up to date.
    async fn report_differences(&self) {
        let mut changes = self.identities.local();
        let mut policies = self.identities.policy_namespaces.subscribe();
        let mut known = BTreeMap::<(String, usize), ContainerNetworks>::new();
        loop {
            // With the number of its interfaces in the key, a container is read again after `podman network
            // connect`.
            let mut interfaces = BTreeMap::<_, usize>::new();
            for LocalContainer { attached, .. } in self.containers() {
                if attached.description.is_some() {
                    *interfaces.entry(attached.key.container).or_default() += 1;
                }
            }

            let mut earlier = std::mem::take(&mut known);
            for key in interfaces {
                let networks = match earlier.remove(&key) {
                    Some(networks) => Some(networks),
                    None => self.networks_of(&key.0).await.ok(),
                };
                if let Some(networks) = networks {
                    known.insert(key, networks);
                }
            }

            let warning = differences::warning(known.values(), &policies.borrow_and_update(), Vec::new());
            self.notes.set(ProblemKind::PodmanDifferences, warning);
            // These cannot fail, because `self` has the senders.
            tokio::select! {
                _ = changes.changed() => {}
                _ = policies.changed() => {}
            }
        }
    }

    async fn networks_of(&self, id: &str) -> Result<ContainerNetworks> {
        let details = self.inspect(id).await?.unwrap_or_default();
        let mut networks = Vec::new();
        for name in details.network_settings.networks.as_ref().context("it has no networks")?.keys() {
            networks.push(parse(self.get(&format!("networks/{name}/json")).await?));
        }
        Ok(ContainerNetworks::from_podman(&details, &networks))
    }

    fn has_policies(&self) -> bool {
        self.policy_hash.borrow().is_some()
    }

    /// Checks what DNS needs until the node has policies, and then what these need.
    async fn watch_namespaces(&self) {
        while !self.has_policies() {
            self.check_shared_services();
            sleep(POD_INTERVAL).await;
        }
        self.watch_sharers().await;
    }

    fn containers(&self) -> Vec<LocalContainer> {
        let local = self.identities.local.borrow();
        local.values().filter(|container| container.attached.runtime() == Runtime::Podman).cloned().collect()
    }

    async fn describe_new_containers(&self) {
        let mut changes = self.identities.local();
        let mut dns_warnings = BTreeMap::new();
        loop {
            let mut waiting = self.containers();
            dns_warnings.retain(|key, _| waiting.iter().any(|container| container.attached.key == *key));
            waiting.retain(|container| container.attached.description.is_none());
            let results =
                join_all(waiting.iter().map(|container| self.describe(&container.attached.key))).await;
            for (container, result) in waiting.iter().zip(&results) {
                if let Ok(details) = result
                    && let Some(warning) = ignored_dns_warning(details)
                {
                    dns_warnings.insert(container.attached.key.clone(), warning);
                }
            }
            self.notes.set(ProblemKind::IgnoredDnsOption, dns_warnings.values().next().cloned());

            // A container that has ended meanwhile is no reason for a warning.
            let mut error = None;
            for (container, result) in waiting.iter().zip(results) {
                if result.is_err() && self.identities.local.borrow().contains_key(&container.attached.key) {
                    error = result.err();
                    break;
                }
            }
            self.identities.set_failing(Runtime::Podman, error.is_some());

            let interval =
                if self.has_policies() && error.is_some() { RETRY_INTERVAL } else { IDLE_INTERVAL };
            if self.has_policies() {
                let warning = error.map(|error| {
                    format!("network policies lack the labels of podman's containers: {error:#}; {REMEDY}")
                });
                self.notes.set(ProblemKind::PodmanLabels, warning);
            }
            let _timed_out = timeout(interval, changes.changed()).await;
        }
    }

    async fn describe_departed_containers(&self) {
        let mut departed = self.identities.departed();
        loop {
            let next = departed.borrow_and_update().iter().find(|container| container.is_pending).cloned();
            let Some(LocalContainer { mut attached, .. }) = next else {
                // This cannot fail, because `self` has the sender.
                let _ = departed.changed().await;
                continue;
            };
            // Without a description, the flow log reports flows without labels.
            attached.description = self.description_after_end(&attached.key.container).await;
            let described = LocalContainer::new(attached);
            self.identities.departed.send_modify(|all| {
                for container in all {
                    if container.attached.key == described.attached.key {
                        container.clone_from(&described);
                    }
                }
            });
        }
    }

    async fn description_after_end(&self, id: &str) -> Option<ContainerDescription> {
        if let Ok(Some(details)) = self.inspect(id).await {
            return Some(details.description());
        }
        // A container that was removed at its end has one such event.
        let filters = format!("%7B%22container%22:%5B%22{id}%22%5D,%22event%22:%5B%22start%22%5D%7D");
        let event = self.get(&format!("events?stream=false&since=2m&filters={filters}")).await.ok()?;
        let mut labels = parse::<Event>(event).actor.attributes;
        let name = labels.remove("name")?;
        labels.retain(|key, _| !["image", "containerExitCode", "podId"].contains(&key.as_str()));
        Some(ContainerDescription { name: Some(name), labels })
    }

    /// Warns if DNS needs the namespaces that podman does not report. Otherwise, a node without policies
    /// needs no such socket.
    fn check_shared_services(&self) {
        let mut service = None;
        if self.identities.failing.borrow().contains(&Runtime::Podman) {
            let directory = self.directory.borrow().clone();
            service = weave_dns::shared_service(&directory, &self.identities.table.borrow());
        }
        let warning = service.map(|service| {
                format!(
                    "containers of podman can get the addresses of another namespace for the name {service}, because podman \
                     does not report their labels; {REMEDY}"
                )
            });
        self.notes.set(ProblemKind::PodmanLabels, warning);
    }

    /// Stores the description of a container. Returns podman's details about it.
    async fn describe(&self, key: &AttachmentKey) -> Result<ContainerDetails> {
        let details = self.inspect(&key.container).await?;
        // Without its labels, the container could escape the policies that select it. So it stays isolated.
        let details = details.with_context(|| format!("podman does not know {}", key.container))?;
        let mut description = details.description();
        if details.is_infra {
            let mut members = self.list().await?;
            members.retain(|listed| listed.pod == details.pod);
            let pod_name = members.first().map(|listed| listed.pod_name.as_str());
            description.name =
                pod_name.filter(|name| !name.is_empty()).map(str::to_owned).or(description.name);
            let sharers = self.sharers(&members, &mut SharerCache::new()).await?;
            adopt_namespace(&mut description, key, &sharers);
        }
        self.store(key, description).await.map(|()| details)
    }

    async fn store(&self, key: &AttachmentKey, description: ContainerDescription) -> Result<()> {
        match self.cni.describe(key, description).await {
            Err(error) if error.code != ErrorCode::UnknownContainer => Err(anyhow!("{error}")),
            // The container may have ended meanwhile.
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Looks for containers that have joined the network of another, regularly and after each change of the
    /// attached ones.
    async fn watch_sharers(&self) {
        let mut cache = SharerCache::new();
        let mut checked = Vec::new();
        let mut due = Instant::now();
        let mut has_failed = false;
        loop {
            sleep(POD_INTERVAL).await;
            let mut owners = self.containers();
            owners.retain(|container| container.identity.is_ok());
            if owners == checked && Instant::now() < due {
                continue;
            }
            let result = self.check_sharers(&owners, &mut cache).await;
            due = Instant::now();
            if matches!(result, Ok(NextCheck::Idle)) {
                due += IDLE_INTERVAL;
            }

            // A single request can fail while podman removes a container.
            if has_failed && let Err(error) = &result {
                let warning =
                    format!("cannot check the namespaces of containers in podman's pods: {error:#}");
                self.notes.set(ProblemKind::PodmanSharedNetwork, Some(warning));
            }
            checked = owners;
            has_failed = result.is_err();
        }
    }

    /// Moves pods into the namespaces of their members, and warns of the other differences. Returns when the
    /// next check is due.
    async fn check_sharers(&self, owners: &[LocalContainer], cache: &mut SharerCache) -> Result<NextCheck> {
        let mut list = if owners.is_empty() { Vec::new() } else { self.list().await? };
        list.retain(|listed| listed.state != "exited");
        let sharers = self.sharers(&list, cache).await?;

        let mut has_pods = false;
        let mut warning = None;
        for LocalContainer { attached, identity, .. } in owners {
            let id = attached.key.container.as_str();
            let is_pod = list.iter().any(|listed| listed.has_id(id) && listed.is_infra);
            has_pods |= is_pod;
            let mut description = attached.description.clone().unwrap_or_default();
            if is_pod && adopt_namespace(&mut description, &attached.key, &sharers) {
                self.store(&attached.key, description).await?;
            } else if let Ok(owner) = identity {
                let mut own = sharers.iter().filter(|sharer| sharer.owner == id);
                warning =
                    warning.or_else(|| own.find_map(|sharer| sharer.warning(&owner.namespace, &owner.name)));
            }
        }

        let next_check = if has_pods || warning.is_some() { NextCheck::Soon } else { NextCheck::Idle };
        self.notes.set(ProblemKind::PodmanSharedNetwork, warning);
        Ok(next_check)
    }

    /// Returns the sharers among the listed containers.
    async fn sharers(&self, list: &[ListedContainer], cache: &mut SharerCache) -> Result<Vec<NetworkSharer>> {
        let mut earlier = std::mem::take(cache);
        for listed in list.iter().filter(|listed| named_namespace(&listed.labels).is_some()) {
            let id = listed.id.as_deref().unwrap_or_default();
            let sharer = match earlier.remove(id) {
                Some(known) => known,
                None => {
                    let host_config = self.inspect(id).await?.and_then(|details| details.host_config);
                    host_config.and_then(|config| NetworkSharer::new(listed, &config))
                }
            };
            cache.insert(id.to_owned(), sharer);
        }
        Ok(cache.values().flatten().cloned().collect())
    }

    /// Returns all containers, also those that have not started yet.
    async fn list(&self) -> Result<Vec<ListedContainer>> {
        serde_json::from_value(self.get("containers/json?all=true").await?)
            .context("podman's list is invalid")
    }

    /// Returns the details of a container. `None` if podman does not know it.
    async fn inspect(&self, id: &str) -> Result<Option<ContainerDetails>> {
        self.get(&format!("containers/{id}/json")).await.map(parse)
    }

    async fn get(&self, path: &str) -> Result<Value> {
        let socket = self.socket.as_ref().context("--podman-api is empty")?;
        let answer = weave_http_client::get_json(socket, &format!("{LIBPOD}/{path}")).await;
        answer.with_context(|| format!("cannot ask {}", socket.display()))
    }
}

/// Returns a warning if podman has given a container only the agent's DNS server, although `--dns` names
/// another.
fn ignored_dns_warning(details: &ContainerDetails) -> Option<String> {
    let server = details.dns_servers().iter().find(|server| server.parse() != Ok(DNS_ADDRESS))?;
    let used = weave_dns::resolvers(details.resolv_conf_path.as_deref()?).ok()?;
    let name = details.name.as_deref()?;
    if !used.iter().map(std::net::SocketAddr::ip).eq([DNS_ADDRESS]) {
        return None;
    }
    Some(format!(
        "podman ignores `--dns {server}` of the container {name}, because its network names the agent's DNS server; use a \
         network from `podman network create --driver weave --disable-dns`"
    ))
}

/// Gives a pod without a namespace that of a member. Returns whether it has got one.
fn adopt_namespace(pod: &mut ContainerDescription, infra: &AttachmentKey, sharers: &[NetworkSharer]) -> bool {
    if named_namespace(&pod.labels).is_some() {
        return false;
    }

    let Some(member) = sharers.iter().find(|sharer| sharer.owner == infra.container) else { return false };
    pod.labels.insert(NAMESPACE_LABEL.to_owned(), member.namespace.clone());
    true
}
