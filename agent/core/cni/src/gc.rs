//! GC: removes attachments and addresses that no container uses any more. The agent also does this by itself.
//!
//! The runtime sends GC with a list of the attachments in use, for one network. A node can have several weave
//! networks, each with its own runtime. So GC removes a veth pair only if its alias names that network, and
//! an address of `weave-ipam` only if its file does. An unlisted pod whose veth pair is gone is removed
//! whatever its network was, because it can no longer use its address.
//!
//! At the start there is no list. Then the agent frees the addresses of pods whose veth pairs are gone, which
//! are all pods after a reboot. A pod with a veth pair keeps its address.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use weave_proto::local::cni::{AttachmentKey, BootTime, CniError, Gc};

use super::attachments::Attachment;
use super::del::{DetachRequest, Keep};
use super::device::{FoundDevice, HostEnds, devices_with_alias, veth_devices};
use super::docker_names::is_endpoint;
use super::{AddressAllocator, Cni, PortManager};

/// Attachments that are removed at the same time.
const MAX_PARALLEL: usize = 16;

/// How long Docker may take to move a new interface into its container.
pub(super) const DOCKER_START_NANOSECONDS: u64 = 60_000_000_000;

/// A stored attachment that should have a veth pair.
pub(super) struct StoredPod {
    pub(super) key: AttachmentKey,
    /// `None` if the veth pair is gone.
    pub(super) host_end: Option<FoundDevice>,
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Removes the network's pods that are not in the list. Continues if one cannot be removed, and returns
    /// the first such error. Stops if the pods cannot be listed.
    pub(super) async fn gc(&self, gc: &Gc) -> Result<(), CniError> {
        let valid: BTreeSet<_> = gc.valid.iter().cloned().collect();
        // Both sets come from one list of the veth pairs, because a veth pair can disappear at any time.
        let mut stale = BTreeSet::new();
        let mut without_veth = BTreeSet::new();
        for StoredPod { key, host_end } in self.stored_pods(|key| !valid.contains(key)).await? {
            let Some(device) = host_end else {
                without_veth.insert(key);
                continue;
            };
            if device.alias.is_some_and(|alias| alias.is_in_network(&gc.network)) {
                stale.insert(key);
            }
        }

        let freed = self.detach_without_veth(without_veth).await;
        stale.extend(self.unlisted_veths(gc).await?);
        let detached = self.detach_all(stale, Keep::NewerThan(gc.begun.clone())).await;
        freed.and(detached)
    }

    /// Releases the addresses that `weave-ipam` assigned in this network, and that are not in the list.
    /// Continues if one cannot be released, and returns the first such error.
    pub(super) async fn prune(&self, gc: &Gc) -> Result<(), CniError> {
        let valid: BTreeSet<_> = gc.valid.iter().cloned().collect();
        let mut stale = Vec::new();
        for file in self.try_list_attachments().await? {
            let is_own_address = !file.is_external_pod() && file.network() == Some(gc.network.as_str());
            // The list cannot have an address that was assigned after the runtime made it.
            let may_be_in_use = valid.contains(&file.key) || file.begun.is_after(&gc.begun);
            if is_own_address && !may_be_in_use {
                stale.push(file.key.clone());
            }
        }
        self.detach_all(stale, Keep::NewerThan(gc.begun.clone())).await
    }

    /// Frees the addresses of pods whose veth pairs are gone, and those that `weave-ipam` assigned before a
    /// reboot. Runs at the start, before the first request. Logs errors.
    pub(super) async fn free_stale_addresses(&self) {
        let mut stale: BTreeSet<_> = match self.stored_pods(|_| true).await {
            Ok(pods) => pods.into_iter().filter(|pod| pod.host_end.is_none()).map(|pod| pod.key).collect(),
            Err(error) => {
                tracing::warn!(%error, "ipalloc: cannot find the addresses that no container uses");
                return;
            }
        };
        for attachment in self.list_attachments().await {
            if !attachment.is_external_pod() && attachment.begun.boot != self.boot {
                stale.insert(attachment.key.clone());
            }
        }
        if stale.is_empty() {
            return;
        }

        let count = stale.len();
        match self.detach_all(stale, Keep::NewerThan(self.now())).await {
            Ok(()) => tracing::info!(count, "ipalloc: freed addresses that no container uses"),
            Err(error) => {
                tracing::warn!(count, %error, "ipalloc: cannot free all addresses that no container uses")
            }
        }
    }

    /// Returns the stored pods whose key is wanted, and their veth pairs.
    pub(super) async fn stored_pods(
        &self,
        is_wanted: impl Fn(&AttachmentKey) -> bool,
    ) -> Result<Vec<StoredPod>, CniError> {
        // The veth pairs are listed after the attachments. A pod that is being added now can still lack its
        // veth pair, so `detach_without_veth` looks again once it has the attachment's lock.
        let mut keys = BTreeSet::new();
        for allocation in self.addresses.list().await? {
            if allocation.port.is_some() && !allocation.key.is_reserved() {
                keys.insert(allocation.key);
            }
        }
        let now = self.now();
        for attachment in self.list_attachments().await {
            if attachment.is_external_pod() || is_old_endpoint(&attachment, &now) {
                keys.insert(attachment.key.clone());
            }
        }
        keys.retain(is_wanted);
        if keys.is_empty() {
            return Ok(Vec::new());
        }

        let devices = HostEnds::new(self.with_netlink(veth_devices).await?);
        let mut pods = Vec::new();
        for key in keys {
            let host_end = devices.of(&key).cloned();
            pods.push(StoredPod { key, host_end });
        }
        Ok(pods)
    }

    /// Returns the network's veth pairs that are not in the list, also those without a stored attachment: a
    /// crash may have interrupted their ADD, or the store may be lost.
    async fn unlisted_veths(&self, gc: &Gc) -> Result<Vec<AttachmentKey>, CniError> {
        let devices = self.with_netlink(devices_with_alias).await?;
        let valid: BTreeSet<_> = gc.valid.iter().map(AttachmentKey::label).collect();
        let mut unlisted = Vec::new();
        for device in devices {
            if let Some(alias) = device.alias
                && alias.is_in_network(&gc.network)
                && !alias.is_among(&valid)
                && let Some(key) = alias.key()
            {
                unlisted.push(key);
            }
        }
        Ok(unlisted)
    }

    /// Removes attachments that had no veth pair a moment ago, unless an ADD has created one since.
    pub(super) async fn detach_without_veth(
        &self,
        keys: impl IntoIterator<Item = AttachmentKey>,
    ) -> Result<(), CniError> {
        self.detach_all(keys, Keep::AnyVeth).await
    }

    /// Removes attachments, except those that `keep` selects. Returns the first error.
    pub(super) async fn detach_all(
        &self,
        keys: impl IntoIterator<Item = AttachmentKey>,
        keep: Keep,
    ) -> Result<(), CniError> {
        let keys: Vec<_> = keys.into_iter().collect();
        let mut errors = Vec::new();
        for chunk in keys.chunks(MAX_PARALLEL) {
            let requests =
                chunk.iter().map(|key| DetachRequest { key, keep: keep.clone(), host_interface: None });
            let results = join_all(requests.map(|request| self.detach(request, None))).await;
            errors.extend(results.into_iter().filter_map(Result::err));
        }
        fail_with_first(errors)
    }
}

/// Returns the first of the `errors`, with the number of the others in its details.
fn fail_with_first(errors: Vec<CniError>) -> Result<(), CniError> {
    let mut errors = errors.into_iter();
    let Some(first) = errors.next() else { return Ok(()) };
    let others = errors.len();
    if others == 0 {
        return Err(first);
    }
    let details = format!("{} and {others} others could not be removed", first.details);
    Err(first.with_details(details.trim_start()))
}

/// Returns whether this is the file of a Docker endpoint that should have its interface by now. Docker may
/// never have requested the interface, or the address is lost.
fn is_old_endpoint(attachment: &Attachment, now: &BootTime) -> bool {
    let begun = &attachment.begun;
    let age = now.nanoseconds.saturating_sub(begun.nanoseconds);
    is_endpoint(&attachment.key) && (begun.boot != now.boot || age > DOCKER_START_NANOSECONDS)
}
