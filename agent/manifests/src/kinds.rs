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

/// The `kind` and `apiVersion` of an object. As in Kubernetes, a missing field equals an empty one.
#[derive(Clone, Copy, Default)]
pub(super) struct ObjectType<'a> {
    pub(super) kind: &'a str,
    pub(super) version: &'a str,
}

/// What to do with an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Handling {
    /// Handle each of its items.
    List,
    Read(ObjectKind),
    /// The object is a network policy that weave does not enforce. Skipping it would leave open what the
    /// operator has closed.
    Unenforced,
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

/// The kind of a list of any objects, and the suffix of a list of one kind, such as `PodList`.
const LIST: &str = "List";
const LIST_API_VERSION: &str = "v1";

/// Kubernetes gives its core API group the empty name.
const CORE_GROUP: &str = "";

/// An `apiVersion`: `GROUP/VERSION`, or only the version for the core group.
#[derive(Clone, Copy)]
struct ApiVersion<'a> {
    text: &'a str,
    group: &'a str,
}

impl<'a> ApiVersion<'a> {
    fn parse(text: &'a str) -> Self {
        let group = text.split_once('/').map_or(CORE_GROUP, |(group, _version)| group);
        Self { text, group }
    }

    /// Returns whether the group belongs to Kubernetes. Other projects have kinds with the same names, but
    /// their groups always have a dot. A group that resembles one in [`KINDS`] counts as misspelt.
    fn is_kubernetes(self) -> bool {
        !self.group.contains('.')
            || self.group.ends_with(".k8s.io")
            || KINDS.iter().any(|known| resembles(self.group, known.group()))
    }

    fn unknown(self, expected: &'static str) -> ObjectError {
        ObjectError::UnknownVersion { version: self.text.to_owned(), expected }
    }
}

struct KnownKind {
    kind: &'static str,
    api_version: &'static str,
    read_as: ObjectKind,
}

impl KnownKind {
    const fn new(kind: &'static str, api_version: &'static str, read_as: ObjectKind) -> Self {
        Self { kind, api_version, read_as }
    }

    fn group(&self) -> &'static str {
        ApiVersion::parse(self.api_version).group
    }
}

/// The kinds that are read. A kind has a row for each API version, and errors suggest the first.
static KINDS: [KnownKind; 14] = [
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

/// Returns what to do with an object of this type.
pub(super) fn classify(object: &Value, object_type: ObjectType<'_>) -> Result<Handling, ObjectError> {
    let kind = non_empty(object_type.kind);
    let api_version = non_empty(object_type.version).map(ApiVersion::parse);
    if is_kustomization(kind, api_version) {
        return Ok(Handling::Note(KUSTOMIZATION));
    }
    let Some(kind) = kind else { return classify_without_kind(object) };
    if is_list(object, kind, api_version) {
        return Ok(Handling::List);
    }
    if let Some(known) = KINDS.iter().find(|known| known.kind == kind) {
        return classify_known_kind(object, known, api_version);
    }

    // Other projects may name their kinds as they like, so only those of Kubernetes can be misspelt.
    if api_version.is_none_or(ApiVersion::is_kubernetes) {
        refuse_misspelt(object, kind, api_version)?;
    }
    Ok(skipped(object, kind, api_version))
}

fn non_empty(field: &str) -> Option<&str> {
    if field.is_empty() { None } else { Some(field) }
}

fn is_kustomization(kind: Option<&str>, api_version: Option<ApiVersion<'_>>) -> bool {
    match api_version {
        Some(api_version) => api_version.group == "kustomize.config.k8s.io",
        None => kind == Some("Kustomization"),
    }
}

/// Returns whether an object is a list. Without an array of items, only the known lists of Kubernetes count.
fn is_list(object: &Value, kind: &str, api_version: Option<ApiVersion<'_>>) -> bool {
    let Some(item_kind) = kind.strip_suffix(LIST) else { return false };
    if object["items"].is_array() {
        true
    } else if kind == LIST {
        api_version.is_none_or(|api_version| api_version.text == LIST_API_VERSION)
    } else {
        api_version.is_none_or(ApiVersion::is_kubernetes) && known_names().any(|name| name == item_kind)
    }
}

fn known_names() -> impl Iterator<Item = &'static str> {
    [LIST].into_iter().chain(KINDS.iter().map(|known| known.kind))
}

/// Decides by the API version whether an object with the exact name of a known kind is of that kind.
fn classify_known_kind(
    object: &Value,
    known: &KnownKind,
    api_version: Option<ApiVersion<'_>>,
) -> Result<Handling, ObjectError> {
    let Some(api_version) = api_version else { return Ok(Handling::Read(known.read_as)) };
    if is_readable(object, known, api_version) {
        Ok(Handling::Read(known.read_as))
    } else if api_version.is_kubernetes() {
        Err(api_version.unknown(known.api_version))
    } else {
        Ok(skipped(object, known.kind, Some(api_version)))
    }
}

/// Returns whether an object of this API version has the fields of the known kind.
fn is_readable(object: &Value, known: &KnownKind, api_version: ApiVersion<'_>) -> bool {
    let ObjectKind::Workload(_) = known.read_as else {
        return KINDS.iter().any(|row| row.kind == known.kind && row.api_version == api_version.text);
    };
    if api_version.is_kubernetes() {
        // All versions of a workload have the same template, also those in the former group `extensions`.
        [known.group(), "extensions"].contains(&api_version.group)
    } else {
        // Other projects copy the template.
        has_template(object)
    }
}

/// Returns an error if an object of Kubernetes that is not read was probably meant as one that is.
fn refuse_misspelt(
    object: &Value,
    kind: &str,
    api_version: Option<ApiVersion<'_>>,
) -> Result<(), ObjectError> {
    // The kind is right, so `is_list` has rejected the version.
    if kind == LIST
        && let Some(api_version) = api_version
    {
        return Err(api_version.unknown(LIST_API_VERSION));
    }

    let unknown_kind = |expected| ObjectError::UnknownKind { kind: kind.to_owned(), expected };
    let similar = known_names().find(|name| resembles(kind, name) || resembles(item_kind(kind), name));
    if let Some(name) = similar {
        return Err(unknown_kind(name));
    }

    // Kubernetes has these policies, too, but weave does not enforce them.
    let is_admin_policy = item_kind(kind).ends_with("AdminNetworkPolicy");
    if !is_admin_policy && resembles_policy(object, kind) {
        return Err(unknown_kind("NetworkPolicy or ClusterNetworkPolicy"));
    }
    Ok(())
}

/// Returns `Pod` for both `PodList` and `Pod`.
fn item_kind(kind: &str) -> &str {
    kind.strip_suffix(LIST).unwrap_or(kind)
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
        || has_policy_fields(document)
        || document["items"].as_array().is_some_and(|items| items.iter().any(resembles_object))
}

/// Returns what to do with an object of a kind that is not read.
fn skipped(object: &Value, kind: &str, api_version: Option<ApiVersion<'_>>) -> Handling {
    if item_kind(kind).ends_with("NetworkPolicy") {
        Handling::Unenforced
    } else if resembles_policy(object, kind) || ["AuthorizationPolicy", "EgressFirewall"].contains(&kind) {
        FOREIGN_POLICY
    } else if contains_policy(object) {
        Handling::Note("an object with a policy in it")
    } else if has_template(object) {
        Handling::Note("a workload of an unknown kind")
    } else if api_version.is_none() && !resembles_object(object) {
        NO_MANIFEST
    } else {
        Handling::Ignore
    }
}

fn has_template(object: &Value) -> bool {
    object["spec"]["template"]["spec"]["containers"].is_array()
}

fn resembles_policy(object: &Value, kind: &str) -> bool {
    let kind = kind.to_ascii_lowercase();
    ["networkpolic", "netpol"].iter().any(|part| kind.contains(part)) || has_policy_fields(object)
}

fn has_policy_fields(object: &Value) -> bool {
    let spec = &object["spec"];
    !spec["podSelector"].is_null()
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
