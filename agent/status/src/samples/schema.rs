//! Validates status documents with `docs/status.schema.json`, which a test of `proto` generates from the types.
//!
//! This knows only the keywords of JSON Schema that the file has, and refuses others. It matches no regular
//! expressions, and treats `oneOf` like `anyOf`.

use serde_json::Value;
use weave_proto::local::status::Status;

/// Returns the published schema.
fn schema() -> Value {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/status.schema.json");
    serde_json::from_str(&std::fs::read_to_string(page).unwrap()).unwrap()
}

/// Fails if the status violates the schema.
pub fn assert_valid(status: &Status) {
    let schema = schema();
    let document = serde_json::to_value(status).unwrap();
    let found = violations(&schema, &schema, &document);
    assert!(found.is_empty(), "{found:#?}");
}

/// Returns the values that violate `schema`, each with the rule. `root` is the whole schema.
fn violations(root: &Value, schema: &Value, value: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for (keyword, rule) in schema.as_object().unwrap() {
        match keyword.as_str() {
            // These only describe a value.
            "$schema" | "$defs" | "title" | "description" | "default" | "format" => {}
            // The types that write a text check its pattern.
            "pattern" => {}
            "$ref" => {
                let pointer = rule.as_str().unwrap().trim_start_matches('#');
                found.extend(violations(root, root.pointer(pointer).unwrap(), value));
            }
            "items" => {
                for item in value.as_array().into_iter().flatten() {
                    found.extend(violations(root, rule, item));
                }
            }
            "properties" | "patternProperties" | "additionalProperties" => {
                for (name, field) in value.as_object().into_iter().flatten() {
                    for field_schema in schemas_of_field(schema, keyword, name) {
                        found.extend(violations(root, field_schema, field));
                    }
                }
            }
            _ => {
                if !satisfies(root, keyword, rule, value) {
                    found.push(format!("{value} violates {keyword}: {rule}"));
                }
            }
        }
    }
    found
}

/// Returns the schemas that one `keyword` of an object's `schema` has for the field `name`.
fn schemas_of_field<'a>(schema: &'a Value, keyword: &str, name: &str) -> Vec<&'a Value> {
    let rule = &schema[keyword];
    let declared = schema["properties"].get(name);
    match keyword {
        "properties" => declared.into_iter().collect(),
        // The fields are names of peers, whose type checks the pattern.
        "patternProperties" => rule.as_object().unwrap().values().collect(),
        // `false` forbids the names that match no pattern, which is not checked either.
        "additionalProperties" if declared.is_some() || rule == false => Vec::new(),
        "additionalProperties" => vec![rule],
        _ => panic!("{keyword} is no keyword for fields"),
    }
}

/// Returns whether a value satisfies the `rule` of a keyword that judges it as a whole.
fn satisfies(root: &Value, keyword: &str, rule: &Value, value: &Value) -> bool {
    let rules = || rule.as_array().unwrap().iter();
    let length = value.as_array().map(|items| items.len() as u64);
    match keyword {
        "type" if rule.is_array() => rules().any(|name| has_type(value, name)),
        "type" => has_type(value, rule),
        "const" => value == rule,
        "enum" => rules().any(|allowed| allowed == value),
        "minimum" => value.as_f64().is_none_or(|number| number >= rule.as_f64().unwrap()),
        "maximum" => value.as_f64().is_none_or(|number| number <= rule.as_f64().unwrap()),
        "minItems" => length.is_none_or(|length| length >= rule.as_u64().unwrap()),
        "maxItems" => length.is_none_or(|length| length <= rule.as_u64().unwrap()),
        "anyOf" | "oneOf" => rules().any(|schema| violations(root, schema, value).is_empty()),
        "required" => rules().all(|name| value.get(name.as_str().unwrap()).is_some()),
        _ => panic!("the schema has the unknown keyword {keyword}"),
    }
}

fn has_type(value: &Value, name: &Value) -> bool {
    match name.as_str().unwrap() {
        "null" => value.is_null(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_u64() || value.is_i64(),
        "number" => value.is_number(),
        "string" => value.is_string(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        other => panic!("the schema has the unknown type {other}"),
    }
}

#[test]
fn status_documents_match_the_published_schema() {
    let mut status = super::sample();
    assert_valid(&status);
    status.ipam = None;
    assert_valid(&status);
    let mut document = serde_json::to_value(&status).unwrap();
    document["node"]["pods"] = "two".into();
    let schema = schema();
    let found = violations(&schema, &schema, &document);
    assert!(found.iter().any(|text| text.starts_with("\"two\" violates type")), "{found:?}");
}
