//! Stores the *description* of each container: its name and its labels, from which its identity follows
//! without Kubernetes.
//!
//! A CNI runtime and `weave attach` pass the description with the ADD. Docker and podman do not, so the agent
//! asks them when the container has started. A description is in the attachment's file, and ends with it.

use weave_proto::local::cni::{
    Add, AttachmentKey, CniError, ContainerDescription, ErrorCode, InterfaceFile, PodPort, Runtime,
    StoredInterface,
};

use super::attachments::{Attachment, AttachmentFiles, AttachmentKind, FileError};
use super::docker_names::is_endpoint;
use super::{AddressAllocator, Cni, PortManager, is_attached_interface};

/// The number of hexadecimal digits in the ID of a container of podman.
const PODMAN_ID_LEN: usize = 64;

impl AttachmentFiles {
    /// Returns what the node has stored about an attachment. `allocated` is the port that the allocator has. `None` if it has
    /// no port. An ADD writes the file before it stores the address, so the file is not older than that port.
    pub fn interface(&self, key: &AttachmentKey, allocated: Option<PodPort>) -> Option<StoredInterface> {
        let file = self.get(key);
        let port = file.as_ref().and_then(Attachment::external_port).or(allocated)?;
        let runtime = if is_endpoint(key) {
            Runtime::Docker
        } else if is_podman_container(key, port.pod.as_deref()) {
            Runtime::Podman
        } else {
            Runtime::Other
        };
        let file = file.map(|file| InterfaceFile {
            sandbox: file.sandbox().map(str::to_owned),
            shares_interface: file.lacks_own_interface(),
            description: file.description,
            network: file.member_of,
            cni_network: file.cni_network,
            ports: file.host_ports.map(|ports| ports.mappings).unwrap_or_default(),
            is_replacement: file.is_replacement,
        });
        Some(StoredInterface { key: key.clone(), port, runtime, file })
    }
}

/// Returns whether podman has attached a container. A request does not name its runtime. But of the runtimes
/// with IDs of [`PODMAN_ID_LEN`] hexadecimal digits, only podman passes no name of a `pod`.
pub(super) fn is_podman_container(key: &AttachmentKey, pod: Option<&str>) -> bool {
    key.container.len() == PODMAN_ID_LEN
        && key.container.bytes().all(|byte| byte.is_ascii_hexdigit())
        && pod.is_none()
        && !is_attached_interface(&key.interface)
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Replaces the description of a container. Returns when network policies use it.
    ///
    /// # Errors
    /// Returns an error if the container is not attached, or its file cannot be written. If only the update
    /// of the policies fails, the new description stays stored.
    pub async fn describe(
        &self,
        key: &AttachmentKey,
        description: ContainerDescription,
    ) -> Result<(), CniError> {
        let _lock = self.locks.lock(key).await;
        if self.stored_port(key).await?.is_none() {
            return Err(CniError::new(ErrorCode::UnknownContainer, format!("{key} is not attached")));
        }
        let attachment = self.file_or_replacement(key).await;
        self.write_attachment(Attachment { description: Some(description), ..attachment }).await?;
        self.ports
            .update_containers()
            .await
            .map_err(|reason| CniError::new(ErrorCode::Internal, reason.to_string()))
    }

    /// Returns the file of an attached container, or else a replacement for it.
    pub(super) async fn file_or_replacement(&self, key: &AttachmentKey) -> Attachment {
        self.read_attachment(key).await.unwrap_or_else(|| Attachment {
            is_replacement: true,
            ..Attachment::new(key.clone(), self.now(), AttachmentKind::DescriptionOnly)
        })
    }

    /// Returns the description that an ADD must store. `None` if there is nothing to store.
    pub(super) async fn description_of(&self, add: &Add) -> Result<Option<ContainerDescription>, FileError> {
        // A further address of a container has the labels of its others. Without them, it would escape their
        // policies.
        if is_attached_interface(&add.key.interface) {
            for sibling in self.try_list_attachments().await? {
                if sibling.key.container == add.key.container && sibling.description.is_some() {
                    return Ok(sibling.description.clone());
                }
            }
        }

        // Writing a file delays the ADD, so the name alone causes one only if it has no other source. A
        // pod's name is stored with its address, and podman is asked later.
        let pod = add.pod.as_deref();
        let has_name_registry = self.names.is_some();
        let needs_name = has_name_registry && pod.is_none() && !is_podman_container(&add.key, pod);
        if !needs_name && add.labels.is_empty() {
            return Ok(None);
        }
        Ok(Some(ContainerDescription {
            name: add.names.first().cloned(),
            labels: add.labels.clone(),
            of_image: add.labels_of_image.clone(),
            has_unknown_image: false,
        }))
    }

    /// Writes a description to the attachment's file. The caller holds the attachment's lock.
    pub(super) async fn store_description(
        &self,
        key: &AttachmentKey,
        description: ContainerDescription,
    ) -> Result<(), FileError> {
        let only_description = || Attachment::new(key.clone(), self.now(), AttachmentKind::DescriptionOnly);
        let attachment = self.read_attachment(key).await.unwrap_or_else(only_description);
        self.write_attachment(Attachment { description: Some(description), ..attachment }).await
    }
}
