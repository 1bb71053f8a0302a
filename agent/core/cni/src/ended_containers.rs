//! Regularly frees the addresses and names of containers that have ended without a DEL.
//!
//! A runtime can lose a DEL, for example if a later plugin of the chain fails, and no runtime deletes what
//! `weave attach` has attached. The kernel removes the veth pair together with the container's network
//! namespace, so a missing veth pair shows that the container has ended.
//!
//! While the agent is down, Docker may instead move the interface of a container (its *endpoint*) back to the
//! node.

use std::time::Duration;

use tokio::time::sleep;
use weave_proto::local::cni::{AttachmentKey, CniError};
use weave_reporting::notes::ProblemKind;

use super::attachments::FileError;
use super::del::Keep;
use super::docker_names::is_endpoint;
use super::gc::{DOCKER_START_NANOSECONDS, StoredPod};
use super::{AddressAllocator, Cni, PortManager, is_attached_interface};

/// How often the agent looks for containers that are gone. Their addresses are rarely needed sooner.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
/// How often it looks while there are containers of `weave attach`. Their DNS names must disappear soon after
/// they end.
const ATTACHED_INTERVAL: Duration = Duration::from_secs(1);

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Frees the addresses and names of containers that are gone without a DEL. Never returns.
    pub(super) async fn watch_ended_containers(&self) {
        loop {
            let has_attached = match self.stored_pods(|_| true).await {
                Ok(containers) => {
                    let has_attached = containers.iter().any(|pod| is_attached_interface(&pod.key.interface));
                    let freed = self.free_ended_containers(containers).await;
                    self.report_cleanup(freed);
                    has_attached
                }
                // This is no warning, because it also happens while the agent stops. The next round retries.
                Err(error) => {
                    tracing::debug!(%error, "cannot look for containers that have ended");
                    false
                }
            };

            if has_attached {
                sleep(ATTACHED_INTERVAL).await;
            } else {
                // `weave attach` ends the longer wait early.
                tokio::select! {
                    () = self.attached.notified() => {}
                    () = sleep(CLEANUP_INTERVAL) => {}
                }
            }
            self.remove_stale_names().await;
        }
    }

    /// Sets or ends the warning about addresses that stay in use.
    fn report_cleanup(&self, freed: Result<(), CniError>) {
        let warning = match freed {
            Ok(()) => None,
            Err(error) => Some(format!("cannot free the address of a container that has ended: {error}")),
        };
        self.notes.set(ProblemKind::EndedContainers, warning);
    }

    /// Detaches those of the `containers` that have ended. Continues after an error of one container, and
    /// returns the first.
    pub(super) async fn free_ended_containers(&self, containers: Vec<StoredPod>) -> Result<(), CniError> {
        let mut without_veth = Vec::new();
        let mut on_node = Vec::new();
        for StoredPod { key, host_end } in containers {
            match host_end {
                None => without_veth.push(key),
                Some(device) if is_endpoint(&key) && device.peer_netns.is_none() => on_node.push(key),
                Some(_) => {}
            }
        }
        let moved_back = self.without_sharing_endpoints(on_node).await;

        // A newer interface is on the node because Docker has not moved it into its container yet.
        let mut created_before = self.now();
        created_before.nanoseconds = created_before.nanoseconds.saturating_sub(DOCKER_START_NANOSECONDS);
        let freed = self.detach_without_veth(without_veth).await;
        let detached = match moved_back {
            Ok(keys) => self.detach_all(keys, Keep::NewerThan(created_before)).await,
            Err(error) => Err(error.into()),
        };
        freed.and(detached)
    }

    /// Leaves out the endpoints that use the interface of another one. Their own is always on the node.
    async fn without_sharing_endpoints(
        &self,
        mut keys: Vec<AttachmentKey>,
    ) -> Result<Vec<AttachmentKey>, FileError> {
        if keys.is_empty() {
            return Ok(keys);
        }
        let all = self.try_list_attachments().await?;
        for file in &all {
            if file.shared_interface(&all).is_some() {
                keys.retain(|key| *key != file.key);
            }
        }
        Ok(keys)
    }

    /// Removes the names of containers that have lost their address: while the agent was down, or because
    /// this peer was removed. If the allocator does not respond, the names stay until the next call.
    pub(super) async fn remove_stale_names(&self) {
        let Some(names) = &self.names else { return };
        let allocations = match self.addresses.list().await {
            Ok(allocations) => allocations,
            Err(error) => {
                tracing::debug!(%error, "cannot look for stale names of containers");
                return;
            }
        };
        let allocated = allocations.into_iter().map(|allocation| allocation.key).collect();
        for key in names.containers().difference(&allocated) {
            // An ADD may have run since the allocations were listed, so check again under the lock.
            let _lock = self.locks.lock(key).await;
            match self.addresses.lookup(key.clone()).await {
                Ok(None) => names.remove_container(key),
                Ok(Some(_)) => {}
                Err(error) => tracing::debug!(container = %key, %error, "cannot look up an address"),
            }
        }
    }
}
