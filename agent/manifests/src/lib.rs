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
mod mistakes;
mod object;
mod packed;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use weave_policy::v1::Service;
use weave_policy::{ClusterState, ObjectName, WorkloadRef};

pub use self::annotations::ignored_annotations;
use self::error::ObjectError;
use self::fields::refuse_other_fields;
use self::files::{FoundFile, ParseError};
pub use self::files::{first_document, has_manifest_extension, is_hidden};
use self::kinds::Handling;
use self::mistakes::Mistake;
use self::object::{Object, convert, namespace};

/// How many controllers are followed from a pod upwards. The chain pod, Job, CronJob has two. The limit ends
/// cycles.
const MAX_CONTROLLERS: usize = 4;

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
    /// The policies in backups and hidden files.
    spare_policies: BTreeMap<ObjectName, PathBuf>,
    /// The objects that were read and their files, by kind and name.
    objects: BTreeMap<(String, ObjectName), (Object, PathBuf)>,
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

/// The `kind` and `apiVersion` of an object. As in Kubernetes, a missing field equals an empty one.
#[derive(Clone, Copy, Default)]
struct ObjectType<'a> {
    kind: &'a str,
    version: &'a str,
}

impl Manifests {
    /// Reads files, and all manifests below folders.
    pub fn read_objects(paths: &[PathBuf]) -> Self {
        let mut manifests = Self::default();
        let mut folders = BTreeSet::new();
        for path in paths {
            files::walk(path, &mut folders, &mut |file, found| manifests.add_found(file, found));
        }
        manifests.build_cluster();
        manifests
    }

    /// Reads a folder that other programs may be changing. Also returns the paths that have given no objects,
    /// which is no error.
    pub fn read_with_gaps(
        folder: &Path,
        being_written: &BTreeSet<PathBuf>,
    ) -> (Self, BTreeMap<PathBuf, Gap>) {
        let mut manifests = Self::default();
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
                manifests.add_found(file, found);
            }
        });
        manifests.build_cluster();
        (manifests, gaps)
    }

    /// Reads the files in streams from `kubectl weave`.
    pub fn unpack(streams: &[PathBuf]) -> Self {
        let mut manifests = Self::default();
        for stream in streams {
            if let Err(error) = packed::unpack(stream, &mut |file, found| manifests.add_found(file, found)) {
                manifests.add_found(stream, FoundFile::Unreadable(error));
            }
        }
        manifests.build_cluster();
        manifests
    }

    /// Reads a text as if it were the file `name`.
    pub fn parse(name: &str, text: String) -> Self {
        Self::parse_all(&[(name.to_owned(), text)].into())
    }

    /// Reads the texts of files, by their names.
    pub fn parse_all(texts: &BTreeMap<String, String>) -> Self {
        let mut manifests = Self::default();
        for (name, text) in texts {
            manifests.add_found(Path::new(name), files::from_text(Ok(text.clone())));
        }
        manifests.build_cluster();
        manifests
    }

    /// Returns a note for each NetworkPolicy that names no namespace.
    pub fn namespace_notes(&self) -> Vec<String> {
        let note =
            |policy| format!("{policy} names no namespace, so it applies only to the namespace default");
        self.policies_without_namespace.iter().map(note).collect()
    }

    fn add_found(&mut self, file: &Path, found: FoundFile) {
        match found {
            FoundFile::Text(documents, mistake) => self.add_file(file, documents, mistake),
            FoundFile::Comments => self.add_found(file, FoundFile::Skipped(files::EMPTY)),
            FoundFile::Spare(text) => {
                self.spare_policies.extend(Self::parse(&file.to_string_lossy(), text).policy_files)
            }
            FoundFile::Skipped(reason) => self.note(format!("{}: skipped {reason}", file.display())),
            FoundFile::Unreadable(error) => self.errors.push(format!("{}: {error}", file.display())),
        }
    }

    fn note(&mut self, note: String) {
        if self.notes.last() != Some(&note) {
            self.notes.push(note);
        }
    }

    /// Adds the documents of a file. `mistake` is the probable cause of the file's errors, so it is listed
    /// before them.
    fn add_file(&mut self, file: &Path, documents: Result<Vec<Value>, ParseError>, mistake: Option<Mistake>) {
        let first_error = self.errors.len();
        match documents {
            Ok(documents) => {
                for document in documents {
                    self.add(file, document, ObjectType::default());
                }
            }
            Err(error) => self.errors.push(format!("{}: {error}", file.display())),
        }
        let Some(Mistake { message, may_be_silent }) = mistake else { return };
        let message = format!("{}: {message}", file.display());
        if self.errors.len() > first_error {
            self.errors.insert(first_error, message);
        } else if may_be_silent {
            self.note(message);
        }
    }

    /// Adds an object or a list. The type of the enclosing list applies if the object names none.
    fn add(&mut self, file: &Path, mut object: Value, of_list: ObjectType<'_>) {
        if let Value::Array(items) = &mut object
            && items.iter().any(kinds::resembles_object)
        {
            for item in items.drain(..) {
                self.add(file, item, of_list);
            }
            return;
        }

        let kind = object["kind"].as_str().unwrap_or(of_list.kind).to_owned();
        let version = object["apiVersion"].as_str().unwrap_or(of_list.version).to_owned();
        if kind == "Secret" {
            self.secret_files.insert(file.to_owned());
        }

        let place = format!("{}: {}", file.display(), title(&object, &kind));
        let place = place.trim_end_matches(": ");
        if let Err(error) = self.try_add(file, place, object, ObjectType { kind: &kind, version: &version }) {
            self.errors.push(format!("{place}: {error}"));
        }
    }

    /// Reads, skips or refuses an object. `place` names the file and the object in notes.
    fn try_add(
        &mut self,
        file: &Path,
        place: &str,
        object: Value,
        object_type: ObjectType<'_>,
    ) -> Result<(), ObjectError> {
        let ObjectType { kind, version } = object_type;
        let handling = kinds::classify(&object, kind, version)?;
        if handling == Handling::List {
            return self.add_list(file, object, object_type);
        }

        if let Handling::Note(reason) = handling {
            self.note(format!("{place}: skipped {reason}"));
        }
        if handling == Handling::NetworkPolicy && namespace(&object).is_none() {
            self.policies_without_namespace.push(place.to_owned());
        }
        if let Some(annotations) = object["metadata"]["annotations"].as_object() {
            let problems = ignored_annotations(kind, place, annotations.keys());
            self.notes.extend(problems.iter().map(ToString::to_string));
        }

        let Some((name, object)) = convert(object, kind, handling)? else { return Ok(()) };
        self.insert(file, (kind.to_owned(), name), object)
    }

    fn add_list(
        &mut self,
        file: &Path,
        mut list: Value,
        list_type: ObjectType<'_>,
    ) -> Result<(), ObjectError> {
        refuse_other_fields(&list, &[], &["apiVersion", "kind", "metadata", "items"])?;
        let items: Option<Vec<Value>> = serde_json::from_value(list["items"].take()).map_err(|error| {
            ObjectError::InvalidField { path: "items".to_owned(), reason: error.to_string() }
        })?;

        // The items of a `PodList` are pods. A plain `List` says nothing about its items.
        let item_type = match list_type.kind.trim_end_matches("List") {
            "" => ObjectType::default(),
            kind => ObjectType { kind, ..list_type },
        };
        for item in items.unwrap_or_default() {
            self.add(file, item, item_type);
        }
        Ok(())
    }

    /// Adds an object. Returns an error if it contradicts an earlier one, because the order of the files
    /// would decide.
    fn insert(&mut self, file: &Path, key: (String, ObjectName), object: Object) -> Result<(), ObjectError> {
        if let Object::Policy(_, problems) = &object {
            self.errors.extend(problems.iter().map(|problem| format!("{}: {problem}", file.display())));
        }
        match self.objects.get(&key) {
            Some((earlier, other)) if *earlier != object => {
                Err(ObjectError::Conflict { other_file: other.clone() })
            }
            Some(_) => Ok(()),
            None => {
                self.objects.insert(key, (object, file.to_owned()));
                Ok(())
            }
        }
    }

    /// Moves the objects to the cluster, and names each pod after its topmost controller.
    fn build_cluster(&mut self) {
        let cluster = &mut self.cluster;
        // The controller of each workload that has one, by namespace and workload.
        let mut controllers = BTreeMap::new();
        for ((kind, ObjectName { namespace, name }), (object, file)) in std::mem::take(&mut self.objects) {
            match object {
                // Workloads of different kinds may have the same name.
                Object::Pod(pod) => {
                    let key = ObjectName::new(&namespace, &format!("{name} of {}", pod.workload));
                    cluster.pods.insert(key, pod.into());
                }
                Object::Controlled(owner) => {
                    controllers.insert((namespace.to_string(), WorkloadRef::new(&name, &kind)), owner);
                }
                Object::Namespace(labels) => {
                    self.namespace_files.insert(name.to_string(), file);
                    cluster.namespaces.insert(name.to_string(), labels);
                }
                Object::Node(node) => drop(cluster.nodes.insert(name.to_string(), node)),
                Object::Service(service) => self.services.push(*service),
                Object::Policy(policy, _) => {
                    self.policy_files.insert(policy.object_name(), file);
                    cluster.policies.insert(policy.object_name(), policy);
                }
            }
        }

        for (name, file) in &self.spare_policies {
            if cluster.policies.contains_key(name) {
                continue;
            }
            let file = file.display();
            let name = &name.name;
            self.notes.push(format!(
                "{file}: skipped a backup or hidden file, although only it has the policy {name}"
            ));
        }

        for pod in cluster.pods.values_mut().map(Arc::make_mut) {
            for _ in 0..MAX_CONTROLLERS {
                let key = (pod.namespace.to_string(), pod.workload.clone());
                let Some(owner) = controllers.get(&key) else { break };
                pod.workload = owner.clone();
            }
        }
    }
}

/// Returns whether a file has no manifest, and neither an error nor comments explain that.
fn lacks_manifest(found: &FoundFile) -> bool {
    match found {
        FoundFile::Text(Ok(documents), _) => !documents.iter().any(is_manifest),
        FoundFile::Skipped(_) => true,
        FoundFile::Text(Err(_), _) | FoundFile::Comments | FoundFile::Spare(_) | FoundFile::Unreadable(_) => {
            false
        }
    }
}

/// Returns whether a document is an object of Kubernetes, or a list of them.
fn is_manifest(document: &Value) -> bool {
    let is_list = document["items"].is_array()
        || document.as_array().is_some_and(|items| items.iter().any(is_manifest));
    is_list || kinds::resembles_object(document)
}

fn title(object: &Value, kind: &str) -> String {
    let title = match (namespace(object), object["metadata"]["name"].as_str()) {
        (Some(namespace), Some(name)) => format!("{kind} {namespace}/{name}"),
        (None, Some(name)) => format!("{kind} {name}"),
        (_, None) => kind.to_owned(),
    };
    title.trim_start().to_owned()
}
