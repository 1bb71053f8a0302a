//! Reads the folder of policies, and reads it again when a file changes.
//!
//! The folder counts as a whole: while any file has an error, the *last good* policies stay in force. They are saved, so that
//! this also holds after a restart.
//!
//! The agent polls a *stamp* of the folder, which changes with any file in it. Unlike inotify, this also follows symbolic links
//! and replaced folders, with which tools deploy files.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, Result, anyhow};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use weave_base::notes::{Notes, Topic};
use weave_policy::{Labels, ObjectName, Policy};
use weave_proto::hash::fnv1a;

use super::saved::{self, POLICIES_FILE};
use super::summary::first_of;
use crate::manifests::Manifests;

/// The time between two stamps. A change is read when two stamps in a row are equal, so that a file that is being written does
/// not count as an empty one.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The most files and folders below the folder. Each costs a system call per stamp.
const MAX_ENTRIES: usize = 2000;

/// A hash of the names, sizes and times of all files, or why the folder cannot be read.
type Stamp = Result<u64, String>;

/// The objects of the folder on which decisions depend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FolderPolicies {
    pub(super) policies: BTreeMap<ObjectName, Policy>,
    /// The labels of each namespace that has a manifest.
    pub(super) namespaces: BTreeMap<String, Labels>,
}

impl FolderPolicies {
    /// Returns the hash by which peers compare their policies. Comments and the names of files do not change it.
    pub(super) fn hash(&self) -> u64 {
        // All keys of the maps are texts, so the conversion cannot fail.
        fnv1a(serde_json::to_vec(self).unwrap_or_default())
    }
}

/// The content of a folder without errors.
pub(super) struct Content {
    pub(super) policies: FolderPolicies,
    /// What the reader has skipped.
    notes: Vec<String>,
}

/// The folder, and its last good policies.
pub(crate) struct Folder {
    path: PathBuf,
    saved_file: PathBuf,
    policies: watch::Sender<FolderPolicies>,
}

impl Folder {
    /// Reads the folder. If it has an error, starts with the policies that the last run has saved.
    ///
    /// # Errors
    /// Returns the folder's errors if there are no saved policies.
    pub(crate) fn open(path: &Path, data_dir: &Path) -> Result<Self> {
        let saved_file = data_dir.join(POLICIES_FILE);
        let content = stamp(path).map_err(|error| vec![error]).and_then(|_| read(path));
        let policies = match content {
            Ok(content) => content.policies,
            Err(errors) => saved::read(&saved_file)
                .map_err(|_| anyhow!("{}", errors.join("\n")))
                .context("cannot read the network policies of --policy-dir")?,
        };
        Ok(Self { path: path.to_owned(), saved_file, policies: watch::Sender::new(policies) })
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<FolderPolicies> {
        self.policies.subscribe()
    }

    /// Saves and publishes the policies after each change, and reports the folder's errors. Runs until the agent stops.
    pub(super) async fn watch(self, notes: &Notes) -> Result<()> {
        let mut last_stamp = self.stamp().await?;
        let mut read_stamp = None;
        let first = self.policies.borrow().clone();
        let mut is_saved = self.save(&first, notes).await;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let stamp = self.stamp().await?;
            let is_stable = stamp == last_stamp;
            last_stamp = stamp.clone();
            if !is_saved {
                let policies = self.policies.borrow().clone();
                is_saved = self.save(&policies, notes).await;
            }
            if !is_stable || read_stamp.as_ref() == Some(&stamp) {
                continue;
            }
            let path = self.path.clone();
            let content = match &stamp {
                Ok(_) => spawn_blocking(move || read(&path)).await?,
                Err(error) => Err(vec![error.clone()]),
            };
            // A file has changed while the folder was read.
            if self.stamp().await? != stamp {
                continue;
            }
            read_stamp = Some(stamp);
            if let Ok(Content { policies, .. }) = &content
                && *policies != *self.policies.borrow()
            {
                tracing::info!(policies = policies.policies.len(), "read changed network policies");
                is_saved = self.save(policies, notes).await;
                self.policies.send_replace(policies.clone());
            }
            notes.set(Topic::PolicyFiles, warning(&content));
        }
    }

    async fn stamp(&self) -> Result<Stamp> {
        let path = self.path.clone();
        Ok(spawn_blocking(move || stamp(&path)).await?)
    }

    /// Saves policies as the last good ones. Returns whether that has succeeded.
    async fn save(&self, policies: &FolderPolicies, notes: &Notes) -> bool {
        let error = saved::write(&self.saved_file, policies).await.err();
        let warning =
            error.as_ref().map(|error| format!("cannot save the last good network policies: {error}"));
        notes.set(Topic::UnsavedPolicies, warning);
        error.is_none()
    }
}

/// Returns the content of the folder, or its errors with file, object and field.
pub(super) fn read(path: &Path) -> Result<Content, Vec<String>> {
    let Manifests { cluster, errors, notes, .. } = Manifests::read_objects(&[path.to_owned()]);
    let policies = FolderPolicies { policies: cluster.policies, namespaces: cluster.namespaces };
    if errors.is_empty() { Ok(Content { policies, notes }) } else { Err(errors) }
}

fn warning(content: &Result<Content, Vec<String>>) -> Option<String> {
    match content {
        Ok(Content { notes, .. }) => {
            first_of(notes).map(|notes| format!("not all of --policy-dir is enforced as written: {notes}"))
        }
        Err(errors) => first_of(errors).map(|errors| {
            format!("--policy-dir has an error, so the last good network policies stay in force: {errors}")
        }),
    }
}

/// Returns the stamp of a folder. Also finds the entries that would block the reader of manifests, such as a named pipe.
pub(super) fn stamp(folder: &Path) -> Stamp {
    let (mut hasher, mut visited) = (DefaultHasher::new(), BTreeSet::new());
    let mut waiting = vec![folder.to_owned()];
    while let Some(path) = waiting.pop() {
        path.hash(&mut hasher);
        let failed = |error: io::Error| format!("{}: {error}", path.display());
        // The reader decides whether a missing folder or a broken link is an error.
        let Ok(file) = fs::metadata(&path) else { continue };
        (file.ino(), file.len(), file.ctime(), file.ctime_nsec()).hash(&mut hasher);
        // Links can form a cycle.
        let is_new = visited.insert((file.dev(), file.ino()));
        if file.is_dir() && is_new {
            waiting.extend(entries(&path).map_err(failed)?);
        } else if !file.is_dir() && !file.is_file() {
            return Err(failed(io::Error::other("it is neither a file nor a folder")));
        }
        if visited.len() + waiting.len() > MAX_ENTRIES {
            return Err(format!("{}: it has more than {MAX_ENTRIES} files and folders", folder.display()));
        }
    }
    Ok(hasher.finish())
}

fn entries(folder: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut entries: BTreeSet<_> =
        fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
    entries.remove(&folder.join(".git"));
    Ok(entries)
}
