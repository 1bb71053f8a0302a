//! Removes what an ADD has created, if it has failed or its answer cannot be delivered.

use std::sync::Arc;

use weave_proto::local::cni::{Add, AttachmentKey, CniError, PodPort};

use crate::del::{DetachRequest, Keep};
use crate::device::remove_host_end;
use crate::pod::PodNetns;
use crate::{AddressAllocator, Cni, PortManager, routes};

/// What an ADD has created so far.
#[derive(Debug, Default)]
pub(super) struct CreatedObjects {
    /// The name of the veth pair's end on the node.
    pub(super) device: Option<String>,
    /// The number of the allocation. With it, `undo` frees only this allocation, not a later one.
    pub(super) generation: Option<u64>,
    /// Set before the attachment's file is written, because a failed write may still leave the file.
    pub(super) may_have_file: bool,
    pub(super) port: Option<PodPort>,
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Removes what a failed ADD has created. Returns the error of ADD. What cannot be removed is added to
    /// its details, and left to the DEL that the runtime sends after a failed ADD.
    pub(super) async fn undo(
        &self,
        key: &AttachmentKey,
        pod: &Arc<PodNetns>,
        created: CreatedObjects,
        error: CniError,
    ) -> CniError {
        let failures = self.remove_created(key, pod, created).await;
        tracing::warn!(container = %key, %error, undone = failures.is_empty(), "cannot attach the pod");
        if failures.is_empty() {
            return error;
        }
        let details = format!("{} left to DEL: {}", error.details, failures.join("; "));
        error.with_details(details.trim_start())
    }

    /// Removes the created objects, and continues after an error. Returns the text of each error.
    async fn remove_created(
        &self,
        key: &AttachmentKey,
        pod: &Arc<PodNetns>,
        created: CreatedObjects,
    ) -> Vec<String> {
        // A pod with several networks has a routing rule for the address. It is not removed with the veth
        // pair.
        if let Some(address) = created.port.as_ref().map(|port| port.address) {
            let pod = Arc::clone(pod);
            let ipv6 = self.ipv6();
            self.blocking(move || routes::remove_rules(pod.netlink(), address, ipv6)).await;
        }

        let veth_removed = match created.device {
            Some(name) => {
                let key = key.clone();
                self.with_netlink(move |host| remove_host_end(host, &name, &key)).await
            }
            None => Ok(()),
        };

        let mut failures = Vec::new();
        if let Some(port) = created.port
            && let Err(error) = self.ports.detach(port).await
        {
            failures.push(error.to_string());
        }
        match veth_removed {
            Ok(()) => {
                if created.may_have_file
                    && let Err(error) = self.remove_attachment_file(key).await
                {
                    failures.push(error.to_string());
                }
                if let Some(generation) = created.generation
                    && let Err(error) = self.addresses.free(key.clone(), Some(generation)).await
                {
                    failures.push(error.to_string());
                }
            }
            // The container may still use the address, so that stays too.
            Err(error) => failures.push(error.to_string()),
        }
        if let Err(error) = self.ports.update_containers().await {
            failures.push(error.to_string());
        }
        failures
    }

    /// Removes a pod that was attached, if the shim disconnected before it had the answer.
    pub(crate) async fn roll_back(&self, add: &Add, pod: Option<Arc<PodNetns>>) {
        let request =
            DetachRequest { key: &add.key, keep: Keep::NewerThan(add.begun.clone()), host_interface: None };
        if let Err(error) = self.detach(request, pod).await {
            tracing::warn!(container = %add.key, %error, "cannot remove a pod whose ADD was cancelled");
        }
    }
}
