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

/// Returns the items of an array. Docker sends `null` for an empty one.
pub(super) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the texts in an array.
pub(super) fn texts(array: &Value) -> impl Iterator<Item = &str> {
    items(array).iter().filter_map(Value::as_str)
}

/// Returns the fields of an object. Docker sends `null` for an empty one.
fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// Returns the networks of a container by name, each with the container's endpoint in it.
pub(super) fn networks(container: &Value) -> impl Iterator<Item = (&String, &Value)> {
    fields(&container["NetworkSettings"]["Networks"])
}

/// Reads an object of labels.
pub(super) fn labels(object: &Value) -> ContainerLabels {
    let mut labels = ContainerLabels::new();
    for (key, value) in fields(object) {
        if let Some(value) = value.as_str() {
            labels.insert(key.clone(), value.to_owned());
        }
    }
    labels
}

/// A container that names a namespace, but uses the network of another container, its *owner*. Both have one
/// address, and so one identity. The members of a pod of podman use the network of its infra container.
#[derive(Debug, Clone)]
pub(super) struct NetworkSharer {
    name: String,
    pub(super) namespace: String,
    /// The ID or the name of the owner.
    pub(super) owner: String,
}

impl NetworkSharer {
    /// Returns `None` unless the container in this entry of a list is a sharer. `host_config` is its field
    /// `HostConfig`.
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
        if namespace == owner_namespace {
            return None;
        }
        Some(format!(
            "the network policies of the namespace {namespace} do not apply to the container {name}, because it uses the \
             network of {owner_namespace}/{owner_name}; give both the same label {NAMESPACE_LABEL}"
        ))
    }
}
