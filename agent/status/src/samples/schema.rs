//! Validates status documents with `docs/status.schema.json`, which a test of `proto` generates from the types.
//!
//! This knows only the keywords of JSON Schema that the file has, and refuses others.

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
    assert_eq!(violations(&schema, &schema, &document), [""; 0]);
}

/// Returns the values that violate `schema`, each with the rule. `root` is the whole schema.
fn violations(root: &Value, schema: &Value, value: &Value) -> Vec<String> {
    let mut found = Vec::new();
    let check = |schema: &Value, value: &Value| violations(root, schema, value);
    for (keyword, rule) in schema.as_object().unwrap() {
        let rules = || rule.as_array().unwrap().iter();
        let is_valid = match keyword.as_str() {
            "$schema" | "$defs" | "title" | "description" | "default" | "format" | "pattern" => true,
            "type" if rule.is_array() => rules().any(|name| has_type(value, name)),
            "type" => has_type(value, rule),
            "const" => value == rule,
            "enum" => rules().any(|other| other == value),
            "minimum" => value.as_f64().is_none_or(|value| value >= rule.as_f64().unwrap()),
            "maximum" => value.as_f64().is_none_or(|value| value <= rule.as_f64().unwrap()),
            "minItems" | "maxItems" => {
                let (len, limit) = (value.as_array().map(Vec::len), rule.as_u64().unwrap() as usize);
                len.is_none_or(|len| if keyword == "minItems" { len >= limit } else { len <= limit })
            }
            "anyOf" | "oneOf" => rules().any(|schema| check(schema, value).is_empty()),
            "required" => rules().all(|name| value.get(name.as_str().unwrap()).is_some()),
            "$ref" => {
                let definition = root.pointer(rule.as_str().unwrap().trim_start_matches('#')).unwrap();
                found.extend(check(definition, value));
                true
            }
            "items" => {
                found.extend(value.as_array().into_iter().flatten().flat_map(|item| check(rule, item)));
                true
            }
            // The keys are names of peers, whose type checks them.
            "patternProperties" => {
                let values = || value.as_object().into_iter().flatten().map(|(_, value)| value);
                found.extend(
                    rule.as_object()
                        .unwrap()
                        .values()
                        .flat_map(|rule| values().flat_map(|it| check(rule, it)).collect::<Vec<_>>()),
                );
                true
            }
            "additionalProperties" if rule == false => true,
            "properties" | "additionalProperties" => {
                let named = &schema["properties"];
                for (name, value) in value.as_object().into_iter().flatten() {
                    match (keyword.as_str(), named.get(name)) {
                        ("properties", Some(schema)) => found.extend(check(schema, value)),
                        ("additionalProperties", None) => found.extend(check(rule, value)),
                        _ => {}
                    }
                }
                true
            }
            _ => panic!("the schema has the unknown keyword {keyword}"),
        };
        if !is_valid {
            found.push(format!("{value} violates {keyword}: {rule}"));
        }
    }
    found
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
