//! The *identities* of containers: their namespaces, workloads, names and labels.
//!
//! The agent of a container's node derives the identity from what the runtime knows, and puts it into the
//! container's [record](crate::containers).

use serde::{Deserialize, Serialize};

use crate::labels::{ContainerLabels, MAX_NAME_LEN, is_name_character, is_valid_label, is_valid_namespace};
use crate::text::one_line;

/// The most labels of a container. Images have up to about 25, and a reverse proxy may need a hundred.
pub const MAX_LABELS: usize = 256;
/// The most bytes that the labels of a container take as JSON.
pub const MAX_LABEL_BYTES: usize = 24 * 1024;

/// The namespace of a container that names none.
pub const DEFAULT_NAMESPACE: &str = "default";
/// The label with a container's service of Compose.
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// The label with a container's job of Nomad. Nomad's driver for Docker has the same key.
pub const NOMAD_JOB: &str = "com.hashicorp.nomad.job_id";
/// The label with a container's task group of Nomad.
pub const NOMAD_GROUP: &str = "com.hashicorp.nomad.task_group_name";
/// The label with a container's namespace of Nomad.
pub const NOMAD_NAMESPACE: &str = "com.hashicorp.nomad.namespace";

/// What network policies know of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// See [`is_valid_namespace`].
    pub namespace: String,
    /// Up to [`MAX_NAME_LEN`] characters for which [`is_name_character`] holds. Several containers can have
    /// one name.
    pub name: String,
    /// The labels that selectors see, within [`MAX_LABELS`] and [`MAX_LABEL_BYTES`].
    #[serde(default, skip_serializing_if = "ContainerLabels::is_empty")]
    pub labels: ContainerLabels,
}

/// The names by which DNS, network policies, the flow log and the commands know a container or a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ContainerIdentity {
    /// The namespace of Kubernetes or Nomad, the project of Compose, the label `works.weave.namespace`, or
    /// `default`.
    pub namespace: String,
    /// The name that all replicas share, such as that of a Deployment or of a service of Compose. Otherwise
    /// equal to `name`.
    pub workload: String,
    /// The name of this container or pod, or else the beginning of its ID.
    pub name: String,
}

/// The group of replicas to which a container belongs, according to its labels.
#[derive(Debug, Clone, Copy)]
enum Workload<'a> {
    Compose {
        service: &'a str,
    },
    Nomad {
        job: &'a str,
        group: &'a str,
    },
    /// The container has no replicas, and is its own workload.
    Container,
}

impl<'a> From<&'a ContainerLabels> for Workload<'a> {
    fn from(labels: &'a ContainerLabels) -> Self {
        if let Some(service) = labels.get(COMPOSE_SERVICE) {
            return Self::Compose { service };
        }
        match (labels.get(NOMAD_JOB), labels.get(NOMAD_GROUP)) {
            (Some(job), Some(group)) => Self::Nomad { job, group },
            _ => Self::Container,
        }
    }
}

impl Identity {
    /// Returns whether all fields are within their limits.
    pub fn is_valid(&self) -> bool {
        is_valid_namespace(&self.namespace)
            && (1..=MAX_NAME_LEN).contains(&self.name.len())
            && self.name.chars().all(is_name_character)
            && self.labels.iter().all(|(key, value)| is_valid_label(key, value))
            && self.labels.len() <= MAX_LABELS
            && serde_json::to_vec(&self.labels).is_ok_and(|json| json.len() <= MAX_LABEL_BYTES)
    }

    /// Returns the name of the container's workload: see [`ContainerIdentity::workload`].
    pub fn workload_name(&self) -> String {
        match Workload::from(&self.labels) {
            Workload::Compose { service } => one_line(service),
            Workload::Nomad { job, group } => nomad_workload(job, group),
            Workload::Container => self.name.clone(),
        }
    }

    /// Returns whether the container belongs to no service of Compose and no group of Nomad.
    pub fn is_own_workload(&self) -> bool {
        matches!(Workload::from(&self.labels), Workload::Container)
    }

    /// Returns the text that is shown where a pod has the kind of its workload, such as `Deployment`.
    pub fn workload_kind(&self) -> &'static str {
        match Workload::from(&self.labels) {
            Workload::Compose { .. } => "Compose",
            Workload::Nomad { .. } => "Nomad",
            Workload::Container => "Container",
        }
    }
}

impl From<&Identity> for ContainerIdentity {
    fn from(container: &Identity) -> Self {
        Self {
            namespace: container.namespace.clone(),
            workload: container.workload_name(),
            name: container.name.clone(),
        }
    }
}

/// Returns `JOB-GROUP`, or `JOB` if both are equal, as a label of DNS: shortened, in lower case, and with a
/// hyphen for each character that is no ASCII letter or digit.
pub fn nomad_workload(job: &str, group: &str) -> String {
    /// A label of DNS has 63 characters. The name of one replica appends a hyphen and eight of its ID.
    const MAX_LEN: usize = 54;
    let text = if job == group { job.to_owned() } else { format!("{job}-{group}") };
    text.chars().take(MAX_LEN).map(to_dns_character).collect()
}

const fn to_dns_character(character: char) -> char {
    if character.is_ascii_alphanumeric() { character.to_ascii_lowercase() } else { '-' }
}
