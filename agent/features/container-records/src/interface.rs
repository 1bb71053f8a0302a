//! What is known about one interface of a container of this node.

use weave_proto::local::cni::{AttachmentKey, ContainerDescription, PodPort, Runtime};
use weave_proto::networks::Network;

/// One interface of a container of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachedContainer {
    pub key: AttachmentKey,
    pub port: PodPort,
    pub runtime: Runtime,
    /// `None` until Docker or podman has reported it, and for a pod without labels.
    pub description: Option<ContainerDescription>,
    /// True if Docker has removed the interface that this endpoint shared with another network.
    pub has_lost_interface: bool,
    /// The container's networks, first that of this interface.
    pub networks: Vec<Network>,
    /// True if no file has the network, so that the runtime must be asked for it.
    pub has_assumed_networks: bool,
    /// True if Docker or podman has attached it, and its file was lost or damaged since.
    pub has_lost_file: bool,
}

impl AttachedContainer {
    /// Returns whether the agent has found the container only in the kernel, which has neither the path of
    /// its network namespace nor the ID of its endpoint.
    pub const fn is_recovered(&self) -> bool {
        self.port.netns.is_empty()
    }

    /// Returns the ID of the container's endpoint, which its port has in place of a network namespace. `None` if Docker has
    /// not attached it, or if the ID is lost.
    pub fn docker_endpoint_id(&self) -> Option<&str> {
        (self.runtime == Runtime::Docker && !self.is_recovered()).then_some(&self.port.netns)
    }
}
