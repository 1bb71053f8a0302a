//! Names the containers that Docker or podman lists in a network of weave, but that have no interface, as after `weave reset`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;
use weave_cni_server::descriptions::Runtime;
use weave_http_client::get_json;
use weave_proto::text::abridged;
use weave_reporting::notes::{Notes, ProblemKind};

use super::registry::Identities;
use super::rules::{LocalContainer, is_recovered};

/// The time between two checks. A container that starts or ends is in only one of them.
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
    let mut local = identities.local();
    let mut earlier = BTreeSet::new();
    loop {
        let mut attached = Vec::from_iter(local.borrow_and_update().values().cloned());
        let mut found = BTreeSet::new();
        // A connection to the socket of a stopped Docker would make systemd start it.
        let may_ask_docker =
            Path::new("/run/docker.pid").exists() || !Path::new("/run/systemd/system").exists();
        let docker_socket = if may_ask_docker { docker.as_ref() } else { None };
        for socket in [docker_socket, podman.as_ref()] {
            if let Some(socket) = socket
                && let Ok(names) = find_detached(socket, &attached).await
            {
                found.extend(names);
            }
        }
        let names = abridged(found.intersection(&earlier), MAX_NAMED);
        let note = format!("running containers have lost their interface of weave: {names}; restart them");
        notes.set(ProblemKind::DetachedContainers, (!names.is_empty()).then_some(note));
        earlier = found;
        let has_left = |it: &LocalContainer| {
            it.attached.runtime() == Runtime::Docker
                && !identities.local.borrow().contains_key(&it.attached.key)
        };
        while earlier.is_empty() && !attached.iter().any(has_left) {
            attached = Vec::from_iter(local.borrow_and_update().values().cloned());
            local.changed().await?;
        }
        // These need no first check, because the agent knows of their loss without asking Docker.
        earlier.extend(
            local.borrow().values().filter(|it| it.attached.has_lost_interface).map(LocalContainer::name),
        );
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the names of the runtime's running containers that have no interface in `attached`.
async fn find_detached(socket: &Path, attached: &[LocalContainer]) -> Result<Vec<String>> {
    let networks = get_json(socket, "/networks").await?;
    let containers = get_json(socket, "/containers/json").await?;
    let own = networks.as_array().into_iter().flatten().filter(|network| network["Driver"] == "weave");
    let mut names = Vec::new();
    for network in own.filter_map(|network| network["Name"].as_str()) {
        for container in containers.as_array().into_iter().flatten().filter(|it| it["State"] == "running") {
            let endpoint = &container["NetworkSettings"]["Networks"][network];
            let Some(Ok(address)) = endpoint["IPAddress"].as_str().map(str::parse::<std::net::IpAddr>) else {
                continue;
            };
            // A newer container may have got the same address.
            let mut holders = attached
                .iter()
                .map(|it| &it.attached)
                .filter(|it| it.port.address == address && !it.has_lost_interface);
            if !holders.any(|it| {
                it.runtime() == Runtime::Podman || is_recovered(it) || endpoint["EndpointID"] == it.port.netns
            }) {
                names.extend(
                    container["Names"][0].as_str().map(|name| name.trim_start_matches('/').to_owned()),
                );
            }
        }
    }
    Ok(names)
}
