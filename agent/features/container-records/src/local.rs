//! An interface of this node with its identity, as the other parts of the agent see it.

use weave_proto::identity::{DEFAULT_NAMESPACE, Identity};
use weave_proto::networks::Network;

use crate::interface::AttachedContainer;
use crate::rules::{Unidentified, identify, name, named_namespace, project_namespace};

/// The lengths of the groups of digits in a UUID.
const UUID_GROUPS: [usize; 5] = [8, 4, 4, 4, 12];

/// One interface of a container of this node, with its identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalContainer {
    pub attached: AttachedContainer,
    pub identity: Result<Identity, Unidentified>,
    /// Whether its runtime is expected to report it in a moment.
    pub is_pending: bool,
}

impl LocalContainer {
    /// Returns the container as this one interface shows it.
    pub fn new(attached: AttachedContainer) -> Self {
        Self { identity: identify(&attached), attached, is_pending: false }
    }

    /// Returns the container's name, even if it has no identity.
    pub fn name(&self) -> String {
        name(&self.attached)
    }

    /// Returns whether its networks are unknown, or the name of one.
    pub fn lacks_networks(&self) -> bool {
        self.attached.networks.iter().any(Network::is_unnamed)
    }

    pub fn must_ask_for_networks(&self) -> bool {
        self.lacks_networks() || self.attached.has_assumed_networks
    }

    /// Returns the namespace of the project that has built the image, if the container itself names no
    /// namespace.
    pub fn ignored_project(&self) -> Option<String> {
        let labels = &self.attached.description.as_ref()?.labels;
        if named_namespace(labels).is_some() {
            return None;
        }
        project_namespace(labels).filter(|project| project != DEFAULT_NAMESPACE)
    }

    /// Returns whether this is an allocation of Nomad whose namespace was not passed. Its ID is a UUID. Nomad
    /// names the network namespace by that ID, or lets Docker create it.
    pub fn lacks_nomad_namespace(&self) -> bool {
        let AttachedContainer { key, port, description, .. } = &self.attached;
        let has_uuid = key.container.split('-').map(str::len).eq(UUID_GROUPS);
        let has_nomad_netns = port.netns.ends_with(&key.container) || port.netns.contains("/docker/netns/");
        let has_namespace = port.pod.is_some()
            || description.as_ref().is_some_and(|description| named_namespace(&description.labels).is_some());
        has_uuid && has_nomad_netns && !has_namespace
    }
}
