//! Decides which policies are in force after the folder was read.
//!
//! A policy can be absent although nobody wants to remove it. So it stays while its file is a [`Gap`]: being
//! written, unreadable or empty. Changes of the other files apply meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use weave_manifests::{Gap, Manifests};
use weave_policy::{Labels, ObjectName, Policy};
use weave_proto::hash::fnv1a;

use super::summary::first_of;

/// The objects of the folder on which decisions depend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FolderPolicies {
    pub(super) policies: BTreeMap<ObjectName, Policy>,
    /// The labels of each namespace that has a manifest.
    pub(super) namespaces: BTreeMap<String, Labels>,
}

impl FolderPolicies {
    /// Returns the hash by which peers compare their policies. Comments and the names of files do not change
    /// it.
    pub(super) fn hash(&self) -> u64 {
        // All keys of the maps are texts, so the conversion cannot fail.
        fnv1a(serde_json::to_vec(self).unwrap_or_default())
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
    pub(super) fn read(folder: &Path, being_written: &BTreeSet<PathBuf>) -> Result<Self, Vec<String>> {
        let (manifests, gaps) = Manifests::read_with_gaps(folder, being_written);
        let Manifests { cluster, errors, notes, policy_files, namespace_files, .. } = manifests;
        if !errors.is_empty() {
            return Err(errors);
        }
        let relative = |file: PathBuf| file.strip_prefix(folder).unwrap_or(&file).display().to_string();
        let found = FiledPolicies {
            objects: FolderPolicies { policies: cluster.policies, namespaces: cluster.namespaces },
            policy_files: policy_files.into_iter().map(|(name, file)| (name, relative(file))).collect(),
            namespace_files: namespace_files.into_iter().map(|(name, file)| (name, relative(file))).collect(),
        };
        let is_missing = matches!(folder.try_exists(), Ok(false));
        Ok(Self { folder: folder.to_owned(), is_missing, found, gaps, notes })
    }

    /// Returns the objects that were found, and those of `last` whose file is a gap. With `keeps_all`, no
    /// object is removed.
    pub(super) fn merge(&self, last: &FiledPolicies, keeps_all: bool) -> FiledPolicies {
        let is_kept = |file| keeps_all || self.gaps.keys().any(|gap| self.covers(gap, file));
        let mut merged = self.found.clone();
        for (name, policy) in &last.objects.policies {
            let file = last.policy_files.get(name);
            if !merged.objects.policies.contains_key(name) && is_kept(file) {
                merged.objects.policies.insert(name.clone(), policy.clone());
                if let Some(file) = file {
                    merged.policy_files.insert(name.clone(), file.clone());
                }
            }
        }
        for (name, labels) in &last.objects.namespaces {
            let file = last.namespace_files.get(name);
            if !merged.objects.namespaces.contains_key(name) && is_kept(file) {
                merged.objects.namespaces.insert(name.clone(), labels.clone());
                if let Some(file) = file {
                    merged.namespace_files.insert(name.clone(), file.clone());
                }
            }
        }
        merged
    }

    /// Returns whether the gap is this file, or a folder above it. Any gap may be an unknown file.
    fn covers(&self, gap: &Path, file: Option<&String>) -> bool {
        file.is_none_or(|file| self.folder.join(file).starts_with(gap))
    }

    /// Returns an error for each path that cannot be read. With `may_be_missing`, a missing folder is no
    /// error.
    pub(super) fn unreadable(&self, may_be_missing: bool) -> Vec<String> {
        let errors = self.gaps.iter().filter_map(|(path, gap)| match gap {
            Gap::Unreadable(_) if self.is_missing && may_be_missing => None,
            Gap::Unreadable(error) => Some(explain_unreadable(path, error)),
            Gap::BeingWritten | Gap::NoManifest => None,
        });
        errors.collect()
    }

    /// Returns how the policies in force differ from what the operator may expect.
    pub(super) fn warning(&self, in_force: &FiledPolicies) -> Option<String> {
        let FiledPolicies { objects, policy_files, namespace_files } = in_force;
        if self.is_missing {
            let effect = if objects.policies.is_empty() {
                "no network policy is"
            } else {
                "the last good network policies stay"
            };
            let folder = self.folder.display();
            return Some(format!(
                "the folder {folder} of --policy-dir is missing, so {effect} in force: create it with your policies"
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
