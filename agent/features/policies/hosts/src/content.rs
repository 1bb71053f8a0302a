//! Decides which policies are in force after the folder was read.
//!
//! A reading can lack a policy that the operator has not removed. So a policy stays while its file or its subfolder is a
//! [`Gap`]: being written, unreadable or empty. Changes of the other files apply meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use weave_manifests::{Gap, Manifests};
use weave_policy::{Labels, ObjectName, Policy};
use weave_proto::hash::fnv1a;

use super::stamp::StampError;
use super::summary::first_of;

/// The objects of the folder on which decisions depend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FolderPolicies {
    pub(super) policies: BTreeMap<ObjectName, Policy>,
    /// The labels of each namespace that has a manifest.
    pub(super) namespaces: BTreeMap<String, Labels>,
}

impl FolderPolicies {
    pub(super) fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.namespaces.is_empty()
    }

    /// Returns the hash by which peers compare their policies. Comments and the names of files do not change
    /// it. Neither do namespaces without any policy, so that peers can tell that the node enforces nothing.
    #[expect(clippy::expect_used, reason = "serialization fails only for a map whose keys are no strings")]
    pub(super) fn hash(&self) -> u64 {
        let hashed = if self.policies.is_empty() { &Self::default() } else { self };
        fnv1a(serde_json::to_vec(hashed).expect("all map keys of policies serialize as strings"))
    }
}

/// The objects, and the file of each, relative to the folder. What 0.2.0 has saved names no files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FiledPolicies {
    #[serde(flatten)]
    pub(super) objects: FolderPolicies,
    #[serde(default)]
    policy_files: BTreeMap<ObjectName, String>,
    #[serde(default)]
    namespace_files: BTreeMap<String, String>,
    /// Whether the operator has deleted the last object. Without this, an empty copy is that of a folder whose
    /// files never came.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_emptied: bool,
}

/// Which objects stay in force although the folder lacks them.
#[derive(Clone, Copy)]
pub(super) enum Keep {
    All,
    /// Those whose file is a [`Gap`].
    InGaps,
}

/// Why the folder has no usable content.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ContentError {
    /// The folder was not read at all.
    Refused(StampError),
    /// The diagnostics of the manifests, each with file, object and field.
    InvalidManifests(Vec<String>),
}

impl ContentError {
    /// Returns a message to the operator for each fault.
    pub(super) fn messages(&self) -> Vec<String> {
        match self {
            Self::Refused(error) => vec![error.to_string()],
            Self::InvalidManifests(diagnostics) => diagnostics.clone(),
        }
    }
}

/// The content of a folder without errors.
#[derive(PartialEq, Eq)]
pub(super) struct Content {
    folder: PathBuf,
    is_missing: bool,
    pub(super) found: FiledPolicies,
    gaps: BTreeMap<PathBuf, Gap>,
    /// What the reader has skipped.
    notes: Vec<String>,
}

impl Content {
    /// Returns the content of the folder, or its errors with file, object and field.
    pub(super) fn read(folder: &Path, being_written: &BTreeSet<PathBuf>) -> Result<Self, ContentError> {
        let (manifests, gaps) = Manifests::read_with_gaps(folder, being_written);
        let Manifests { cluster, errors, notes, policy_files, namespace_files, .. } = manifests;
        if !errors.is_empty() {
            return Err(ContentError::InvalidManifests(errors));
        }
        let relative = |file: PathBuf| file.strip_prefix(folder).unwrap_or(&file).display().to_string();
        let found = FiledPolicies {
            objects: FolderPolicies { policies: cluster.policies, namespaces: cluster.namespaces },
            policy_files: policy_files.into_iter().map(|(name, file)| (name, relative(file))).collect(),
            namespace_files: namespace_files.into_iter().map(|(name, file)| (name, relative(file))).collect(),
            is_emptied: false,
        };
        let is_missing = matches!(folder.try_exists(), Ok(false));
        Ok(Self { folder: folder.to_owned(), is_missing, found, gaps, notes })
    }

    /// Returns the objects that were found, and those of `last` that `keep` selects.
    pub(super) fn merge(&self, last: &FiledPolicies, keep: Keep) -> FiledPolicies {
        let is_kept = |file: Option<&String>| match keep {
            Keep::All => true,
            Keep::InGaps => self.gaps.keys().any(|gap| self.covers(gap, file)),
        };
        let mut merged = self.found.clone();
        let FiledPolicies { objects, policy_files, namespace_files, is_emptied } = &mut merged;
        carry_over(&last.objects.policies, &last.policy_files, &mut objects.policies, policy_files, is_kept);
        carry_over(
            &last.objects.namespaces,
            &last.namespace_files,
            &mut objects.namespaces,
            namespace_files,
            is_kept,
        );
        *is_emptied = objects.is_empty();
        merged
    }

    /// Returns whether the gap is this file, or a folder above it. `file` is `None` for an object that
    /// 0.2.0 has saved, which may be in any gap.
    fn covers(&self, gap: &Path, file: Option<&String>) -> bool {
        file.is_none_or(|file| self.folder.join(file).starts_with(gap))
    }

    /// Returns whether the folder exists, and has no file that could be meant as a manifest.
    pub(super) fn is_blank(&self) -> bool {
        let has_file = self.gaps.iter().any(|(path, gap)| *gap != Gap::NoManifest || !path.is_dir());
        !self.is_missing && self.found.objects.is_empty() && !has_file && self.notes.is_empty()
    }

    /// Returns why this cannot be the first content of the folder. `None` if it was read whole, and has
    /// objects.
    pub(super) fn shortfall(&self) -> Option<String> {
        let folder = self.folder.display();
        if self.is_missing {
            return Some(format!("{folder} does not exist"));
        }
        let mut reasons = Vec::new();
        for (path, gap) in &self.gaps {
            match gap {
                Gap::BeingWritten => reasons.push(format!("a program is still writing {}", path.display())),
                Gap::Unreadable(error) => reasons.push(explain_unreadable(path, error)),
                // The folder may have other files than manifests.
                Gap::NoManifest => {}
            }
        }
        if reasons.is_empty() && self.found.objects.is_empty() {
            reasons.push(format!("{folder} has no policy"));
            reasons.extend(self.notes.iter().cloned());
        }
        first_of(&reasons)
    }

    /// Returns how the policies in force differ from what the operator may expect.
    pub(super) fn warning(&self, in_force: &FiledPolicies) -> Option<String> {
        let FiledPolicies { objects, policy_files, namespace_files, .. } = in_force;
        if self.is_missing {
            let folder = self.folder.display();
            return Some(format!(
                "the folder {folder} of --policy-dir is missing, so the last good network policies stay in force: create it with your policies"
            ));
        }

        let mut files = BTreeSet::new();
        files.extend(objects.policies.keys().map(|name| policy_files.get(name)));
        files.extend(objects.namespaces.keys().map(|name| namespace_files.get(name)));

        let mut notes = Vec::new();
        for (path, gap) in &self.gaps {
            let has_objects = files.iter().any(|&file| self.covers(path, file));
            let kept = if has_objects { ". Its last policies stay in force" } else { "" };
            let file = path.display();
            match gap {
                Gap::BeingWritten => notes.push(format!("{file}: a program is still writing it{kept}")),
                Gap::Unreadable(error) => notes.push(explain_unreadable(path, error) + kept),
                Gap::NoManifest if has_objects => {
                    notes.push(format!("{file}: it has no manifest{kept} until you write or delete it"))
                }
                Gap::NoManifest => {}
            }
        }
        notes.extend(self.notes.iter().cloned());
        let notes = first_of(&notes)?;
        Some(format!("not all of --policy-dir is enforced as written: {notes}"))
    }
}

/// Copies the last objects of one kind that are absent from `objects`, if `is_kept` accepts their file.
fn carry_over<N: Ord + Clone, T: Clone>(
    last_objects: &BTreeMap<N, T>,
    last_files: &BTreeMap<N, String>,
    objects: &mut BTreeMap<N, T>,
    files: &mut BTreeMap<N, String>,
    is_kept: impl Fn(Option<&String>) -> bool,
) {
    for (name, object) in last_objects {
        let file = last_files.get(name);
        if objects.contains_key(name) || !is_kept(file) {
            continue;
        }
        objects.insert(name.clone(), object.clone());
        if let Some(file) = file {
            files.insert(name.clone(), file.clone());
        }
    }
}

/// Adds the remedy for a lack of rights. Under systemd, the agent lacks root's right to read the private
/// files of other users.
fn explain_unreadable(path: &Path, error: &io::Error) -> String {
    let path = path.display();
    if Errno::from_io_error(error) == Some(Errno::ACCESS) {
        format!("{path}: {error}: run `chmod a+rX {path}`, and keep it outside of home folders")
    } else {
        format!("{path}: {error}")
    }
}
