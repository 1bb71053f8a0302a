//! Remembers which probes were blocked and which got through, so that the lab can fail a test that lacks a control.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use anyhow::{Result, ensure};

use super::request::Target;
use crate::ns::Netns;

/// Whether a probe has ever got a reply, by its namespace and its destination.
static HAS_REPLY: Mutex<BTreeMap<(String, String), bool>> = Mutex::new(BTreeMap::new());

pub(super) fn record_reply(from: &Netns, target: &Target) {
    HAS_REPLY.lock().unwrap_or_else(PoisonError::into_inner).insert(key(from, target), true);
}

pub(super) fn record_blocked(from: &Netns, target: &Target) {
    HAS_REPLY.lock().unwrap_or_else(PoisonError::into_inner).entry(key(from, target)).or_insert(false);
}

fn key(from: &Netns, target: &Target) -> (String, String) {
    (from.name().to_owned(), target.to_string())
}

/// Fails if a probe was expected to be blocked, and has never got through. Checks and forgets the probes of the namespaces
/// whose names `is_selected` accepts.
pub(crate) fn ensure_controlled(is_selected: impl Fn(&str) -> bool) -> Result<()> {
    let mut probes = HAS_REPLY.lock().unwrap_or_else(PoisonError::into_inner);
    let without_control: Vec<_> = probes
        .extract_if(.., |(namespace, _), _| is_selected(namespace))
        .filter(|(_, has_reply)| !has_reply)
        .map(|((namespace, target), _)| format!("{target} from {namespace}"))
        .collect();
    ensure!(
        without_control.is_empty(),
        "these probes never got through, so their failure proves nothing; use `with_control` or `ensure_counted`: {without_control:#?}"
    );
    Ok(())
}
