//! The rules for the labels, the namespaces and the names of containers.

use std::collections::BTreeMap;

/// The longest name without the domain, in bytes. With the longest domain, it still fits into a DNS message.
pub const MAX_NAME_LEN: usize = 127;
/// The longest label of a name in bytes (RFC 1035).
const MAX_LABEL_LEN: usize = 63;
/// The longest prefix of a container's ID in an entry, in bytes: the short ID that Docker and podman show.
pub const CONTAINER_LEN: usize = 12;

/// The label that puts a container into a namespace.
pub const NAMESPACE_LABEL: &str = "works.weave.namespace";

/// The longest key of a label in bytes, as in Kubernetes: a DNS name as prefix, a slash, and a name.
const MAX_KEY_LEN: usize = 253 + 1 + 63;
/// The longest value of a label, and the longest namespace, in bytes, as in Kubernetes.
pub const MAX_VALUE_LEN: usize = 63;

/// The labels of a container, by their keys.
pub type ContainerLabels = BTreeMap<String, String>;

/// Returns whether the name of a container may have this character.
pub const fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '-' | '_' | '.')
}

/// Returns whether a namespace consists of 1 to 63 small letters, digits and hyphens.
pub fn is_valid_namespace(namespace: &str) -> bool {
    (1..=MAX_VALUE_LEN).contains(&namespace.len())
        && namespace.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

/// Returns whether a label has a key, and is not longer than Kubernetes allows.
pub fn is_valid_label(key: &str, value: &str) -> bool {
    (1..=MAX_KEY_LEN).contains(&key.len()) && value.len() <= MAX_VALUE_LEN
}

/// Why a text is not a label. Each message says how to write it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The text has no `=`.
    #[error("write KEY=VALUE")]
    NoEqualsSign,
    /// The key is empty, or the key or the value is too long.
    #[error("write a key of 1 to {MAX_KEY_LEN} bytes, and a value of at most {MAX_VALUE_LEN} bytes")]
    Length,
    /// The label names an invalid namespace.
    #[error("write a namespace of small letters, digits and hyphens")]
    Namespace,
}

/// Parses a label that the operator has written as `KEY=VALUE`.
///
/// # Errors
/// Returns an error if `=` or the key is missing, a part is too long, or the label names an invalid
/// namespace.
pub fn parse_label(text: &str) -> Result<(String, String), LabelError> {
    let (key, value) = text.split_once('=').ok_or(LabelError::NoEqualsSign)?;
    let key = key.trim();
    let value = value.trim();
    if !is_valid_label(key, value) {
        return Err(LabelError::Length);
    }
    if key == NAMESPACE_LABEL && !is_valid_namespace(value) {
        return Err(LabelError::Namespace);
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Returns whether a name consists of labels with letters in lower case, digits, `-` and `_`, and is not too
/// long.
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= MAX_NAME_LEN && name.split('.').all(is_valid_dns_label)
}

fn is_valid_dns_label(label: &str) -> bool {
    (1..=MAX_LABEL_LEN).contains(&label.len())
        && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
}
