//! Reads the answers of Docker's API, which podman also has.

use serde_json::Value;
use weave_proto::local::cni::ContainerDescription;
use weave_proto::peer::labels::{ContainerLabels, NAMESPACE_LABEL};

use super::rules::named_namespace;

/// Returns the name and the labels in the details of a container.
pub(super) fn description(details: &Value) -> ContainerDescription {
    ContainerDescription {
        name: details["Name"].as_str().map(|name| name.trim_start_matches('/').to_owned()),
        labels: labels(&details["Config"]["Labels"]),
    }
}

pub(super) fn labels(object: &Value) -> ContainerLabels {
    let labels = object.as_object().into_iter().flatten();
    labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

/// A container that names a namespace, but uses the network of another container, its *owner*. Both have one address, and so one
/// identity. The members of a pod of podman use the network of its infra container.
#[derive(Debug, Clone)]
pub(super) struct NetworkSharer {
    name: String,
    pub(super) namespace: String,
    /// The ID or the name of the owner.
    pub(super) owner: String,
}

impl NetworkSharer {
    /// Returns `None` unless the container in this entry of a list is a sharer. `host_config` is its field `HostConfig`.
    pub(super) fn new(listed: &Value, host_config: &Value) -> Option<Self> {
        Some(Self {
            owner: host_config["NetworkMode"].as_str()?.strip_prefix("container:")?.to_owned(),
            name: listed["Names"][0].as_str()?.trim_start_matches('/').to_owned(),
            namespace: named_namespace(&labels(&listed["Labels"]))?,
        })
    }

    /// Returns a warning if the owner is in another namespace.
    pub(super) fn warning(&self, owner_namespace: &str, owner_name: &str) -> Option<String> {
        let Self { name, namespace, .. } = self;
        (namespace != owner_namespace).then(|| {
            format!(
                "the network policies of the namespace {namespace} do not apply to the container {name}, because it uses the \
                 network of {owner_namespace}/{owner_name}; give both the same label {NAMESPACE_LABEL}"
            )
        })
    }
}
