//! Parses `mesh.yaml`, which has the settings and the routes of a mesh.
//!
//! Values stay text, because YAML would turn the node `no` into a switch, and `007` into 7. A key without a value
//! is an error, because a failed template leaves one, and its default could open something.

use std::fmt;

use serde::de::{self, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;
use weave_manifests::no_break_space;
use weave_os::text::{BOM, trim};
use weave_proto::routes;
use weave_settings::table::{Setting, TEMPORARY, TRUSTED_SUBNETS};
use weave_settings::values::{did_you_mean, list_items};

use super::difference::shared_settings;

pub(super) const FILE: &str = "mesh.yaml";
/// The folder next to [`FILE`] that has the policies.
pub(super) const POLICIES: &str = "policies";
/// The value that leaves a protection to the options of each node. Without any value, the protection applies.
pub(super) const PER_NODE: &str = "per-node";

/// Why the file is refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum DocumentError {
    #[error("it is empty: to remove all routes and reset all settings, write `routes: []`")]
    Empty,
    #[error("line {0}: {1}")]
    Line(u64, String),
    #[error("{}", .0.render_with_formatter(&serde_saphyr::UserMessageFormatter))]
    Syntax(#[from] Box<serde_saphyr::Error>),
}

#[derive(Default)]
pub(super) struct Document {
    pub(super) settings: Vec<WrittenSetting>,
    pub(super) routes: Vec<Spanned<WrittenRoute>>,
}

pub(super) struct WrittenSetting {
    pub(super) setting: &'static Setting,
    pub(super) value: Value,
    pub(super) line: u64,
}

/// A route in the form of the chart's value `routes`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WrittenRoute {
    pub(super) to: String,
    pub(super) via: Value,
    #[serde(default = "Value::empty")]
    pub(super) from: Value,
    #[serde(default = "Value::empty")]
    pub(super) except: Value,
}

/// A text that is not empty, or a list.
pub(super) enum Value {
    Text(String),
    List(Vec<String>),
}

impl Value {
    const fn empty() -> Self {
        Self::List(Vec::new())
    }

    /// Returns the items. A text has commas or blanks between them, as on the command line.
    pub(super) fn items(&self) -> Vec<&str> {
        match self {
            Self::Text(text) => list_items(text).collect(),
            Self::List(items) => items.iter().map(|item| trim(item)).collect(),
        }
    }
}

/// Returns the settings that the file can have. `temporary` is not among them, because it belongs to invitations.
pub(super) fn settings() -> impl Iterator<Item = &'static Setting> {
    shared_settings().filter(|setting| setting.name != TEMPORARY.name)
}

/// Returns whether the value of a setting can be a list.
pub(super) fn takes_list(setting: &Setting) -> bool {
    !setting.has_option() || setting.name == TRUSTED_SUBNETS.name
}

pub(super) fn parse(text: &str) -> Result<Document, DocumentError> {
    let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false };
    let text = text.trim_start_matches(BOM);
    let entries: Option<Entries> = serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        // The parser's message would not name this cause, which is invisible.
        let Some(line) = no_break_space::first_line(text) else { return Box::new(error).into() };
        DocumentError::Line(line as u64, "replace its no-break space with an ordinary one".to_owned())
    })?;
    let Entries(entries) = entries.filter(|entries| !entries.0.is_empty()).ok_or(DocumentError::Empty)?;

    let mut document = Document::default();
    for (key, entry) in entries {
        let line = key.referenced.line();
        let key = key.value;
        let error = match entry {
            Entry::Routes(Some(routes)) => {
                document.routes = routes;
                continue;
            }
            Entry::Setting(setting, Some(value)) => {
                document.settings.push(WrittenSetting { setting, value, line });
                continue;
            }
            Entry::Routes(None) => "routes has no value: to remove all routes, write `routes: []`".to_owned(),
            Entry::Setting(_, None) => {
                format!("{key} has no value: write one, or delete the line for the default")
            }
            Entry::Unknown => {
                let keys = Vec::from_iter(settings().map(|setting| setting.name).chain([routes::SETTING]));
                format!("unknown key {key:?}: the keys are {}{}", keys.join(", "), did_you_mean(&key, &keys))
            }
        };
        return Err(DocumentError::Line(line, error));
    }
    Ok(document)
}

/// The keys of the file, each with its value. The parser refuses a repeated key.
struct Entries(Vec<(Spanned<String>, Entry)>);

enum Entry {
    Setting(&'static Setting, Option<Value>),
    Routes(Option<Vec<Spanned<WrittenRoute>>>),
    Unknown,
}

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntriesVisitor)
    }
}

struct EntriesVisitor;

impl<'de> Visitor<'de> for EntriesVisitor {
    type Value = Entries;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("lines such as `encrypt: true`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Entries, A::Error> {
        let mut entries = Vec::new();
        while let Some(key) = map.next_key::<Spanned<String>>()? {
            let entry = match settings().find(|setting| setting.name == key.value) {
                Some(setting) if takes_list(setting) => Entry::Setting(setting, map.next_value()?),
                Some(setting) => {
                    let text = map.next_value::<Option<String>>()?.filter(|text| !trim(text).is_empty());
                    Entry::Setting(setting, text.map(Value::Text))
                }
                None if key.value == routes::SETTING => Entry::Routes(map.next_value()?),
                None => map.next_value::<IgnoredAny>().map(|_| Entry::Unknown)?,
            };
            entries.push((key, entry));
        }
        Ok(Entries(entries))
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list in brackets")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Value, E> {
        Err(E::custom("a list is missing: write one, or delete the key"))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        if list_items(text).next().is_some() { Ok(Value::Text(text.to_owned())) } else { self.visit_unit() }
    }

    /// A program that follows YAML 1.1 saves `off` as `false`.
    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Text(value.to_string()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element()? {
            items.push(item);
        }
        Ok(Value::List(items))
    }
}
