//! Reports what is wrong with an object, and in which field.

use std::fmt;

/// A field that cannot be used. The policy is in force, but allows nothing that this field might forbid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{object}: {field}: {reason}")]
pub struct Problem {
    /// Kind, namespace and name of the object.
    pub object: String,
    /// The path of the field, such as `spec.ingress[0].ports[1].port`.
    pub field: String,
    /// What is wrong with it.
    pub reason: String,
}

/// An error in a field whose path is completed by the callers.
#[derive(Debug)]
pub(crate) struct FieldError {
    pub(crate) path: String,
    pub(crate) reason: String,
}

impl FieldError {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self { path: String::new(), reason: reason.into() }
    }

    pub(crate) fn into_problem(self, object: impl fmt::Display) -> Problem {
        Problem { object: object.to_string(), field: self.path, reason: self.reason }
    }
}

/// Adds the field in which an error occurred to its path.
pub(crate) trait InField: Sized {
    fn in_field(self, name: &str) -> Self;

    fn in_item(self, list: &str, index: usize) -> Self {
        self.in_field(&format!("{list}[{index}]"))
    }
}

impl<T> InField for Result<T, FieldError> {
    fn in_field(self, name: &str) -> Self {
        self.map_err(|FieldError { path, reason }| {
            let dot = if path.is_empty() { "" } else { "." };
            FieldError { path: format!("{name}{dot}{path}"), reason }
        })
    }
}
