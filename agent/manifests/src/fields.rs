//! Converts a part of a manifest to its type, and refuses the fields that the type would drop.
//!
//! A misspelt selector selects everything, so policies and all metadata may have only known fields. Pods get
//! new fields with each version of Kubernetes. There, an unknown field is an error only if it resembles one
//! of [`USED_FIELDS`].

use std::cell::RefCell;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Unexpected, Visitor};
use serde_json::{Error, Map, Value};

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
    let value = value_at(object, path);
    let error_path = RefCell::default();
    let root = Field { name: None, index: None, value, refuse, error_path: &error_path };
    T::deserialize(root).map_err(|error| {
        let field = format!("{}{}", path.join("."), error_path.borrow());
        let reason = error.to_string();
        match field.trim_matches('.') {
            "" => ObjectError::Invalid { reason },
            path => ObjectError::InvalidField { path: path.to_owned(), reason },
        }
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

fn resembles_used_field(name: &str) -> bool {
    USED_FIELDS.iter().any(|used| resembles(name, used))
}

/// A field of a manifest, as the input of serde. The types of Kubernetes skip a field that they do not know,
/// by `deserialize_ignored_any`. That call is where this type returns an error.
#[derive(Clone, Copy)]
struct Field<'a> {
    /// `None` for the value at which the conversion begins.
    name: Option<&'a str>,
    /// The position, if this is an item of the list `name`.
    index: Option<usize>,
    value: &'a Value,
    /// The rule of the object that has the field.
    refuse: Refuse,
    /// The path of the field with the error, such as `.ports[0].name`. It grows while the error is returned.
    error_path: &'a RefCell<String>,
}

// Inside a method of `Deserializer`, these iterators would be compiled again for each visitor.
impl<'a> Field<'a> {
    fn items(self, items: &'a [Value]) -> impl Iterator<Item = Self> {
        items.iter().enumerate().map(move |(index, value)| Self { index: Some(index), value, ..self })
    }

    fn fields(self, fields: &'a Map<String, Value>) -> impl Iterator<Item = (&'a str, Self)> {
        let refuse = self.rule_inside();
        fields
            .iter()
            .filter(move |(name, _)| {
                self.name != Some("metadata") || !REMOVED_FIELDS.contains(&name.as_str())
            })
            .map(move |(name, value)| {
                (name.as_str(), Self { name: Some(name), index: None, value, refuse, ..self })
            })
    }

    /// Adds this field to the path of an error, and returns the error.
    fn locate(self, error: Error) -> Error {
        let step = match (self.index, self.name) {
            (Some(index), _) => format!("[{index}]"),
            (None, Some(name)) => format!(".{name}"),
            (None, None) => return error,
        };
        self.error_path.borrow_mut().insert_str(0, &step);
        error
    }

    /// Returns the rule for the fields inside this one, which is an object. `Misspelt` becomes `All` inside
    /// metadata, and `Nothing` inside a field on which no answer depends.
    fn rule_inside(self) -> Refuse {
        let Some(name) = self.name else { return self.refuse };
        let has_used_fields = name == "status" || USED_FIELDS.contains(&name);
        match self.refuse {
            Refuse::Misspelt if name == "metadata" => Refuse::All,
            Refuse::Misspelt if !has_used_fields => Refuse::Nothing,
            Refuse::All | Refuse::Misspelt | Refuse::Nothing => self.refuse,
        }
    }
}

impl<'de> Deserializer<'de> for Field<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let result = match self.value {
            Value::Array(items) => SeqDeserializer::new(self.items(items)).deserialize_any(visitor),
            Value::Object(fields) => visitor.visit_map(MapDeserializer::new(self.fields(fields))),
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(*value),
            Value::Number(number) => number.deserialize_any(visitor),
            Value::String(text) => visitor.visit_str(text),
        };
        result.map_err(|error| self.locate(error))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // A derived type would take the items of a list for its fields. Only a policy's range of ports may be
        // written so.
        if self.value.is_array() && self.refuse != Refuse::All {
            return Err(self.locate(Error::invalid_type(Unexpected::Seq, &name)));
        }
        self.deserialize_any(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let is_refused = match self.refuse {
            Refuse::All => true,
            Refuse::Misspelt => self.name.is_some_and(resembles_used_field),
            Refuse::Nothing => false,
        };
        if is_refused { Err(self.locate(Error::custom("unknown field"))) } else { visitor.visit_unit() }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple tuple_struct map
        enum identifier
    }
}

impl<'de> IntoDeserializer<'de, Error> for Field<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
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
            ("kind: Node, spec: []", "spec: invalid type: sequence"),
            ("kind: Pod, spec: {containers: [{}, []]}", "spec.containers[1]: invalid type: sequence"),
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
