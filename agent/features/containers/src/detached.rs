//! Names the containers that Docker or podman lists in a network of weave, but that have no interface, as
//! after `weave reset`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::time::sleep;
use weave_http_client::get_json;
use weave_proto::local::cni::Runtime;
use weave_proto::text::abridged;
use weave_reporting::notes::{Notes, ProblemKind};

use super::api::{ContainerState, Endpoint, ListedContainer, ListedNetwork, NetworkDriver, parse_list};
use super::dockerd::may_ask_docker;
use super::registry::Identities;
use weave_container_records::LocalContainer;

/// The time between two checks. A container that starts or ends looks detached for a shorter time. So one
/// check makes it a *suspect*, and only the next one causes the warning.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The most containers that the problem names.
const MAX_NAMED: usize = 10;

/// Checks at the start, after a container of Docker has lost its interface, and while the problem lasts.
pub async fn watch(
    identities: Identities,
    docker: Option<PathBuf>,
    podman: Option<PathBuf>,
    notes: Notes,
) -> Result<()> {
    identities.table().wait_for(|table| !table.is_starting).await?;
    let sockets = RuntimeSockets { docker, podman };
    let mut local = identities.local();
    let mut suspects = BTreeSet::new();
    loop {
        let attached = Vec::from_iter(local.borrow_and_update().values().cloned());
        let detached = sockets.detached_containers(&attached).await;
        let confirmed = detached.intersection(&suspects).cloned().collect();
        notes.set(ProblemKind::DetachedContainers, warning(&confirmed));
        suspects = detached;

        if suspects.is_empty() {
            wait_for_docker_departure(&identities, attached).await?;
        }

        // A container needs no first check if the agent itself has seen the loss of its interface.
        for container in local.borrow().values() {
            if container.attached.has_lost_interface {
                suspects.insert(container.name());
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Waits until a container of Docker loses its interface: one of `attached`, or one that is attached later.
async fn wait_for_docker_departure(identities: &Identities, attached: Vec<LocalContainer>) -> Result<()> {
    let mut local = identities.local();
    let changes = identities.local_changes();
    let of_docker = |container: &&LocalContainer| container.attached.runtime == Runtime::Docker;
    let mut known: BTreeSet<_> = attached
        .iter()
        .chain(local.borrow().values())
        .filter(of_docker)
        .map(|container| container.attached.key.clone())
        .collect();
    let mut changed = known.clone();
    loop {
        for key in changed {
            match local.borrow().get(&key) {
                Some(container) if of_docker(&container) => _ = known.insert(key),
                None if known.contains(&key) => return Ok(()),
                Some(_) | None => {}
            }
        }
        local.changed().await?;
        changed = changes.take().into_iter().map(|(key, _)| key).collect();
    }
}

/// The API sockets of the runtimes. `None` for one that the agent must not ask.
struct RuntimeSockets {
    docker: Option<PathBuf>,
    podman: Option<PathBuf>,
}

impl RuntimeSockets {
    /// Returns the names of the detached containers of those runtimes that respond.
    async fn detached_containers(&self, attached: &[LocalContainer]) -> BTreeSet<String> {
        let docker = if may_ask_docker() { self.docker.as_ref() } else { None };
        let mut names = BTreeSet::new();
        for socket in docker.into_iter().chain(&self.podman) {
            match find_detached(socket, attached).await {
                Ok(found) => names.extend(found),
                // This is no warning, because the runtime need not be installed.
                Err(error) => tracing::debug!(
                    socket = %socket.display(),
                    error = format!("{error:#}"),
                    "cannot look for detached containers"
                ),
            }
        }
        names
    }
}

/// Returns the names of the runtime's running containers that have no interface in `attached`.
async fn find_detached(socket: &Path, attached: &[LocalContainer]) -> Result<Vec<String>> {
    let networks: Vec<ListedNetwork> =
        parse_list(get_json(socket, "/networks").await?).context("cannot list the networks")?;
    let containers: Vec<ListedContainer> =
        parse_list(get_json(socket, "/containers/json").await?).context("cannot list the containers")?;

    let mut names = Vec::new();
    for network in networks.iter().filter(|network| network.driver == NetworkDriver::Weave) {
        let Some(network) = &network.name else { continue };
        for container in containers.iter().filter(|container| container.state == ContainerState::Running) {
            if let Some(endpoint) = container.network_settings.endpoint_in(network)
                && is_detached(endpoint, attached)
            {
                names.extend(container.first_name().map(str::to_owned));
            }
        }
    }
    Ok(names)
}

/// Returns whether the runtime lists an address for an endpoint that has no interface in `attached`.
fn is_detached(endpoint: &Endpoint, attached: &[LocalContainer]) -> bool {
    let Some(address) = endpoint.ipv4 else { return false };
    for container in attached {
        let holder = &container.attached;
        if holder.port.address != address || holder.has_lost_interface {
            continue;
        }
        // A newer container may have got the same address. Only the ID of Docker's endpoint can show that.
        let has_endpoint_id = holder.runtime != Runtime::Podman && !holder.is_recovered();
        let is_same_endpoint = endpoint.id.is_some() && endpoint.id.as_deref() == holder.docker_endpoint_id();
        if !has_endpoint_id || is_same_endpoint {
            return false;
        }
    }
    true
}

fn warning(detached: &BTreeSet<String>) -> Option<String> {
    let names = abridged(detached, MAX_NAMED);
    if names.is_empty() {
        return None;
    }
    Some(format!("running containers have lost their interface of weave: {names}; restart them"))
}
