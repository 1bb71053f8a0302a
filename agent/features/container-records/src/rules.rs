//! Derives the identity of a container from what its runtime has reported.

use std::collections::BTreeMap;

use weave_flow_log::CONTAINER_NAME_LABEL;
use weave_policy::{Pod, WorkloadRef};
use weave_proto::identity::{
    COMPOSE_SERVICE, DEFAULT_NAMESPACE, Identity, MAX_LABEL_BYTES, MAX_LABELS, NOMAD_NAMESPACE,
};
use weave_proto::labels::{
    ContainerLabels, MAX_NAME_LEN, NAMESPACE_LABEL, is_name_character, is_valid_label, is_valid_namespace,
};
use weave_proto::local::cni::{ContainerDescription, Runtime};
use weave_proto::networks::{Network, is_network_label, network_labels};
use weave_proto::peer::containers::MAX_DETAIL_BYTES;

use crate::interface::AttachedContainer;

/// How the keys of Compose's own labels begin.
const COMPOSE_PREFIX: &str = "com.docker.compose.";
/// How the keys of podman-compose's further labels begin.
const PODMAN_COMPOSE_PREFIX: &str = "io.podman.compose.";
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
/// How many characters of its ID name a container that has no name. Runtimes show as many.
pub const SHORT_ID_LEN: usize = 12;

/// Why a container has no identity. Network policies isolate it then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unidentified {
    #[error("Docker or podman has not reported its labels")]
    Unreported,
    #[error("its labels were lost with the agent's state (restart it, or use `weave attach --label`)")]
    Lost,
    #[error("its namespace must have 1 to 63 small letters, digits and hyphens")]
    InvalidNamespace,
    #[error(
        "its image has the label that names its namespace, which an image must not choose (remove it from the image)"
    )]
    NamespaceOfImage,
    #[error("its image is gone, and may have chosen its namespace (create the container again)")]
    UnknownImage,
    #[error("it has more than {MAX_LABELS} labels, or they take more than {} KiB", MAX_LABEL_BYTES >> 10)]
    TooManyLabels,
    #[error("the labels of this node's containers take more than {} MiB together", MAX_DETAIL_BYTES >> 20)]
    NoRoomForLabels,
    #[error("it has no IPv4 address")]
    NoIpv4,
}

pub(crate) fn identify(container: &AttachedContainer) -> Result<Identity, Unidentified> {
    let mut labels = match &container.description {
        Some(description) => without_namespace_of_image(description)?,
        None if container.runtime == Runtime::Other && container.is_recovered() => {
            return Err(Unidentified::Lost);
        }
        // Only Docker and podman report labels later.
        None if container.runtime == Runtime::Other => ContainerLabels::new(),
        None => return Err(Unidentified::Unreported),
    };
    if !container.port.address.is_ipv4() {
        return Err(Unidentified::NoIpv4);
    }

    if let Some((namespace, _)) = pod(container) {
        labels.entry(NAMESPACE_LABEL.to_owned()).or_insert_with(|| namespace.to_owned());
    }
    let namespace = named_namespace(&labels).unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    if !is_valid_namespace(&namespace) {
        return Err(Unidentified::InvalidNamespace);
    }

    if is_only_built_by_compose(&labels) {
        labels.retain(|key, _| !key.starts_with(COMPOSE_PREFIX));
    }
    Ok(Identity { namespace, name: name(container), labels: selectable(labels)? })
}

/// Returns the labels that selectors see.
pub(crate) fn selectable(mut labels: ContainerLabels) -> Result<ContainerLabels, Unidentified> {
    labels.retain(|key, value| is_selectable(key, value));
    if labels.len() > MAX_LABELS || json_len(&labels) > MAX_LABEL_BYTES {
        return Err(Unidentified::TooManyLabels);
    }
    Ok(labels)
}

/// Returns how many bytes a value takes in a listing.
pub(crate) fn json_len(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// Returns a container's labels, without those by which its image would choose a namespace or a project. An image
/// that was committed from a container has all labels of that one.
///
/// # Errors
/// Returns an error if only such a label names a namespace. The operator may have set it on the container too,
/// which no runtime shows, so the container must not get the policies of the default namespace either.
pub fn without_namespace_of_image(
    description: &ContainerDescription,
) -> Result<ContainerLabels, Unidentified> {
    let ContainerDescription { labels, of_image, has_unknown_image, .. } = description;
    if *has_unknown_image {
        return Err(Unidentified::UnknownImage);
    }
    // Compose overwrites the project of an image, and gives each container labels that its image cannot have.
    let is_started_by_compose = labels.keys().any(|key| is_of_compose(key) && !of_image.contains(key));
    let mut own = labels.clone();
    own.retain(|key, _| is_started_by_compose || !is_of_compose(key));

    let claimed = named_namespace(&own);
    own.retain(|key, _| {
        !(of_image.contains(key) && [NAMESPACE_LABEL, NOMAD_NAMESPACE].contains(&key.as_str()))
    });
    if named_namespace(&own).is_none() && claimed.is_some_and(|namespace| namespace != DEFAULT_NAMESPACE) {
        return Err(Unidentified::NamespaceOfImage);
    }
    Ok(own)
}

/// Returns whether [`without_namespace_of_image`] must know if an image has this label.
pub fn concerns_namespace(key: &str) -> bool {
    is_of_compose(key) || [NAMESPACE_LABEL, NOMAD_NAMESPACE].contains(&key)
}

fn is_of_compose(key: &str) -> bool {
    key.starts_with(COMPOSE_PREFIX) || key.starts_with(PODMAN_COMPOSE_PREFIX)
}

/// Returns the namespace and the name that a runtime has passed as those of a pod.
fn pod(container: &AttachedContainer) -> Option<(&str, &str)> {
    if container.runtime != Runtime::Other {
        return None;
    }
    container.port.pod.as_deref()?.split_once('/')
}

/// Returns the container's name, or else the beginning of its ID.
pub(crate) fn name(container: &AttachedContainer) -> String {
    let described = container.description.as_ref().and_then(|description| description.name.as_deref());
    let (text, max_len) = match pod(container).map(|(_, name)| name).or(described) {
        Some(name) if !name.is_empty() => (name, MAX_NAME_LEN),
        Some(_) | None => (container.key.container.as_str(), SHORT_ID_LEN),
    };
    text.chars().take(max_len).map(|c| if is_name_character(c) { c } else { '-' }).collect()
}

/// Returns the namespace that a container's labels name, if any.
pub fn named_namespace(labels: &ContainerLabels) -> Option<String> {
    if let Some(namespace) = labels.get(NAMESPACE_LABEL) {
        Some(namespace.clone())
    } else if let Some(namespace) = labels.get(NOMAD_NAMESPACE) {
        // Nomad allows capital letters, but the namespace of a policy cannot have any.
        Some(namespace.to_ascii_lowercase())
    } else if is_only_built_by_compose(labels) {
        None
    } else {
        project_namespace(labels)
    }
}

/// Returns the namespace for a project of Compose. A project may have underscores, and a namespace may not.
pub(crate) fn project_namespace(labels: &ContainerLabels) -> Option<String> {
    Some(labels.get(COMPOSE_PROJECT)?.replace('_', "-"))
}

/// Returns a warning if two projects of Compose are one namespace, because their names differ only in `_` and
/// `-`.
pub fn merged_projects_warning<'a>(containers: impl Iterator<Item = &'a Identity>) -> Option<String> {
    let mut first_projects = BTreeMap::new();
    for Identity { namespace, labels, .. } in containers {
        let Some(project) = labels.get(COMPOSE_PROJECT) else { continue };
        if project_namespace(labels).as_ref() != Some(namespace) {
            continue;
        }

        let other = *first_projects.entry(namespace).or_insert(project);
        if other != project {
            return Some(format!(
                "the projects {} and {} of Compose are both the namespace {namespace}, so they share their services and \
                 network policies; rename one of them",
                other.min(project),
                other.max(project)
            ));
        }
    }
    None
}

/// Returns whether a container has the labels of Compose only from its image. Compose writes its version, the
/// project and the service into each image that it builds. It gives further labels to the containers that it
/// starts, as podman-compose does.
fn is_only_built_by_compose(labels: &ContainerLabels) -> bool {
    let has = |name: &str| labels.contains_key(&format!("{COMPOSE_PREFIX}{name}"));
    has("version") && !has("config-hash") && !has("container-number")
}

/// Returns whether selectors see a label. Most labels of Compose have paths, or hashes that change with each
/// start.
fn is_selectable(key: &str, value: &str) -> bool {
    let is_internal = key.starts_with(COMPOSE_PREFIX) && ![COMPOSE_PROJECT, COMPOSE_SERVICE].contains(&key);
    is_valid_label(key, value) && key != NAMESPACE_LABEL && !is_internal && !is_network_label(key)
}

/// Returns the pod that stands for a container in policies and flows. It has no address and no node.
pub fn to_pod(container: &Identity, networks: &[Network]) -> Pod {
    let workload = container.workload_name();
    let kind = container.workload_kind();
    let networks = network_labels(networks);
    let labels = container.labels.iter().filter(|(key, _)| !is_network_label(key)).chain(&networks);
    // An image must not choose the name by which policies select its container.
    let labels = labels
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .filter(|(key, _)| *key != CONTAINER_NAME_LABEL);
    // A container that belongs to no service is its own workload, and policies select it by its name.
    let name_label = if container.is_own_workload() {
        Some((CONTAINER_NAME_LABEL, container.name.as_str()))
    } else {
        None
    };
    Pod {
        namespace: container.namespace.as_str().into(),
        name: container.name.as_str().into(),
        workload: WorkloadRef::new(&workload, kind),
        labels: labels.chain(name_label).collect(),
        ..Pod::default()
    }
}

#[cfg(test)]
mod tests;
