//! Prints the part of the status that a JSON pointer (RFC 6901) selects.

use serde_json::Value;
use weave_proto::local::status::Status;

use super::for_output;

/// Why a JSON pointer selects nothing.
#[derive(Debug, thiserror::Error)]
pub enum PointerError {
    #[error("{0:?} is not a JSON pointer: write it like /ipam/range (templates are not supported)")]
    Syntax(String),
    #[error("there is nothing at {pointer:?}; {nearest}")]
    NotFound {
        pointer: String,
        /// Describes the longest part of the pointer that exists.
        nearest: String,
    },
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Returns the value at a JSON pointer: a text without quotes, anything else as JSON.
/// If there is none, the error lists what exists.
pub fn value_at(status: &Status, pointer: &str) -> Result<String, PointerError> {
    if !pointer.is_empty() && !pointer.starts_with('/') {
        return Err(PointerError::Syntax(pointer.to_owned()));
    }

    let mut status = for_output(status);
    // The lists of a large mesh take many times more memory as JSON values. Drop those that the pointer does
    // not select.
    let is_needed = |list: &str| list.starts_with(pointer) || pointer.starts_with(list);
    if !is_needed("/router/peers") {
        status.router.peers.clear();
    }
    if !is_needed("/ipam/entries")
        && let Some(ipam) = &mut status.ipam
    {
        ipam.entries.clear();
    }

    let document = serde_json::to_value(status)?;
    match document.pointer(pointer) {
        Some(Value::String(text)) => Ok(format!("{text}\n")),
        Some(value) => Ok(serde_json::to_string_pretty(value)? + "\n"),
        None => Err(PointerError::NotFound {
            pointer: pointer.to_owned(),
            nearest: what_is_there(&document, pointer),
        }),
    }
}

/// Describes the value at the longest part of `pointer` that exists.
fn what_is_there(document: &Value, pointer: &str) -> String {
    let mut ancestors = pointer.rmatch_indices('/').map(|(slash, _)| &pointer[..slash]);
    let nearest = ancestors.find_map(|ancestor| Some((ancestor, document.pointer(ancestor)?)));
    // The empty pointer selects the whole document.
    let (known, value) = nearest.unwrap_or(("", document));
    match value {
        Value::Object(fields) => {
            let names: Vec<_> = fields.keys().map(String::as_str).collect();
            format!("at {known:?} there are {}", names.join(", "))
        }
        Value::Array(items) => format!("the list at {known:?} has {} items", items.len()),
        Value::Null => format!("the value at {known:?} is not set"),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            format!("the value at {known:?} has no parts")
        }
    }
}
