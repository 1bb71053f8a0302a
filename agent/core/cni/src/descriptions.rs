//! Stores the *description* of each container: its name and its labels, from which its identity follows
//! without Kubernetes.
//!
//! A CNI runtime and `weave attach` pass the description with the ADD. Docker and podman do not, so the agent
//! asks them when the container has started. A description is in the attachment's file, and ends with it.

use std::collections::BTreeMap;

use weave_proto::local::cni::{Add, AttachmentKey, CniError, ContainerDescription, ErrorCode, PodPort};
use weave_proto::networks::Network;

use super::attachments::{Attachment, AttachmentFiles, AttachmentKind, FileError};
use super::docker_names::{endpoint_id, is_endpoint};
use super::{AddressAllocator, Cni, PortManager, is_attached_interface};

/// The number of hexadecimal digits in the ID of a container of podman.
const PODMAN_ID_LEN: usize = 64;

/// One interface of a container of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachedContainer {
    /// The container and its interface.
    pub key: AttachmentKey,
    /// Its port on the bridge.
    pub port: PodPort,
    /// `None` until Docker or podman has reported it, and for a pod without labels.
    pub description: Option<ContainerDescription>,
    /// True if Docker has removed the interface that this endpoint shared with another network.
    pub has_lost_interface: bool,
    /// The container's networks, first that of this interface. Empty if they are unknown.
    pub networks: Vec<Network>,
    /// True if no file has the networks, so that the runtime must be asked for them.
    pub has_assumed_networks: bool,
    /// True if Docker or podman has attached it, and its file was lost or damaged since.
    pub has_lost_file: bool,
}

/// What has attached a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Runtime {
    /// Docker, which must be asked for the description.
    Docker,
    /// podman, which must be asked, too.
    Podman,
    /// Another runtime or `weave attach`, which pass the description with the ADD.
    Other,
}

impl AttachedContainer {
    /// Returns the attachments that have a port on the bridge. `attachments` must have all those of their containers, each
    /// with the port that the allocator has. An ADD writes the file before it stores the address, so the description is
    /// not older than that port.
    pub fn read(files: &AttachmentFiles, attachments: Vec<(AttachmentKey, Option<PodPort>)>) -> Vec<Self> {
        let mut containers = Vec::new();
        let mut their_files = Vec::new();
        for (key, allocated) in attachments {
            let file = files.get(&key);
            let Some(port) = file.as_ref().and_then(Attachment::external_port).or(allocated) else {
                continue;
            };
            let description = file.as_ref().and_then(|file| file.description.clone());
            let has_lost_interface = files.has_lost_interface(&key);
            let networks = Vec::new();
            let mut container = Self {
                key,
                port,
                description,
                has_lost_interface,
                networks,
                has_assumed_networks: false,
                has_lost_file: false,
            };
            // A recovered pod of another runtime looks like a container of podman, but may never have had a file.
            let needs_file = container.runtime() != Runtime::Other && !container.is_recovered();
            container.has_lost_file = needs_file && file.as_ref().is_none_or(|file| file.is_replacement);
            containers.push(container);
            their_files.extend(file);
        }
        add_networks(&mut containers, their_files.iter());
        containers
    }

    /// Returns whether the agent has found the container only in the kernel, which has neither the path of
    /// its network namespace nor the ID of its endpoint.
    pub const fn is_recovered(&self) -> bool {
        self.port.netns.is_empty()
    }

    /// Returns the ID of the container's endpoint. `None` if Docker has not attached it, or if the ID is lost.
    pub fn docker_endpoint_id(&self) -> Option<&str> {
        endpoint_id(&self.key, &self.port)
    }

    /// Returns what has attached the container.
    pub fn runtime(&self) -> Runtime {
        if is_endpoint(&self.key) {
            Runtime::Docker
        } else if is_podman_container(&self.key, self.port.pod.as_deref()) {
            Runtime::Podman
        } else {
            Runtime::Other
        }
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

/// Sets the networks of the containers from the files of their attachments.
///
/// A container has one attachment per network, but may send all its packets from one address. So each of its
/// addresses is a member of all its networks.
fn add_networks<'a>(containers: &mut [AttachedContainer], files: impl Iterator<Item = &'a Attachment>) {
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
