//! Stores the network of each attachment, and finds all networks of its container.
//!
//! A container has one attachment per network, but may send all its packets from one address. So each of its
//! addresses is a member of all its networks.

use std::collections::BTreeMap;

use weave_proto::local::cni::{Add, AttachmentKey, CniError, ErrorCode};
use weave_proto::networks::{MAX_NETWORK_LEN, Network};

use super::attachments::{Attachment, AttachmentKind};
use super::descriptions::{AttachedContainer, Runtime, is_podman_container};
use super::{AddressAllocator, Cni, PortManager};

/// The network that an ADD names if it comes from the driver for podman.
const PODMAN_DRIVER: &str = "podman";

/// Returns the network that an ADD must store. Only a container that may be podman's needs one, because other
/// runtimes have no choice. An older driver for podman names none, so its network stays unknown.
pub(super) fn network_to_store(add: &Add) -> Option<Network> {
    let is_of_cni = add.network != PODMAN_DRIVER && is_podman_container(&add.key, add.pod.as_deref());
    add.member_of.clone().or_else(|| is_of_cni.then(Network::default))
}

/// Sets the networks of the containers from the files of their attachments.
pub(super) fn add_networks<'a>(
    containers: &mut [AttachedContainer],
    files: impl Iterator<Item = &'a Attachment>,
) {
    let files: BTreeMap<_, _> = files.map(|file| (&file.key, file)).collect();
    let mut by_container = BTreeMap::<String, Vec<(usize, Option<Network>)>>::new();
    for (index, container) in containers.iter().enumerate() {
        let file = files.get(&container.key);
        let stored = file.and_then(|file| file.member_of.clone());
        let network = stored.or_else(|| (container.runtime() == Runtime::Other).then(Network::default));
        // The key of an endpoint does not name its container.
        let id = file.and_then(|file| file.sandbox()).unwrap_or(&container.key.container);
        by_container.entry(id.to_owned()).or_default().push((index, network));
    }

    for attachments in by_container.values() {
        // With only some of its networks, a container would lose connections that it may have.
        let all = attachments.iter().map(|(_, network)| network.clone()).collect::<Option<Vec<_>>>();
        let Some(all) = all else { continue };
        for (position, &(index, _)) in attachments.iter().enumerate() {
            containers[index].networks.clone_from(&all);
            containers[index].networks.swap(0, position);
        }
    }
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Sets the network of an attached container. Returns when it is separated from the others. Succeeds if the
    /// container is gone.
    ///
    /// # Errors
    /// Returns an error if the name is too long, or the network cannot be stored or enforced.
    pub async fn set_network(&self, key: &AttachmentKey, network: Network) -> Result<(), CniError> {
        let _lock = self.locks.lock(key).await;
        if self.stored_port(key).await?.is_none() {
            return Ok(());
        }
        self.store_network(key, network).await?;
        let updated = self.ports.update_containers().await;
        updated.map_err(|reason| CniError::new(ErrorCode::Internal, reason.to_string()))
    }

    /// Writes a network to the attachment's file. The caller holds the attachment's lock.
    pub(super) async fn store_network(&self, key: &AttachmentKey, network: Network) -> Result<(), CniError> {
        if !(1..=MAX_NETWORK_LEN).contains(&network.name.len()) {
            let message = format!("the name of a network must have 1 to {MAX_NETWORK_LEN} bytes");
            return Err(CniError::new(ErrorCode::UnsupportedField, message));
        }
        let only_description = || Attachment::new(key.clone(), self.now(), AttachmentKind::DescriptionOnly);
        let attachment = self.read_attachment(key).await.unwrap_or_else(only_description);
        Ok(self.write_attachment(Attachment { member_of: Some(network), ..attachment }).await?)
    }
}
