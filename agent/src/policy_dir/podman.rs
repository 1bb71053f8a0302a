//! Asks podman's API for the labels of its containers. podman passes them neither to CNI plugins nor to those of netavark.
//!
//! podman answers only when the container has started, and the start waits for the ADD. So the agent asks next to the ADD, and
//! network policies isolate the container meanwhile.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures_util::future::join_all;
use tokio::sync::watch;
use weave_base::notes::{Notes, Topic};
use weave_cni_server::descriptions::AttachedContainer;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_proto::local::cni::{AttachmentKey, ErrorCode};

use crate::api::docker::description;
use crate::http_client;

/// The time until podman is asked again after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Stores the name and the labels of each container that awaits them. Runs until the agent stops.
pub(super) async fn describe_containers<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    socket: Option<&Path>,
    mut containers: watch::Receiver<Vec<AttachedContainer>>,
    notes: &Notes,
) -> Result<()> {
    loop {
        let mut waiting = containers.borrow_and_update().clone();
        waiting.retain(AttachedContainer::awaits_podman);
        let results = join_all(waiting.iter().map(|container| describe(cni, socket, &container.key))).await;
        let warning = results.into_iter().find_map(Result::err).map(|error| {
            format!(
                "network policies lack the labels of podman's containers: {error:#}; run `systemctl enable --now \
                 podman.socket`, or set --podman-api"
            )
        });
        let has_failed = warning.is_some();
        notes.set(Topic::PodmanLabels, warning);
        if has_failed {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else {
            containers.changed().await?;
        }
    }
}

async fn describe<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    socket: Option<&Path>,
    key: &AttachmentKey,
) -> Result<()> {
    let socket = socket.context("--podman-api is empty")?;
    let answer = http_client::get_json(socket, &format!("/containers/{}/json", key.container)).await;
    let container = answer.with_context(|| format!("cannot ask {}", socket.display()))?;
    // Without its labels, the container could escape the policies that select it. So it stays isolated.
    anyhow::ensure!(!container.is_null(), "{} does not know {}", socket.display(), key.container);
    match cni.describe(key, description(&container)).await {
        Err(error) if error.code != ErrorCode::UnknownContainer => Err(anyhow!("{error}")),
        // The container may have ended meanwhile.
        Ok(()) | Err(_) => Ok(()),
    }
}
