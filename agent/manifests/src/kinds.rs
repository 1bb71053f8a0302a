//! Decides by kind and API version whether an object is read, refused as misspelt, or skipped with or without
//! a note.
//!
//! `weave policy check` calls `classify` for each object in the manifests. A misspelt kind or version of
//! Kubernetes is an error, because skipping the object could change the answer. A skipped object gets a note
//! if the operator may expect it to count.

use serde_json::Value;

use super::error::ObjectError;
use super::fields::resembles;
use super::files::KUSTOMIZATION;

/// What to do with an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Handling {
    /// Handle each of its items.
    List,
    Read(ObjectKind),
    /// Skip the object, and print this reason.
    Note(&'static str),
    /// Skip the object, which has no effect on connections.
    Ignore,
}

/// The kinds of objects on which network policies depend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ObjectKind {
    Pod,
    Namespace,
    Node,
    Service,
    NetworkPolicy,
    ClusterNetworkPolicy,
    /// An object with a template of pods at this path.
    Workload(&'static [&'static str]),
}

impl ObjectKind {
    pub(super) const fn has_namespace(self) -> bool {
        !matches!(self, Self::Namespace | Self::Node | Self::ClusterNetworkPolicy)
    }

    /// Returns whether the kind belongs to the core API, whose version is `v1`. Workloads do not count.
    pub(super) const fn is_core(self) -> bool {
        matches!(self, Self::Pod | Self::Namespace | Self::Node | Self::Service)
    }
}

const WORKLOAD: ObjectKind = ObjectKind::Workload(&["spec", "template"]);

#[derive(Clone, Copy)]
struct KnownKind {
    kind: &'static str,
    version: &'static str,
    handling: Handling,
}

impl KnownKind {
    const fn new(kind: &'static str, version: &'static str, read_as: ObjectKind) -> Self {
        Self { kind, version, handling: Handling::Read(read_as) }
    }
}

/// The kinds that are read, with their API version.
const KINDS: [KnownKind; 15] = [
    KnownKind { kind: "List", version: "v1", handling: Handling::List },
    KnownKind::new("Pod", "v1", ObjectKind::Pod),
    KnownKind::new("Namespace", "v1", ObjectKind::Namespace),
    KnownKind::new("Node", "v1", ObjectKind::Node),
    KnownKind::new("Service", "v1", ObjectKind::Service),
    KnownKind::new("NetworkPolicy", "networking.k8s.io/v1", ObjectKind::NetworkPolicy),
    KnownKind::new(
        "ClusterNetworkPolicy",
        "policy.networking.k8s.io/v1alpha2",
        ObjectKind::ClusterNetworkPolicy,
    ),
    KnownKind::new(
        "ClusterNetworkPolicy",
        "policy.networking.k8s.io/v1beta1",
        ObjectKind::ClusterNetworkPolicy,
    ),
    KnownKind::new("Deployment", "apps/v1", WORKLOAD),
    KnownKind::new("StatefulSet", "apps/v1", WORKLOAD),
    KnownKind::new("DaemonSet", "apps/v1", WORKLOAD),
    KnownKind::new("ReplicaSet", "apps/v1", WORKLOAD),
    KnownKind::new("ReplicationController", "v1", WORKLOAD),
    KnownKind::new("Job", "batch/v1", WORKLOAD),
    KnownKind::new("CronJob", "batch/v1", ObjectKind::Workload(&["spec", "jobTemplate", "spec", "template"])),
];

const NO_MANIFEST: Handling = Handling::Note("a document that is no Kubernetes object");
const JSON_PATCH: Handling =
    Handling::Note("a document that is a JSON patch: check the output of `kubectl kustomize` instead");
const FOREIGN_POLICY: Handling = Handling::Note("a policy that weave does not enforce");

/// Returns what to do with an object. `kind` and `version` are empty if it has none, because
/// Kubernetes treats a missing field like an empty one.
pub(super) fn classify(object: &Value, kind: &str, version: &str) -> Result<Handling, ObjectError> {
    let group = group_of(version);
    if group == "kustomize.config.k8s.io" || (kind == "Kustomization" && version.is_empty()) {
        return Ok(Handling::Note(KUSTOMIZATION));
    }
    if kind.is_empty() {
        return classify_without_kind(object);
    }

    if kind.ends_with("List") && object["items"].is_array() {
        return Ok(Handling::List);
    }

    let similar =
        KINDS.iter().find(|known| resembles(kind, known.kind) || resembles(item_kind(kind), known.kind));
    match similar {
        None => classify_unknown_kind(object, kind, version),
        Some(known) if known.kind == kind => classify_known_kind(object, known, version),
        Some(_) if !is_kubernetes_group(group) => Ok(skipped(object, kind, version)),
        Some(known) if known.kind == item_kind(kind) => Ok(Handling::List),
        Some(known) => Err(ObjectError::UnknownKind { kind: kind.to_owned(), expected: known.kind }),
    }
}

/// Decides by the version whether an object with the exact name of a known kind is of that kind.
fn classify_known_kind(object: &Value, known: &KnownKind, version: &str) -> Result<Handling, ObjectError> {
    let group = group_of(version);
    let is_kubernetes = is_kubernetes_group(group);
    let is_known_version =
        version.is_empty() || KINDS.iter().any(|other| other.kind == known.kind && other.version == version);
    // All versions of a workload have the same template, and other projects copy it.
    let has_usual_template =
        group == group_of(known.version) || group == "extensions" || (!is_kubernetes && has_template(object));
    let is_usual_workload =
        matches!(known.handling, Handling::Read(ObjectKind::Workload(_))) && has_usual_template;

    if is_known_version || is_usual_workload {
        Ok(known.handling)
    } else if is_kubernetes {
        Err(ObjectError::UnknownVersion { version: version.to_owned(), expected: known.version })
    } else {
        Ok(skipped(object, known.kind, version))
    }
}

/// Skips an object whose kind resembles no known one, unless it was meant as a policy of Kubernetes.
fn classify_unknown_kind(object: &Value, kind: &str, version: &str) -> Result<Handling, ObjectError> {
    // Kubernetes has these policies, too, but weave does not enforce them.
    let is_admin_policy = item_kind(kind).ends_with("AdminNetworkPolicy");
    if is_kubernetes_group(group_of(version)) && !is_admin_policy && resembles_policy(object, kind) {
        let expected = "NetworkPolicy or ClusterNetworkPolicy";
        return Err(ObjectError::UnknownKind { kind: kind.to_owned(), expected });
    }
    Ok(skipped(object, kind, version))
}

/// Returns whether an API group belongs to Kubernetes. Other projects have kinds with the same names, but
/// their groups always have a dot. A group that resembles one in [`KINDS`] counts as misspelt.
fn is_kubernetes_group(group: &str) -> bool {
    !group.contains('.')
        || group.ends_with(".k8s.io")
        || KINDS.iter().any(|known| resembles(group, group_of(known.version)))
}

/// Returns `Pod` for both `PodList` and `Pod`.
fn item_kind(kind: &str) -> &str {
    kind.strip_suffix("List").unwrap_or(kind)
}

fn classify_without_kind(document: &Value) -> Result<Handling, ObjectError> {
    if resembles_object(document) {
        return Err(ObjectError::NoKind);
    }
    let first_item = &document[0];
    let is_patch = first_item["op"].is_string() && first_item["path"].is_string();
    Ok(if is_patch { JSON_PATCH } else { NO_MANIFEST })
}

/// Returns whether a document without a kind was meant as a Kubernetes object, or as an array of them.
pub(super) fn resembles_object(document: &Value) -> bool {
    let has_group = document["apiVersion"].as_str().is_some_and(|version| version.contains('/'));
    has_group
        || document["metadata"]["name"].is_string()
        || resembles_policy(document, "")
        || document["items"].as_array().is_some_and(|items| items.iter().any(resembles_object))
}

/// Returns the note for an object of a kind that is not read, or [`Handling::Ignore`] if it needs none.
fn skipped(object: &Value, kind: &str, version: &str) -> Handling {
    if resembles_policy(object, kind) || ["AuthorizationPolicy", "EgressFirewall"].contains(&kind) {
        FOREIGN_POLICY
    } else if contains_policy(object) {
        Handling::Note("an object with a policy in it")
    } else if has_template(object) {
        Handling::Note("a workload of an unknown kind")
    } else if version.is_empty() && !resembles_object(object) {
        NO_MANIFEST
    } else {
        Handling::Ignore
    }
}

fn group_of(version: &str) -> &str {
    version.split_once('/').map_or("", |(group, _)| group)
}

fn has_template(object: &Value) -> bool {
    object["spec"]["template"]["spec"]["containers"].is_array()
}

fn resembles_policy(object: &Value, kind: &str) -> bool {
    let kind = kind.to_ascii_lowercase();
    let spec = &object["spec"];
    ["networkpolic", "netpol"].iter().any(|part| kind.contains(part))
        || !spec["podSelector"].is_null()
        || ["policyTypes", "ingress", "egress"].iter().any(|field| spec[field].is_array())
}

/// Returns whether a value has a policy at any depth, as templates and bundles of other tools do.
fn contains_policy(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(contains_policy),
        Value::Object(fields) => {
            let has_kind = value["kind"].as_str().is_some_and(|kind| kind.ends_with("NetworkPolicy"));
            (has_kind && value["spec"].is_object()) || fields.values().any(contains_policy)
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    }
}
