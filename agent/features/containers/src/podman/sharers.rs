//! Follows the containers of podman that use the network of another, such as the members of a pod.
//!
//! Such a container is a *sharer*, and the other one is the *owner* of the network.

use std::collections::BTreeMap;

use anyhow::Result;
use tokio::time::Instant;
use weave_cni_server::{AddressAllocator, PortManager};
use weave_os::tick::sleep;
use weave_proto::labels::NAMESPACE_LABEL;
use weave_proto::local::cni::{AttachmentKey, ContainerDescription};
use weave_reporting::notes::ProblemKind;

use super::{IDLE_INTERVAL, POD_INTERVAL, PodmanWatch};
use crate::api::{ContainerState, ListedContainer, NetworkSharer};
use weave_container_records::LocalContainer;
use weave_container_records::rules::{named_namespace, without_namespace_of_image};

/// The inspected containers by ID, with `None` for those that are not sharers. A container's network mode
/// never changes, so one request to podman is enough.
pub(super) type SharerCache = BTreeMap<String, Option<NetworkSharer>>;

/// How a check has ended. Unless it is idle, the next one follows after [`POD_INTERVAL`].
enum LastCheck {
    /// A pod may gain a member, or a sharer that caused a warning may exit. Neither changes the attached
    /// containers, so only another check can notice it.
    NeedsPolling,
    /// The next check waits until the attached containers differ from `owners`, or until it is `due`.
    Idle {
        owners: Vec<LocalContainer>,
        due: Instant,
    },
    Failed,
}

impl LastCheck {
    fn still_holds_for(&self, present: &[LocalContainer]) -> bool {
        match self {
            Self::Idle { owners, due } => owners == present && Instant::now() < *due,
            Self::NeedsPolling | Self::Failed => false,
        }
    }
}

impl<A: AddressAllocator, P: PortManager> PodmanWatch<A, P> {
    /// Looks for containers that have joined the network of another, regularly and after each change of the
    /// attached ones.
    pub(super) async fn watch_sharers(&self) {
        let mut cache = SharerCache::new();
        let mut last = LastCheck::NeedsPolling;
        loop {
            sleep(POD_INTERVAL).await;
            let mut owners = self.containers();
            // Without an identity, an owner has no namespace to compare with those of its sharers.
            owners.retain(|container| container.identity.is_ok());
            if last.still_holds_for(&owners) {
                continue;
            }

            last = match self.check_sharers(owners, &mut cache).await {
                Ok(check) => check,
                Err(error) => {
                    // A single request can fail while podman removes a container, so warn only from the second
                    // failure in a row.
                    if matches!(last, LastCheck::Failed) {
                        let warning =
                            format!("cannot check the namespaces of containers in podman's pods: {error:#}");
                        self.notes.set(ProblemKind::PodmanSharedNetwork, Some(warning));
                    } else {
                        tracing::debug!(error = format!("{error:#}"), "cannot check podman's pods");
                    }
                    LastCheck::Failed
                }
            };
        }
    }

    /// Moves pods into the namespaces of their members, and warns of a sharer in another namespace than its
    /// owner.
    async fn check_sharers(&self, owners: Vec<LocalContainer>, cache: &mut SharerCache) -> Result<LastCheck> {
        let mut list = if owners.is_empty() { Vec::new() } else { self.list().await? };
        list.retain(|listed| listed.state != ContainerState::Exited);
        let sharers = self.sharers(&list, cache).await?;

        let mut has_pods = false;
        let mut warning = None;
        for owner in &owners {
            let attached = &owner.attached;
            let is_pod = list.iter().any(|listed| listed.has_id(&attached.key.container) && listed.is_infra);
            if is_pod {
                has_pods = true;
                let mut description = attached.description.clone().unwrap_or_default();
                let has_moved = adopt_namespace(&mut description, &attached.key, &sharers);
                if has_moved {
                    self.store(&attached.key, description).await?;
                    continue;
                }
            }
            warning = warning.or_else(|| sharing_warning(owner, &sharers));
        }

        let needs_polling = has_pods || warning.is_some();
        self.notes.set(ProblemKind::PodmanSharedNetwork, warning);
        Ok(if needs_polling {
            LastCheck::NeedsPolling
        } else {
            LastCheck::Idle { owners, due: Instant::now() + IDLE_INTERVAL }
        })
    }

    /// Returns the sharers among the listed containers. Drops unlisted containers from `cache`, and keeps
    /// the other entries even if a request fails.
    pub(super) async fn sharers(
        &self,
        list: &[ListedContainer],
        cache: &mut SharerCache,
    ) -> Result<Vec<NetworkSharer>> {
        cache.retain(|id, _| list.iter().any(|listed| listed.id.as_ref() == Some(id)));
        // A container whose labels name no namespace can neither give one to its pod nor conflict with its
        // owner's, so it is not inspected.
        for listed in list.iter().filter(|listed| named_namespace(&listed.labels).is_some()) {
            let Some(id) = listed.id.as_deref() else { continue };
            if cache.contains_key(id) {
                continue;
            }
            cache.insert(id.to_owned(), self.sharer(id, listed).await?);
        }
        Ok(cache.values().flatten().cloned().collect())
    }

    /// Returns `None` unless the container is a sharer that names a namespace itself, and not only by its image.
    async fn sharer(&self, id: &str, listed: &ListedContainer) -> Result<Option<NetworkSharer>> {
        let Some(details) = self.inspect(id).await? else { return Ok(None) };
        let sharer = details.host_config.as_ref().and_then(|config| NetworkSharer::new(listed, config));
        let Some(mut sharer) = sharer else { return Ok(None) };
        let own = without_namespace_of_image(&self.description(&details).await?).unwrap_or_default();
        let Some(namespace) = named_namespace(&own) else { return Ok(None) };
        sharer.namespace = namespace;
        Ok(Some(sharer))
    }
}

/// Returns a warning if a container of another namespace uses the network of `owner`.
fn sharing_warning(owner: &LocalContainer, sharers: &[NetworkSharer]) -> Option<String> {
    let identity = owner.identity.as_ref().ok()?;
    let mut own = sharers.iter().filter(|sharer| sharer.owner == owner.attached.key.container);
    own.find_map(|sharer| sharer.warning(&identity.namespace, &identity.name))
}

/// Copies a member's namespace to a pod that has none. Returns whether `pod` has changed.
pub(super) fn adopt_namespace(
    pod: &mut ContainerDescription,
    infra: &AttachmentKey,
    sharers: &[NetworkSharer],
) -> bool {
    if named_namespace(&pod.labels).is_some() {
        return false;
    }

    let Some(member) = sharers.iter().find(|sharer| sharer.owner == infra.container) else { return false };
    pod.of_image.remove(NAMESPACE_LABEL);
    pod.labels.insert(NAMESPACE_LABEL.to_owned(), member.namespace.clone());
    true
}
