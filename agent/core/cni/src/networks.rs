//! Checks and stores the network of each attachment.

use weave_proto::containers::Declaration;
use weave_proto::labels::ContainerLabels;
use weave_proto::local::cni::{Add, AttachmentKey, CniError, ErrorCode};
use weave_proto::networks::{MAX_NETWORK_LEN, Network};

use super::attachments::{Attachment, AttachmentKind};
use super::descriptions::is_podman_container;
use super::{AddressAllocator, Cni, PortManager, is_attached_interface};

/// Returns the network that an ADD must store. Only a container that may be podman's needs one, because other
/// runtimes have no choice.
pub(super) fn network_to_store(add: &Add) -> Option<Network> {
    let may_be_of_podman = is_podman_container(&add.key, add.pod.as_deref());
    add.member_of.clone().or_else(|| may_be_of_podman.then(Network::default))
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Returns the name of the CNI configuration by which an ADD puts a container into the network `weave`. `None` in
    /// Kubernetes, where all pods share one network anyway, and for a further interface of a container.
    pub(super) fn cni_network_of(&self, add: &Add) -> Option<String> {
        let is_of_cni =
            self.names.is_some() && add.member_of.is_none() && !is_attached_interface(&add.key.interface);
        let name = add.network.get(..MAX_NETWORK_LEN).unwrap_or(&add.network);
        (is_of_cni && !name.is_empty() && !self.files.has_other_cni_interface(&add.key))
            .then(|| name.to_owned())
    }

    /// Returns an error if a container with these labels must not join a network.
    pub(super) fn admit(
        &self,
        network: &Network,
        cni_network: Option<String>,
        labels: &ContainerLabels,
    ) -> Result<(), CniError> {
        check_name(network)?;
        let declarations =
            Vec::from_iter([network.into()].into_iter().chain(cni_network.map(Declaration::CniNetwork)));
        self.ports
            .admit(&declarations, labels)
            .map_err(|reason| CniError::new(ErrorCode::InvalidConfig, reason.to_string()))
    }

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
        self.write_network(self.file_or_replacement(key).await, network).await?;
        let updated = self.ports.update_containers().await;
        updated.map_err(|reason| CniError::new(ErrorCode::Internal, reason.to_string()))
    }

    /// Writes a network to the attachment's file. The caller holds the attachment's lock.
    pub(super) async fn store_network(&self, key: &AttachmentKey, network: Network) -> Result<(), CniError> {
        let only_description = || Attachment::new(key.clone(), self.now(), AttachmentKind::DescriptionOnly);
        self.write_network(self.read_attachment(key).await.unwrap_or_else(only_description), network).await
    }

    async fn write_network(&self, attachment: Attachment, network: Network) -> Result<(), CniError> {
        check_name(&network)?;
        Ok(self.write_attachment(Attachment { member_of: Some(network), ..attachment }).await?)
    }
}

fn check_name(network: &Network) -> Result<(), CniError> {
    if !(1..=MAX_NETWORK_LEN).contains(&network.name.len()) {
        let message = format!("the name of a network must have 1 to {MAX_NETWORK_LEN} bytes");
        return Err(CniError::new(ErrorCode::UnsupportedField, message));
    }
    Ok(())
}
