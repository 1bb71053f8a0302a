//! What a node has stored about the interfaces of its containers.

use super::{AttachmentKey, ContainerDescription, PodPort};
use crate::networks::Network;
use crate::port_mapping::PortMapping;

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

/// What a node has stored about one interface of its containers. Their records follow from these.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredInterface {
    /// The container and its interface.
    pub key: AttachmentKey,
    /// Its port on the bridge.
    pub port: PodPort,
    /// What has attached it.
    pub runtime: Runtime,
    /// `None` if it has no file, or if that is lost.
    pub file: Option<InterfaceFile>,
}

/// What the file of an interface says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InterfaceFile {
    /// `None` until Docker or podman has reported it, and for a container without labels.
    pub description: Option<ContainerDescription>,
    /// The network of Docker or podman.
    pub network: Option<Network>,
    /// See [`ContainerRecord::cni_network`](crate::containers::ContainerRecord::cni_network).
    pub cni_network: Option<String>,
    /// The network namespace of a container of Docker, which all its endpoints have in common.
    pub sandbox: Option<String>,
    /// True for an endpoint of Docker that uses the interface of another one.
    pub shares_interface: bool,
    /// The ports that the agent publishes.
    pub ports: Vec<PortMapping>,
    /// Whether the file replaces a lost one.
    pub is_replacement: bool,
}
