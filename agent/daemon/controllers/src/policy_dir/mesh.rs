//! Reads the policies of a locked mesh. They replace those of the node's own folder.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use weave_manifests::Manifests;
use weave_proto::peer::members::PolicyBundle;
use weave_state_files::data_dir::{DataFile, json};

use super::content::FolderPolicies;
use super::summary::first_of;

/// How long new containers wait for the policies that a list names. The only node that has them may be off.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// This release cannot read the policies of the mesh.
#[derive(Debug, thiserror::Error)]
#[error("the last good policies stay in force until this agent is updated: {errors}")]
pub struct UnreadableBundle {
    /// The first errors of the manifests.
    errors: String,
}

/// The last good policies of the mesh.
pub struct MeshPolicies {
    /// The bundle from which they were read.
    bundle: Option<Arc<PolicyBundle>>,
    /// `None` while the mesh has none for this node.
    policies: watch::Sender<Option<FolderPolicies>>,
    /// The file of a folder's last good policies, unless the node has a folder. By it, a later start without
    /// policies knows that it must remove their rules, also that of an older release.
    saved_file: Option<DataFile>,
    is_saved: bool,
    awaited_since: Option<Instant>,
}

impl MeshPolicies {
    /// Begins with the stored bundle. If that is unreadable, the saved policies stand in.
    pub fn open(saved_file: Option<DataFile>, bundle: Option<Arc<PolicyBundle>>) -> Self {
        let saved = match &saved_file {
            Some(file) if bundle.is_some() => file.load(json),
            Some(_) | None => None,
        };
        let mut opened = Self {
            bundle: None,
            policies: watch::Sender::new(saved),
            saved_file,
            is_saved: true,
            awaited_since: None,
        };
        if bundle.is_some() {
            // The next call returns the same error.
            let _ = opened.set(bundle);
        }
        opened
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.policies.borrow().is_none()
    }

    /// Notes that newer policies have not arrived. Returns true once the earlier ones stand in for them.
    ///
    /// A node that has joined after the change has no earlier state to keep, so it goes on waiting.
    pub(crate) fn keep_earlier(&mut self, has_joined_before: bool) -> bool {
        if self.awaited_since.get_or_insert_with(Instant::now).elapsed() < ARRIVAL_TIMEOUT {
            return false;
        }
        if has_joined_before
            && self.is_missing()
            && let Some(file) = &self.saved_file
        {
            self.policies.send_replace(Some(file.load(json).unwrap_or_default()));
        }
        has_joined_before || !self.is_missing()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<FolderPolicies>> {
        self.policies.subscribe()
    }

    /// Replaces the policies.
    ///
    /// # Errors
    /// Returns an error, and changes nothing, if the bundle is unreadable for this release.
    pub fn set(&mut self, bundle: Option<Arc<PolicyBundle>>) -> Result<(), UnreadableBundle> {
        self.awaited_since = None;
        if bundle.is_none() || bundle != self.bundle {
            let policies = bundle.as_deref().map(read).transpose()?;
            self.is_saved = self.save(policies.as_ref());
            self.bundle = bundle;
            self.policies.send_replace(policies);
        } else if !self.is_saved {
            let policies = self.policies.borrow().clone();
            self.is_saved = self.save(policies.as_ref());
        }
        Ok(())
    }

    /// Returns false if [`Self::set`] could not write the file. Its next call tries again.
    pub(crate) const fn is_saved(&self) -> bool {
        self.is_saved
    }

    /// Writes or removes the file, and returns whether that has worked. The status shows a failed write.
    fn save(&self, policies: Option<&FolderPolicies>) -> bool {
        let Some(file) = &self.saved_file else { return true };
        match policies {
            Some(policies) => file.write_json(policies).is_ok(),
            None => file.remove().is_ok(),
        }
    }
}

fn read(bundle: &PolicyBundle) -> Result<FolderPolicies, UnreadableBundle> {
    let Manifests { cluster, errors, .. } = Manifests::parse_all(&bundle.files);
    match first_of(&errors) {
        Some(errors) => Err(UnreadableBundle { errors }),
        None => Ok(FolderPolicies { policies: cluster.policies, namespaces: cluster.namespaces }),
    }
}
