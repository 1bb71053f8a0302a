//! Collects the objects of all files, and builds the cluster from them.
//!
//! The cluster is built last, because a pod's controller or a conflicting object can be in any file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use weave_policy::{ObjectName, Problem, WorkloadRef};

use super::Manifests;
use super::annotations::ignored_annotations;
use super::error::ObjectError;
use super::fields::refuse_other_fields;
use super::files::{self, FoundFile};
use super::kinds::{self, Handling, ObjectKind, ObjectType};
use super::object::{Object, convert, namespace};
use super::yaml::ParseError;

/// How many controllers are followed from a pod upwards. The chain pod, Job, CronJob has two. The limit ends
/// cycles.
const MAX_CONTROLLERS: usize = 4;

/// The controller of each workload that has one, by namespace and workload.
type Controllers = BTreeMap<(String, WorkloadRef), WorkloadRef>;

/// What identifies an object in a cluster.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ObjectKey {
    kind: String,
    name: ObjectName,
}

/// An object, and the first file that has it.
struct StoredObject {
    object: Object,
    file: PathBuf,
}

/// Where the manifests come from. That decides whether a mistake that earlier releases have accepted is an
/// error or a note.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Origin {
    /// They may be in force already, and must stay so after an upgrade.
    #[default]
    Stored,
    /// The folder of an agent. After an error, its last good policies stay in force.
    Folder,
    /// The operator checks them, or is about to apply them.
    New,
}

/// The state while files are read.
#[derive(Default)]
pub(super) struct Reader {
    origin: Origin,
    /// The errors and notes so far. [`Self::finish`] adds the objects.
    manifests: Manifests,
    /// The policies in backups and hidden files.
    spare_policies: BTreeMap<ObjectName, PathBuf>,
    objects: BTreeMap<ObjectKey, StoredObject>,
}

impl Reader {
    /// Returns a reader for manifests that the operator checks or is about to apply.
    pub(super) fn for_new_manifests() -> Self {
        Self { origin: Origin::New, ..Self::default() }
    }

    pub(super) fn for_folder() -> Self {
        Self { origin: Origin::Folder, ..Self::default() }
    }

    pub(super) fn add_found(&mut self, file: &Path, found: FoundFile) {
        match found {
            FoundFile::Text { documents, no_break_line } => self.add_file(file, documents, no_break_line),
            FoundFile::Comments => self.add_found(file, FoundFile::Skipped(files::EMPTY)),
            FoundFile::EmptyFolder => {}
            FoundFile::Spare(text) => {
                self.spare_policies.extend(Manifests::parse(&file.to_string_lossy(), text).policy_files)
            }
            FoundFile::Skipped(reason) => self.add_note(format!("{}: skipped {reason}", file.display())),
            FoundFile::Unreadable(error) => {
                self.manifests.errors.push(format!("{}: {error}", file.display()))
            }
        }
    }

    /// Adds a note, unless it repeats the last one.
    fn add_note(&mut self, note: String) {
        if self.manifests.notes.last() != Some(&note) {
            self.manifests.notes.push(note);
        }
    }

    /// Adds the documents of a file. A no-break space is the probable cause of its errors, so it is listed
    /// before them.
    fn add_file(
        &mut self,
        file: &Path,
        documents: Result<Vec<Value>, ParseError>,
        no_break_line: Option<usize>,
    ) {
        let first_error = self.manifests.errors.len();
        match documents {
            Ok(documents) => {
                for document in documents {
                    self.add_document(file, document, ObjectType::default());
                }
            }
            Err(error) => self.manifests.errors.push(format!("{}: {error}", file.display())),
        }
        let Some(line) = no_break_line else { return };
        let message = format!(
            "{}: line {line} has a no-break space, which YAML does not take for a blank: replace it with an ordinary \
             space",
            file.display()
        );
        if self.manifests.errors.len() > first_error {
            self.manifests.errors.insert(first_error, message);
        } else {
            self.add_note(message);
        }
    }

    /// Adds an object or a list. The type of the enclosing list applies if the object names none.
    fn add_document(&mut self, file: &Path, mut object: Value, of_list: ObjectType<'_>) {
        if let Value::Array(items) = &mut object
            && items.iter().any(kinds::resembles_object)
        {
            for item in items.drain(..) {
                self.add_document(file, item, of_list);
            }
            return;
        }

        let kind = object["kind"].as_str().unwrap_or(of_list.kind).to_owned();
        let version = object["apiVersion"].as_str().unwrap_or(of_list.version).to_owned();
        if kind == "Secret" {
            self.manifests.secret_files.insert(file.to_owned());
        }

        let place = match title(&object, &kind) {
            Some(title) => format!("{}: {title}", file.display()),
            None => file.display().to_string(),
        };
        if let Err(error) =
            self.add_object(file, &place, object, ObjectType { kind: &kind, version: &version })
        {
            self.manifests.errors.push(format!("{place}: {error}"));
        }
    }

    /// Reads, skips or refuses an object. `place` names the file and the object in notes.
    fn add_object(
        &mut self,
        file: &Path,
        place: &str,
        object: Value,
        object_type: ObjectType<'_>,
    ) -> Result<(), ObjectError> {
        let kind = object_type.kind;
        let read_as = match kinds::classify(&object, object_type)? {
            Handling::List => return self.add_list(file, object, object_type),
            Handling::Read(read_as) => Some(read_as),
            Handling::Unenforced if self.origin == Origin::Stored => {
                self.add_note(format!("{place}: {}", ObjectError::Unenforced));
                None
            }
            Handling::Unenforced => return Err(ObjectError::Unenforced),
            Handling::Note(reason) => {
                self.add_note(format!("{place}: skipped {reason}"));
                None
            }
            Handling::Ignore => None,
        };

        // The annotations of a skipped object can mislead the operator, too.
        if let Some(annotations) = object["metadata"]["annotations"].as_object() {
            let problems = ignored_annotations(kind, place, annotations.keys());
            self.manifests.notes.extend(problems.iter().map(ToString::to_string));
        }

        let Some(read_as) = read_as else { return Ok(()) };
        if read_as == ObjectKind::NetworkPolicy && namespace(&object).is_none() {
            self.manifests.policies_without_namespace.push(place.to_owned());
        }
        let (name, object) = convert(object, kind, read_as)?;
        self.store(file, ObjectKey { kind: kind.to_owned(), name }, object)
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
            self.add_document(file, item, item_type);
        }
        Ok(())
    }

    /// Stores a converted object. Returns an error if it contradicts an earlier one, because the order of the
    /// files would decide.
    fn store(&mut self, file: &Path, key: ObjectKey, object: Object) -> Result<(), ObjectError> {
        if let Object::Policy(policy, problems) = &object {
            let in_file = |problem: &Problem| format!("{}: {problem}", file.display());
            self.manifests.errors.extend(problems.iter().map(in_file));
            let messages = match self.origin {
                Origin::Stored | Origin::Folder => &mut self.manifests.notes,
                Origin::New => &mut self.manifests.errors,
            };
            messages.extend(policy.empty_protocol_lists().iter().map(in_file));
        }
        match self.objects.get(&key) {
            Some(earlier) if earlier.object != object => {
                Err(ObjectError::Conflict { other_file: earlier.file.clone() })
            }
            Some(_) => Ok(()),
            None => {
                self.objects.insert(key, StoredObject { object, file: file.to_owned() });
                Ok(())
            }
        }
    }

    pub(super) fn finish(mut self) -> Manifests {
        let controllers = self.move_objects_to_cluster();
        // Both steps read the cluster, which is complete only now.
        self.note_spare_policies();
        self.assign_workloads(&controllers);
        self.manifests
    }

    /// Moves the objects to their places in the result. Returns the controllers, which have no place there.
    fn move_objects_to_cluster(&mut self) -> Controllers {
        let Manifests { cluster, services, policy_files, namespace_files, .. } = &mut self.manifests;
        let mut controllers = Controllers::new();
        for (key, StoredObject { object, file }) in std::mem::take(&mut self.objects) {
            let ObjectName { namespace, name } = key.name;
            match object {
                // Workloads of different kinds may have the same name.
                Object::Pod(pod) => {
                    let key = ObjectName::new(&namespace, &format!("{name} of {}", pod.workload));
                    cluster.pods.insert(key, pod.into());
                }
                Object::Controlled(owner) => {
                    controllers.insert((namespace.to_string(), WorkloadRef::new(&name, &key.kind)), owner);
                }
                Object::Namespace(labels) => {
                    namespace_files.insert(name.to_string(), file);
                    cluster.namespaces.insert(name.to_string(), labels);
                }
                Object::Node(node) => {
                    cluster.nodes.insert(name.to_string(), node);
                }
                Object::Service(service) => services.push(*service),
                Object::Policy(policy, _) => {
                    policy_files.insert(policy.object_name(), file);
                    cluster.policies.insert(policy.object_name(), policy);
                }
            }
        }
        controllers
    }

    /// Adds a note for each policy that only a backup or a hidden file has.
    fn note_spare_policies(&mut self) {
        for (name, file) in &self.spare_policies {
            if self.manifests.cluster.policies.contains_key(name) {
                continue;
            }
            let file = file.display();
            let name = &name.name;
            self.manifests.notes.push(format!(
                "{file}: skipped a backup or hidden file, although only it has the policy {name}"
            ));
        }
    }

    /// Makes the topmost controller of each pod its workload.
    fn assign_workloads(&mut self, controllers: &Controllers) {
        for pod in self.manifests.cluster.pods.values_mut().map(Arc::make_mut) {
            for _ in 0..MAX_CONTROLLERS {
                let key = (pod.namespace.to_string(), pod.workload.clone());
                let Some(owner) = controllers.get(&key) else { break };
                pod.workload = owner.clone();
            }
        }
    }
}

/// Returns what messages call an object, such as `Pod shop/web`. `None` without a kind and a name.
fn title(object: &Value, kind: &str) -> Option<String> {
    let title = match (namespace(object), object["metadata"]["name"].as_str()) {
        (Some(namespace), Some(name)) => format!("{kind} {namespace}/{name}"),
        (None, Some(name)) => format!("{kind} {name}"),
        (_, None) => kind.to_owned(),
    };
    match title.trim_start() {
        "" => None,
        title => Some(title.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY_PROTOCOLS: &str = "
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: closed}
spec:
  tier: Admin
  priority: 1
  subject: {namespaces: {}}
  ingress:
  - {action: Deny, from: [{namespaces: {}}], protocols: []}
";

    #[test]
    fn no_break_space_in_valid_yaml_gets_a_note() {
        let text = "apiVersion: v1\nkind: ConfigMap\ndata:\n  # a:\u{a0}b\n  b: c\u{a0}\n";
        let notes = Manifests::parse("map.yaml", text.to_owned()).notes;
        assert!(notes.concat().contains("line 5 has a no-break space"), "{notes:?}");
    }

    #[test]
    fn empty_protocols_are_refused_in_a_new_manifest() {
        let mut reader = Reader::for_new_manifests();
        reader.add_found(Path::new("closed.yaml"), files::from_text(Ok(EMPTY_PROTOCOLS.to_owned())));
        let errors = reader.finish().errors;
        assert!(errors.concat().contains("spec.ingress[0].protocols: is empty"), "{errors:?}");
    }

    #[test]
    fn empty_protocols_keep_their_meaning_in_a_stored_manifest() {
        let manifests = Manifests::parse("closed.yaml", EMPTY_PROTOCOLS.to_owned());
        assert!(manifests.errors.is_empty(), "{:?}", manifests.errors);
        assert!(manifests.notes.concat().contains("spec.ingress[0].protocols: is empty"));
        let policy = manifests.cluster.policies.values().next().unwrap();
        assert_eq!(policy.ingress.as_ref().unwrap()[0].ports, Some(Vec::new()));
    }
}
