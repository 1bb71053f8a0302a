//! Reads from Kubernetes manifests what is needed to evaluate network policies.
//!
//! Scripts rely on the answer of `weave policy check`. So an input that could change the answer is never
//! skipped silently: it is read, refused with an error, or named in a note. A *workload* is an object with a
//! template of pods, such as a Deployment.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

mod annotations;
mod error;
mod fields;
mod files;
mod kinds;
pub mod mesh_secret;
pub mod no_break_space;
mod object;
mod packed;
mod reader;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;
use weave_policy::v1::Service;
use weave_policy::{ClusterState, ObjectName};

pub use self::annotations::ignored_annotations;
use self::files::FoundFile;
pub use self::files::{has_manifest_extension, is_hidden, manifest_files};
use self::reader::Reader;
pub use self::yaml::{ParseError, first_document};

/// The content of the manifests.
#[derive(Debug, Default)]
pub struct Manifests {
    /// The pods, namespaces and policies. A workload has one pod, made from its template.
    pub cluster: ClusterState,
    pub services: Vec<Service>,
    /// The errors, with file, object and field.
    pub errors: Vec<String>,
    /// What was skipped or may not mean what the operator expects.
    pub notes: Vec<String>,
    /// The file of each policy.
    pub policy_files: BTreeMap<ObjectName, PathBuf>,
    /// The file of each namespace.
    pub namespace_files: BTreeMap<String, PathBuf>,
    /// The files that have a Secret.
    pub secret_files: BTreeSet<PathBuf>,
    /// File and title of each NetworkPolicy that names no namespace.
    policies_without_namespace: Vec<String>,
}

/// Why a file or a folder has given no objects.
#[derive(Debug)]
pub enum Gap {
    BeingWritten,
    Unreadable(io::Error),
    /// It is empty or has another text, such as the error page of a failed download.
    NoManifest,
}

/// Two errors are equal if the operator would read the same about them.
impl PartialEq for Gap {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Unreadable(own), Self::Unreadable(other)) => own.to_string() == other.to_string(),
            (Self::BeingWritten, Self::BeingWritten) | (Self::NoManifest, Self::NoManifest) => true,
            (Self::BeingWritten | Self::Unreadable(_) | Self::NoManifest, _) => false,
        }
    }
}

impl Eq for Gap {}

impl Manifests {
    /// Reads files, and all manifests below folders.
    pub fn read_objects(paths: &[PathBuf]) -> Self {
        let mut reader = Reader::for_new_manifests();
        let mut folders = BTreeSet::new();
        for path in paths {
            files::walk(path, &mut folders, &mut |file, found| reader.add_found(file, found));
        }
        reader.finish()
    }

    /// Reads a folder that other programs may be changing. Also returns the paths that have given no objects,
    /// which is no error. The content of the files in `being_written` is ignored.
    pub fn read_with_gaps(
        folder: &Path,
        being_written: &BTreeSet<PathBuf>,
    ) -> (Self, BTreeMap<PathBuf, Gap>) {
        let mut reader = Reader::for_folder();
        let mut gaps = BTreeMap::new();
        files::walk(folder, &mut BTreeSet::new(), &mut |file, found| {
            if being_written.contains(file) {
                gaps.insert(file.to_owned(), Gap::BeingWritten);
            } else if let FoundFile::Unreadable(error) = found {
                gaps.insert(file.to_owned(), Gap::Unreadable(error));
            } else {
                if lacks_manifest(&found) {
                    gaps.insert(file.to_owned(), Gap::NoManifest);
                }
                reader.add_found(file, found);
            }
        });
        (reader.finish(), gaps)
    }

    /// Reads the files in streams from `kubectl weave`.
    pub fn unpack(streams: &[PathBuf]) -> Self {
        let mut reader = Reader::for_new_manifests();
        for stream in streams {
            if let Err(error) = packed::unpack(stream, &mut |file, found| reader.add_found(file, found)) {
                reader.add_found(stream, FoundFile::Unreadable(error));
            }
        }
        reader.finish()
    }

    /// Reads a text as if it were the file `name`.
    pub fn parse(name: &str, text: String) -> Self {
        Self::parse_all(&[(name.to_owned(), text)].into())
    }

    /// Reads the texts of files, by their names.
    pub fn parse_all(texts: &BTreeMap<String, String>) -> Self {
        let mut reader = Reader::default();
        for (name, text) in texts {
            reader.add_found(Path::new(name), files::from_text(Ok(text.clone())));
        }
        reader.finish()
    }

    /// Returns a note for each NetworkPolicy that names no namespace.
    pub fn namespace_notes(&self) -> Vec<String> {
        let note =
            |policy| format!("{policy} names no namespace, so it applies only to the namespace default");
        self.policies_without_namespace.iter().map(note).collect()
    }
}

/// Returns whether a file has no manifest, and neither an error nor comments explain that.
fn lacks_manifest(found: &FoundFile) -> bool {
    match found {
        FoundFile::Text { documents: Ok(documents), .. } => !documents.iter().any(is_manifest),
        FoundFile::Skipped(_) | FoundFile::EmptyFolder => true,
        FoundFile::Text { documents: Err(_), .. }
        | FoundFile::Comments
        | FoundFile::Spare(_)
        | FoundFile::Unreadable(_) => false,
    }
}

/// Returns whether a document is an object of Kubernetes, or a list of them.
fn is_manifest(document: &Value) -> bool {
    let is_list = document["items"].is_array()
        || document.as_array().is_some_and(|items| items.iter().any(is_manifest));
    is_list || kinds::resembles_object(document)
}
