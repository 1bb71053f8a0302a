//! Converts a part of a manifest to its type, and refuses the fields that the type would drop.
//!
//! A misspelt selector selects everything, so policies and all metadata may have only known fields. Pods get
//! new fields with each version of Kubernetes. There, an unknown field is an error only if it resembles one
//! of [`USED_FIELDS`].

use serde::de::DeserializeOwned;
use serde_ignored::Path;
use serde_json::Value;

use super::error::ObjectError;

/// The fields of pods, Services and Nodes on which an answer depends.
const USED_FIELDS: [&str; 20] = [
    "addresses",
    "containerPort",
    "containers",
    "hostNetwork",
    "initContainers",
    "labels",
    "metadata",
    "name",
    "namespace",
    "nodeName",
    "phase",
    "podIP",
    "podIPs",
    "port",
    "ports",
    "protocol",
    "restartPolicy",
    "selector",
    "spec",
    "targetPort",
];

/// Fields of all metadata that the API servers of older versions print.
const REMOVED_FIELDS: [&str; 2] = ["clusterName", "initializers"];

/// Length from which a name may have two typos. Shorter names may have one, or else `Job` would count as a
/// misspelt `Pod`.
const MIN_LEN_FOR_TWO_TYPOS: usize = 8;

/// Which unknown fields are errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refuse {
    All,
    Misspelt,
    Nothing,
}

/// Converts the value at `path` in an object to `T`. An error begins with the path of the field.
pub(super) fn typed<T: DeserializeOwned>(
    object: &Value,
    path: &[&str],
    refuse: Refuse,
) -> Result<T, ObjectError> {
    let mut unknown = None;
    let mut keep_first = |field: Path<'_>| {
        if unknown.is_none() && is_refused(&field, refuse) {
            unknown = Some(spell(&field));
        }
    };
    let result = serde_path_to_error::deserialize(serde_ignored::Deserializer::new(
        value_at(object, path),
        &mut keep_first,
    ));

    // A misspelt field comes first, because it may be why another one is missing.
    let (field, reason) = match (unknown, result) {
        (None, Ok(converted)) => return Ok(converted),
        (Some(field), _) => (field, "unknown field".to_owned()),
        (None, Err(error)) => (format!(".{}", error.path()), error.inner().to_string()),
    };
    Err(match (path.join(".") + &field).trim_matches('.') {
        "" => ObjectError::Invalid { reason },
        path => ObjectError::InvalidField { path: path.to_owned(), reason },
    })
}

/// Returns an error if the object at `path` has other fields than `known`.
pub(super) fn refuse_other_fields(object: &Value, path: &[&str], known: &[&str]) -> Result<(), ObjectError> {
    let Some(fields) = value_at(object, path).as_object() else { return Ok(()) };
    match fields.keys().find(|name| !known.contains(&name.as_str())) {
        Some(name) => Err(ObjectError::UnknownField { path: [path, &[name.as_str()]].concat().join(".") }),
        None => Ok(()),
    }
}

/// Returns the value at `path` in an object. It is null if a field is missing.
fn value_at<'a>(object: &'a Value, path: &[&str]) -> &'a Value {
    path.iter().fold(object, |part, field| &part[field])
}

/// Returns an error if the object has this field with another value than `expected`.
pub(super) fn refuse_other_value(object: &Value, field: &str, expected: &str) -> Result<(), ObjectError> {
    match object.get(field) {
        Some(value) if value != expected => Err(ObjectError::UnexpectedValue {
            field: field.to_owned(),
            value: value.clone(),
            expected: expected.to_owned(),
        }),
        Some(_) | None => Ok(()),
    }
}

/// Returns whether `text` is `name`, apart from letter case and a typo or two. A typo adds, drops, changes or
/// swaps letters.
pub(super) fn resembles(text: &str, name: &str) -> bool {
    let typos = if name.len() < MIN_LEN_FOR_TWO_TYPOS { 1 } else { 2 };
    // Comparing the lengths first keeps a very long text cheap.
    text.len().abs_diff(name.len()) <= typos
        && strsim::osa_distance(&text.to_ascii_lowercase(), &name.to_ascii_lowercase()) <= typos
}

/// Returns whether a field that the type drops is an error. `root` is the rule at which the conversion begins.
fn is_refused(field: &Path<'_>, root: Refuse) -> bool {
    let Path::Map { parent, key } = field else { return false };
    match rule_inside(parent, root) {
        Refuse::All => !(REMOVED_FIELDS.contains(&key.as_str()) && spell(parent).ends_with(".metadata")),
        Refuse::Misspelt => USED_FIELDS.iter().any(|used| resembles(key, used)),
        Refuse::Nothing => false,
    }
}

/// Returns the rule for the fields of the object at `path`. `Misspelt` becomes `All` inside metadata, and `Nothing`
/// inside a field on which no answer depends.
fn rule_inside(path: &Path<'_>, root: Refuse) -> Refuse {
    match path {
        Path::Root => root,
        Path::Map { parent, key } => match rule_inside(parent, root) {
            Refuse::Misspelt if key == "metadata" => Refuse::All,
            Refuse::Misspelt if key != "status" && !USED_FIELDS.contains(&key.as_str()) => Refuse::Nothing,
            rule @ (Refuse::All | Refuse::Misspelt | Refuse::Nothing) => rule,
        },
        Path::Seq { parent, .. }
        | Path::Some { parent }
        | Path::NewtypeStruct { parent }
        | Path::NewtypeVariant { parent } => rule_inside(parent, root),
    }
}

/// Returns a path as Kubernetes writes it, such as `.ports[0].name`.
fn spell(path: &Path<'_>) -> String {
    match path {
        Path::Root => String::new(),
        Path::Map { parent, key } => format!("{}.{key}", spell(parent)),
        Path::Seq { parent, index } => format!("{}[{index}]", spell(parent)),
        Path::Some { parent } | Path::NewtypeStruct { parent } | Path::NewtypeVariant { parent } => {
            spell(parent)
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1 as whole;
    use serde_json::json;
    use weave_policy::v1;

    use super::*;
    use crate::Manifests;

    /// Asserts that two types refuse the same fields in the objects at these paths. `0` is the item of a
    /// list.
    fn assert_same_errors<Own: DeserializeOwned, Whole: DeserializeOwned>(paths: &[&str]) {
        for path in paths {
            for name in
                USED_FIELDS.into_iter().chain(["address", "type", "ip", "status", "lables", "newField"])
            {
                let mut object = json!({ name: null });
                for step in path.rsplit('.') {
                    object = if step == "0" { json!([object]) } else { json!({ step: object }) };
                }
                let own = typed::<Own>(&object, &[], Refuse::Misspelt).err();
                assert_eq!(own, typed::<Whole>(&object, &[], Refuse::Misspelt).err(), "{object}");
            }
        }
    }

    #[test]
    fn small_types_refuse_the_same_fields_as_whole_ones() {
        assert_same_errors::<v1::Pod, whole::Pod>(&[
            "metadata",
            "spec",
            "spec.containers.0",
            "spec.initContainers.0.ports.0",
            "spec.containers.0.livenessProbe.grpc",
            "spec.volumes.0",
            "status",
            "status.podIPs.0",
        ]);
        assert_same_errors::<v1::Node, whole::Node>(&[
            "spec",
            "status",
            "status.addresses.0",
            "status.conditions.0",
        ]);
        assert_same_errors::<v1::Service, whole::Service>(&["spec", "spec.ports.0", "status"]);
        assert_same_errors::<v1::Namespace, whole::Namespace>(&["spec", "status"]);
    }

    #[test]
    fn value_of_a_wrong_type_is_named_with_its_path() {
        for (fields, expected) in [
            ("kind: Pod, apiVersion: 1", "apiVersion: invalid value"),
            ("kind: Node, spec: []", "spec: invalid length 0"),
            ("kind: Pod, spec: {containers: [{}, []]}", "spec.containers[1]: invalid length 0"),
            ("kind: Service, spec: {selector: {app: 1}}", "spec.selector.app: invalid type: integer"),
            ("kind: Job", "spec.template: invalid type: null"),
            (
                "kind: Job, spec: {template: {metadata: {creationTimestamp: x}}}",
                "spec.template.metadata.creationTimestamp: ",
            ),
        ] {
            let errors = Manifests::parse("file", format!("{{metadata: {{name: a}}, {fields}}}")).errors;
            assert!(errors.concat().contains(&format!(" a: {expected}")), "{fields}: {errors:?}");
        }
    }
}
