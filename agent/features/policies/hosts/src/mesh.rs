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

/// When this node has joined, relative to the last change of the mesh's policies.
#[derive(Clone, Copy)]
pub enum Joined {
    BeforeChange,
    AfterChange,
}

/// What the node does until the policies that its member list names arrive.
#[derive(Debug, PartialEq, Eq)]
pub enum Interim {
    HoldContainers,
    EnforceEarlier,
}

/// The last good policies of the mesh.
pub struct MeshPolicies {
    /// The bundle from which they were read.
    bundle: Option<Arc<PolicyBundle>>,
    /// `None` while the mesh has none for this node.
    policies: watch::Sender<Option<FolderPolicies>>,
    /// Keeps the last good policies. `None` if the node has a folder of policies, which uses the same file. A
    /// later agent without policies sees by this file that it must remove rules.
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
        if bundle.is_none() {
            return opened;
        }
        // The follower of the member list sets this bundle again, and then shows the error in the status.
        if let Err(error) = opened.set(bundle) {
            tracing::debug!(%error, "cannot read the stored policies of the mesh");
        }
        opened
    }

    pub fn is_missing(&self) -> bool {
        self.policies.borrow().is_none()
    }

    /// Notes that newer policies have not arrived. After [`ARRIVAL_TIMEOUT`], the earlier ones stand in. A node
    /// without earlier policies goes on waiting.
    pub fn handle_missing_bundle(&mut self, joined: Joined) -> Interim {
        let awaited_since = *self.awaited_since.get_or_insert_with(Instant::now);
        if awaited_since.elapsed() < ARRIVAL_TIMEOUT {
            return Interim::HoldContainers;
        }
        // On a node that has joined after the change, the file is not from this mesh.
        if self.is_missing()
            && let Joined::BeforeChange = joined
            && let Some(saved) = self.saved_file.as_ref().and_then(|file| file.load(json))
        {
            self.policies.send_replace(Some(saved));
        }

        let has_earlier = self.policies.borrow().as_ref().is_some_and(|earlier| !earlier.policies.is_empty());
        if has_earlier { Interim::EnforceEarlier } else { Interim::HoldContainers }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Option<FolderPolicies>> {
        self.policies.subscribe()
    }

    /// Replaces the policies.
    ///
    /// # Errors
    /// Returns an error, and keeps the present policies, if the bundle is unreadable for this release.
    pub fn set(&mut self, bundle: Option<Arc<PolicyBundle>>) -> Result<(), UnreadableBundle> {
        self.awaited_since = None;
        // `None` always applies, because policies from the file have no bundle to compare with.
        if bundle.is_none() || bundle != self.bundle {
            let policies = bundle.as_deref().map(read).transpose()?;
            self.save(policies.as_ref());
            self.bundle = bundle;
            self.policies.send_replace(policies);
        } else if !self.is_saved {
            let policies = self.policies.borrow().clone();
            self.save(policies.as_ref());
        }
        Ok(())
    }

    /// Returns false if [`Self::set`] could not write the file. Its next call tries again.
    pub const fn is_saved(&self) -> bool {
        self.is_saved
    }

    /// Writes or removes the file, and updates [`Self::is_saved`]. The status shows a failed write.
    fn save(&mut self, policies: Option<&FolderPolicies>) {
        let Some(file) = &self.saved_file else { return };
        let saved = match policies {
            Some(policies) => file.write_json(policies).map(drop),
            None => file.remove(),
        };
        self.is_saved = saved.is_ok();
        if let Err(error) = saved {
            tracing::debug!(%error, "cannot save the policies of the mesh");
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

#[cfg(test)]
mod tests {
    use weave_state_files::data_dir::FOLDER_POLICIES;

    use super::*;

    #[test]
    fn only_earlier_policies_stand_in_for_those_that_never_arrive() {
        let dir = tempfile::tempdir().unwrap();
        let mut mesh = MeshPolicies::open(Some(FOLDER_POLICIES.at(dir.path())), None);
        let policy = "{kind: NetworkPolicy, metadata: {name: closed}, spec: {podSelector: {}}}";
        let emptied = PolicyBundle::default();
        let filled = PolicyBundle { files: [("a.yaml".to_owned(), policy.to_owned())].into() };
        for (earlier, interim) in [
            (None, Interim::HoldContainers),
            (Some(emptied), Interim::HoldContainers),
            (Some(filled), Interim::EnforceEarlier),
        ] {
            mesh.set(earlier.map(Arc::new)).unwrap();
            mesh.awaited_since = Instant::now().checked_sub(ARRIVAL_TIMEOUT);
            assert_eq!(mesh.handle_missing_bundle(Joined::BeforeChange), interim);
        }
    }
}
