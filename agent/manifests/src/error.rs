//! Why an object of a manifest is refused.

use std::path::PathBuf;

use serde_json::Value;

/// An error in one object. The caller adds the file and the object's name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ObjectError {
    #[error("an object has no kind")]
    NoKind,
    #[error("unknown kind {kind:?}: write {expected}")]
    UnknownKind { kind: String, expected: &'static str },
    #[error("unknown apiVersion {version:?}: write {expected}")]
    UnknownVersion { version: String, expected: &'static str },
    #[error(
        "weave does not enforce this kind of policy: write it as a NetworkPolicy or ClusterNetworkPolicy of Kubernetes, or \
         remove it"
    )]
    Unenforced,
    #[error("metadata.name is missing")]
    NoName,
    #[error("metadata.namespace: {0:?} may have only small letters, digits and hyphens")]
    InvalidNamespace(String),
    #[error("{path}: unknown field")]
    UnknownField { path: String },
    #[error("{field}: invalid value: {value}, expected {expected}")]
    UnexpectedValue { field: String, value: Value, expected: String },
    /// A field does not fit its type. `reason` is the message of serde.
    #[error("{path}: {reason}")]
    InvalidField { path: String, reason: String },
    /// The object as a whole does not fit its type.
    #[error("{reason}")]
    Invalid { reason: String },
    #[error(
        "{} defines it differently: give only one of them, or the output of `kubectl kustomize` if one is a patch",
        other_file.display()
    )]
    Conflict { other_file: PathBuf },
}
