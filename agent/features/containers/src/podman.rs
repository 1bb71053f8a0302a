//! Asks podman's API for the labels of its containers. podman passes them neither to CNI plugins nor to those
//! of netavark.
//!
//! podman answers only when the container has started, and the start waits for the ADD. So the agent asks
//! next to the ADD. A short job may be removed by then. Its labels are still in podman's events.
//!
//! Of a pod, podman attaches only the *infra container*, which has the pod's labels. If these name no
//! namespace, the pod gets that of a member. No plugin is called when a member joins a running pod, so an
//! agent with policies checks regularly.
//!
//! The task also warns of what it finds in podman's responses: a container in the wrong namespace, an ignored
//! `--dns`, and networks in which DNS or the policies work differently than the operator may expect.

mod health;
mod sharers;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Error, Result};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::sync::watch;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_container_records::Input;
use weave_os::tick::sleep;
use weave_proto::local::cni::{AttachmentKey, ContainerDescription, ErrorCode, Runtime};
use weave_proto::networks::Network;
use weave_proto::ports::DNS_ADDRESS;
use weave_reporting::notes::{Notes, ProblemKind};

use self::sharers::{SharerCache, adopt_namespace};
use super::api::{
    ContainerDetails, Event, ListedContainer, NetworkDriver, PodmanNetwork, filters_parameter, parse_object,
};
use super::differences::{self, ContainerNetworks};
use super::images::Images;
use super::registry::Identities;
use weave_container_records::LocalContainer;

/// How the paths of podman's own API begin. That of Docker knows no pods.
const LIBPOD: &str = "/v4.0.0/libpod";
const REMEDY: &str = "run `systemctl enable --now podman.socket`, or set --podman-api";
/// The time until podman is asked again after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two requests while a pod or a container with a health check is attached. It is below the
/// five idle seconds after which podman's service ends.
const POD_INTERVAL: Duration = Duration::from_secs(3);
/// The time between two requests that are not urgent. Each can make systemd start podman's service.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// The attributes of an event that are no labels of its container, other than the name.
const EVENT_PROPERTIES: [&str; 3] = ["image", "containerExitCode", "podId"];

/// A described container. It differs after `podman network connect`, so its networks are read again.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ConnectedContainer {
    id: String,
    interfaces: usize,
}

/// The task that asks podman.
pub struct PodmanWatch<A, P> {
    pub cni: Arc<Cni<A, P>>,
    pub identities: Identities,
    pub images: Images,
    pub has_dns: bool,
    /// `None` if the agent must not ask podman.
    pub socket: Option<PathBuf>,
    /// `None` while the node has no source of policies.
    pub policy_hash: watch::Receiver<Option<u64>>,
    pub notes: Notes,
}

impl<A: AddressAllocator, P: PortManager> PodmanWatch<A, P> {
    /// Describes podman's containers, and keeps the warnings about them up to date. Never returns.
    pub async fn run(self) {
        tokio::select! {
            () = self.describe_new_containers() => {}
            () = self.describe_departed_containers() => {}
            () = self.watch_namespaces() => {}
            () = self.report_differences() => {}
            () = self.report_health() => {}
        }
    }

    /// Reads the networks of each described container once, and keeps the warning about them up to date.
    async fn report_differences(&self) {
        let mut changes = self.identities.local();
        let mut known = BTreeMap::new();
        loop {
            known = self.read_networks(known).await;
            let warning = differences::warning(known.values(), Vec::new());
            self.notes.set(ProblemKind::PodmanDifferences, warning);
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the networks of the described containers. Asks podman only for those that `earlier` lacks.
    async fn read_networks(
        &self,
        mut earlier: BTreeMap<ConnectedContainer, ContainerNetworks>,
    ) -> BTreeMap<ConnectedContainer, ContainerNetworks> {
        let mut interfaces_by_id = BTreeMap::<_, usize>::new();
        for LocalContainer { attached, .. } in self.containers() {
            if attached.description.is_some() {
                *interfaces_by_id.entry(attached.key.container).or_default() += 1;
            }
        }

        let mut known = BTreeMap::new();
        for (id, interfaces) in interfaces_by_id {
            let container = ConnectedContainer { id, interfaces };
            let networks = match earlier.remove(&container) {
                Some(networks) => Ok(networks),
                None => self.networks_of(&container.id).await,
            };
            match networks {
                Ok(networks) => {
                    known.insert(container, networks);
                }
                // The networks are needed only for advice. The next change reads the container again.
                Err(error) => tracing::debug!(
                    container = container.id,
                    error = format!("{error:#}"),
                    "cannot read the networks of a container of podman"
                ),
            }
        }
        known
    }

    async fn networks_of(&self, id: &str) -> Result<ContainerNetworks> {
        let details = self.inspect(id).await?.context("podman does not know it")?;
        let mut networks = Vec::new();
        for name in details.network_settings.networks.as_ref().context("it has no networks")?.keys() {
            let response = self.get(&format!("networks/{name}/json")).await?;
            let network = parse_object(response).with_context(|| format!("cannot inspect network {name}"))?;
            // A network that has been removed meanwhile needs no warning.
            if let Some(network) = network {
                networks.push(network);
            }
        }
        Ok(ContainerNetworks::from_podman(&details, &networks))
    }

    fn has_policies(&self) -> bool {
        self.policy_hash.borrow().is_some()
    }

    /// Warns of containers in the wrong namespace. Until the node has policies, that matters only to DNS.
    async fn watch_namespaces(&self) {
        while !self.has_policies() {
            self.check_shared_services();
            sleep(POD_INTERVAL).await;
        }
        self.watch_sharers().await;
    }

    fn containers(&self) -> Vec<LocalContainer> {
        let local = self.identities.local.borrow();
        local.values().filter(|container| container.attached.runtime == Runtime::Podman).cloned().collect()
    }

    /// Describes each container that has no description, and retries after an error.
    async fn describe_new_containers(&self) {
        let mut changes = self.identities.local();
        let mut dns_warnings = BTreeMap::new();
        loop {
            let error = self.describe_waiting(&mut dns_warnings).await.err();
            self.notes.set(ProblemKind::IgnoredDnsOption, dns_warnings.values().next().cloned());
            self.identities.report(Input::Failing(Runtime::Podman, error.is_some()));

            // Only network policies need the labels urgently. They isolate a container until then.
            let mut interval = IDLE_INTERVAL;
            if self.has_policies() {
                if error.is_some() {
                    interval = RETRY_INTERVAL;
                }
                let warning = error.map(|error| {
                    format!("network policies lack the labels of podman's containers: {error:#}; {REMEDY}")
                });
                self.notes.set(ProblemKind::PodmanLabels, warning);
            } else if let Some(error) = error {
                tracing::debug!(error = format!("{error:#}"), "cannot describe the containers of podman");
            }
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = tokio::time::sleep(interval) => {}
            }
        }
    }

    /// Describes all containers without a description or networks, and updates the warnings about their option `--dns`.
    /// Returns the first error.
    async fn describe_waiting(&self, dns_warnings: &mut BTreeMap<AttachmentKey, String>) -> Result<()> {
        let mut waiting = self.containers();
        dns_warnings.retain(|key, _| waiting.iter().any(|container| container.attached.key == *key));
        waiting.retain(|it| it.attached.description.is_none() || it.must_ask_for_networks());
        let results = join_all(waiting.iter().map(|container| self.describe(&container.attached.key))).await;

        let mut outcome = Ok(());
        for (container, result) in waiting.iter().zip(results) {
            let key = &container.attached.key;
            match result {
                Ok(details) => {
                    if let Some(warning) = ignored_dns_warning(&details) {
                        dns_warnings.insert(key.clone(), warning);
                    }
                }
                // A container that has ended meanwhile is no reason for a warning.
                Err(_) if !self.identities.local.borrow().contains_key(key) => {}
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    /// Describes the containers that have ended before podman has reported them, for the flow log.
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
            // The new entry is not pending, so each container is tried only once.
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

    /// Returns the description of an ended container, from its details or else from its event. `None` if
    /// podman reports neither. The container is not asked for again, because it has no more packets.
    async fn description_after_end(&self, id: &str) -> Option<ContainerDescription> {
        match self.inspect(id).await {
            Ok(Some(details)) => match self.description(&details).await {
                Ok(description) => return Some(description),
                Err(error) => log_undescribed(id, &error),
            },
            Ok(None) => {}
            Err(error) => log_undescribed(id, &error),
        }
        match self.description_from_event(id).await {
            Ok(description) => Some(description),
            Err(error) => {
                log_undescribed(id, &error);
                None
            }
        }
    }

    /// Reads a description from the `start` event. A container that was removed at its end has exactly one.
    async fn description_from_event(&self, id: &str) -> Result<ContainerDescription> {
        let filters = filters_parameter(&json!({"container": [id], "event": ["start"]}));
        let response = self.get(&format!("events?stream=false&since=2m&{filters}")).await?;
        let event: Event = parse_object(response)?.context("podman has no event of its start")?;
        let mut labels = event.actor.attributes;
        let name = labels.remove("name").context("podman has no event with its name")?;
        labels.retain(|key, _| !EVENT_PROPERTIES.contains(&key.as_str()));
        Ok(ContainerDescription { name: Some(name), labels, ..ContainerDescription::default() })
    }

    /// Warns if DNS needs the namespaces that podman does not report. Otherwise, a node without policies
    /// needs no such socket.
    fn check_shared_services(&self) {
        let is_failing = weave_os::sync::lock(&self.identities.records).is_failing(Runtime::Podman);
        let service = is_failing
            .then(|| weave_dns::name_in_several_namespaces(&self.identities.table.borrow()))
            .flatten();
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
        self.restore_network(key, &details).await?;
        let description = if details.is_infra {
            self.pod_description(key, &details).await?
        } else {
            self.description(&details).await?
        };
        self.store(key, description).await?;
        Ok(details)
    }

    /// Stores the network of an attachment again, if that was lost with its file.
    async fn restore_network(&self, key: &AttachmentKey, details: &ContainerDetails) -> Result<()> {
        let lacking = self.identities.lacking_networks(Runtime::Podman).into_iter().find(|it| it.key == *key);
        let endpoint = lacking.and_then(|it| details.network_settings.endpoint_at(it.port.address));
        let Some((name, _)) = endpoint else { return Ok(()) };
        let found = parse_object(self.get(&format!("networks/{name}/json")).await?)?;
        let network = match found.with_context(|| format!("podman does not know the network {name}"))? {
            PodmanNetwork { driver: NetworkDriver::Weave, internal, .. } => {
                Network { name: name.clone(), is_internal: internal }
            }
            // It uses the CNI plugin.
            PodmanNetwork { .. } => Network::default(),
        };
        Ok(self.cni.set_network(key, network).await?)
    }

    async fn description(&self, details: &ContainerDetails) -> Result<ContainerDescription> {
        self.images.describe(details.into(), self.get(&format!("images/{}/json", details.image))).await
    }

    /// Returns the description of an infra container, with the name of its pod and the namespace of a member.
    async fn pod_description(
        &self,
        key: &AttachmentKey,
        infra: &ContainerDetails,
    ) -> Result<ContainerDescription> {
        let mut description = self.description(infra).await?;
        let mut members = self.list().await?;
        members.retain(|listed| listed.pod == infra.pod);
        if let Some(member) = members.first()
            && !member.pod_name.is_empty()
        {
            description.name = Some(member.pod_name.clone());
        }

        let sharers = self.sharers(&members, &mut SharerCache::new()).await?;
        adopt_namespace(&mut description, key, &sharers);
        Ok(description)
    }

    async fn store(&self, key: &AttachmentKey, description: ContainerDescription) -> Result<()> {
        match self.cni.describe(key, description).await {
            // The container may have ended meanwhile.
            Err(error) if error.code == ErrorCode::UnknownContainer => Ok(()),
            result => Ok(result?),
        }
    }

    /// Returns all containers, also those that have not started yet.
    async fn list(&self) -> Result<Vec<ListedContainer>> {
        let list = self.get("containers/json?all=true").await?;
        let list = list.context("podman's list is invalid: the answer has the status 404")?;
        serde_json::from_value(list).context("podman's list is invalid")
    }

    /// Returns the details of a container. `None` if podman does not know it.
    async fn inspect(&self, id: &str) -> Result<Option<ContainerDetails>> {
        let response = self.get(&format!("containers/{id}/json")).await?;
        parse_object(response).with_context(|| format!("cannot inspect container {id}"))
    }

    async fn get(&self, path: &str) -> Result<Option<Value>> {
        let socket = self.socket.as_ref().context("--podman-api is empty")?;
        let answer = weave_http_client::get_json(socket, &format!("{LIBPOD}/{path}")).await;
        answer.with_context(|| format!("cannot ask {}", socket.display()))
    }
}

fn log_undescribed(id: &str, error: &Error) {
    tracing::debug!(container = id, error = format!("{error:#}"), "cannot describe an ended container");
}

/// Returns a warning if podman has given a container the agent's DNS server, although `--dns` names
/// another.
fn ignored_dns_warning(details: &ContainerDetails) -> Option<String> {
    let server = details.dns_servers().iter().find(|server| server.parse() != Ok(DNS_ADDRESS))?;
    let used = weave_dns::resolvers(details.resolv_conf_path.as_deref()?)
        .inspect_err(|error| tracing::debug!(container = details.id, %error, "cannot read resolv.conf"))
        .ok()?;
    let name = details.name.as_deref()?;
    if used.iter().all(|used| used.ip() != DNS_ADDRESS)
        || used.iter().any(|used| server.parse() == Ok(used.ip()))
    {
        return None;
    }
    Some(format!(
        "podman ignores `--dns {server}` of the container {name}, because its network names the agent's DNS server; use a \
         network from `podman network create --driver weave --disable-dns`"
    ))
}
