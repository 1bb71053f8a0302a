//! Warns of containers that lack a DNS name because the name is invalid.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use weave_os::sync::lock;
use weave_proto::local::cni::AttachmentKey;
use weave_reporting::notes::{Notes, ProblemKind};

use crate::domain::NameError;

/// The interfaces for which an invalid name was skipped. The status shows the first. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct InvalidNames {
    errors: Arc<Mutex<BTreeMap<AttachmentKey, NameError>>>,
    notes: Notes,
}

impl InvalidNames {
    pub(super) fn new(notes: Notes) -> Self {
        Self { errors: Arc::default(), notes }
    }

    pub(super) fn insert(&self, attachment: &AttachmentKey, error: NameError) {
        let mut errors = lock(&self.errors);
        errors.insert(attachment.clone(), error);
        self.update_warning(&errors);
    }

    pub(super) fn remove(&self, attachment: &AttachmentKey) {
        let mut errors = lock(&self.errors);
        errors.remove(attachment);
        self.update_warning(&errors);
    }

    fn update_warning(&self, errors: &BTreeMap<AttachmentKey, NameError>) {
        let first = errors.first_key_value();
        let warning = first.map(|(key, error)| format!("the container {key} lacks a DNS name: {error}"));
        self.notes.set(ProblemKind::InvalidName, warning);
    }
}
