//! Names the containers that Docker has stopped trying to start, because the agent was down.
//!
//! Docker starts a container with a restart policy only once after a boot. If weave's driver does not respond, it records
//! the error and never tries again. That can only have happened before this agent started, so the checks end as soon as no
//! such container is left.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use tokio::time::sleep;
use weave_http_client::{HttpError, get_json};
use weave_proto::text::abridged;
use weave_reporting::notes::{Notes, ProblemKind};

use super::api::{
    ContainerDetails, ListedContainer, ListedNetwork, NetworkDriver, filters_parameter, parse_list,
    parse_object,
};
use super::dockerd::may_ask_docker;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The most containers that the problem names.
const MAX_NAMED: usize = 10;

/// Keeps the warning up to date. Never returns.
pub async fn watch(docker: Option<PathBuf>, notes: Notes) {
    while let Some(socket) = docker.as_ref().filter(|_| may_ask_docker()) {
        match find(socket).await {
            Ok(names) if names.is_empty() => break,
            Ok(names) => notes.set(ProblemKind::AbandonedContainers, Some(warning(&names))),
            // Docker responds only when it has tried all containers, which takes minutes without the agent.
            Err(error) if matches!(error.downcast_ref(), Some(HttpError::Timeout(_))) => {}
            // This is no warning, because Docker need not be installed. When it starts, it tries all containers again.
            Err(error) => {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "cannot look for containers that have not started"
                );
                break;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
    notes.set(ProblemKind::AbandonedContainers, None);
    std::future::pending().await
}

async fn find(socket: &Path) -> Result<BTreeSet<String>> {
    let mut networks: Vec<ListedNetwork> = parse_list(get_json(socket, "/networks").await?)?;
    networks.retain(|network| network.driver == NetworkDriver::Weave);
    let filters = filters_parameter(&json!({"status": ["exited"]}));
    let stopped: Vec<ListedContainer> =
        parse_list(get_json(socket, &format!("/containers/json?all=1&{filters}")).await?)?;

    let mut names = BTreeSet::new();
    for listed in stopped {
        let mut of_weave = networks.iter().filter_map(|network| network.name.as_deref());
        let is_in_weave = of_weave.any(|network| listed.network_settings.endpoint_in(network).is_some());
        if is_in_weave
            && let Some(id) = &listed.id
            && let Some(details) = parse_object(get_json(socket, &format!("/containers/{id}/json")).await?)?
            && is_abandoned(&details)
        {
            names.extend(listed.first_name().map(str::to_owned));
        }
    }
    Ok(names)
}

/// Returns whether a stopped container should run, and its last start has failed in a call to a driver.
fn is_abandoned(details: &ContainerDetails) -> bool {
    let policy = details.host_config.as_ref().map_or("", |config| &config.restart_policy.name);
    let error = &details.state.error;
    !["", "no"].contains(&policy)
        && ["plugin", "IpamDriver.", "NetworkDriver."].iter().any(|text| error.contains(text))
}

fn warning(names: &BTreeSet<String>) -> String {
    format!(
        "Docker has given up starting containers while the agent was down: {}; start them with `docker start`, or remove them",
        abridged(names, MAX_NAMED)
    )
}
