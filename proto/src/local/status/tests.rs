//! Compares the JSON schema of the status document with `docs/status.schema.json`.

use std::borrow::Cow;
use std::net::IpAddr;
use std::path::Path;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use super::*;
use crate::name::UniverseId;
use crate::routes::Destination;
use crate::{AddressRange, Cidr};

/// Implements the schema of types that are written as a text of this pattern.
macro_rules! texts {
    ($($type:ty: $name:literal, $description:literal, $pattern:literal;)*) => { $(
        impl JsonSchema for $type {
            fn schema_name() -> Cow<'static, str> {
                $name.into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({ "type": "string", "description": $description, "pattern": $pattern })
            }
        }
    )* };
}

/// Implements the schema of types that are written as a number.
macro_rules! numbers {
    ($($type:ty: $name:literal, $description:literal;)*) => { $(
        impl JsonSchema for $type {
            fn schema_name() -> Cow<'static, str> {
                $name.into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({ "type": "integer", "description": $description, "minimum": 0 })
            }
        }
    )* };
}

texts! {
    PeerName: "PeerName", "A peer's short name, written like a MAC address.", "^([0-9a-f]{2}:){5}[0-9a-f]{2}$";
    Nickname: "Nickname", "A host name, or another name that the operator chose.", "^.+$";
    Cidr: "Cidr", "A network, such as 10.32.0.0/12.", "^[0-9a-f.:]+/[0-9]+$";
    Destination: "Destination", "A network, or `default`.", "^(default|[0-9a-f.:]+/[0-9]+)$";
}

numbers! {
    PeerUid: "PeerUid", "How often the peer has started.";
    UniverseId: "UniverseId", "Identifies the first split of the range.";
    WireVersion: "WireVersion", "A version of the protocol between peers.";
}

impl JsonSchema for AddressRange {
    fn schema_name() -> Cow<'static, str> {
        "AddressRange".into()
    }

    /// The first and the last address.
    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        <[IpAddr; 2]>::json_schema(generator)
    }
}

#[test]
fn schema_of_the_status_document_is_up_to_date() {
    let settings = SchemaSettings::draft2020_12().for_serialize();
    let schema = settings.into_generator().into_root_schema_for::<Status>();
    // The descriptions are the documentation of the types.
    let text = serde_json::to_string_pretty(&schema).unwrap().replace("`None`", "`null`") + "\n";
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/status.schema.json");
    // After a change of the document, set this variable and review the difference.
    if std::env::var_os("WEAVE_UPDATE_DOCS").is_some() {
        std::fs::write(&page, &text).unwrap();
    }
    assert_eq!(std::fs::read_to_string(&page).unwrap(), text);
}

#[test]
fn names_of_problems_are_those_of_the_document() {
    for category in ProblemCategory::ALL {
        assert_eq!(serde_json::to_value(category).unwrap(), category.name());
        assert_eq!(serde_json::to_value(category.severity()).unwrap(), category.severity().name());
    }
    assert_eq!(
        serde_json::from_str::<ProblemCategory>(r#""of a later version""#).unwrap(),
        ProblemCategory::Other
    );
}
