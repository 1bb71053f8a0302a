//! Collects the fields of an event, and formats them as one line of text or JSON.

use std::fmt;

use jiff::Timestamp;
use serde_json::{Map, Value, json};
use tracing::Level;
use tracing::field::{Field, Visit};

/// The message of an event and its fields, in their order.
#[derive(Default)]
pub(super) struct Fields {
    message: String,
    pub(super) values: Vec<(String, Value)>,
}

impl Fields {
    fn keep(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            (name, value) => self.values.push((name.to_owned(), value)),
        }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.keep(field, Value::String(format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.keep(field, Value::String(value.to_owned()));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.keep(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.keep(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.keep(field, value.into());
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        let mut text = value.to_string();
        let mut cause = value.source();
        while let Some(error) = cause {
            text.push_str(": ");
            text.push_str(&error.to_string());
            cause = error.source();
        }
        self.keep(field, Value::String(text));
    }
}

pub(super) fn text_line(now: Timestamp, level: Level, module: &str, fields: &Fields) -> String {
    // Weave Net's levels have four letters.
    let level = match level {
        Level::ERROR => "ERRO",
        Level::WARN => "WARN",
        Level::INFO => "INFO",
        Level::DEBUG => "DEBU",
        Level::TRACE => "TRAC",
    };
    let time = now.strftime("%Y/%m/%d %H:%M:%S%.6f");
    let mut line = format!("{level}: {time} [{module}] {}", escaped(&fields.message));
    for (name, value) in &fields.values {
        let text = value.as_str().map_or_else(|| value.to_string(), quoted_if_needed);
        line.extend([" ", name, "=", &text]);
    }
    line.push('\n');
    line
}

pub(super) fn json_line(now: Timestamp, level: Level, module: &str, fields: Fields) -> String {
    // The event's own fields come first. Fields of spans do not replace them.
    let mut values = Map::new();
    for (name, value) in fields.values {
        values.entry(name).or_insert(value);
    }

    let line = json!({
        "fields": values,
        "level": level.as_str().to_ascii_lowercase(),
        "message": fields.message,
        "module": module,
        "time": format!("{now:.6}"),
    });
    format!("{line}\n")
}

fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() {
            out.extend(letter.escape_default());
        } else {
            out.push(letter);
        }
    }
    out
}

fn quoted_if_needed(text: &str) -> String {
    let plain =
        |letter: char| !letter.is_whitespace() && !letter.is_control() && !matches!(letter, '"' | '=');
    if !text.is_empty() && text.chars().all(plain) {
        text.to_owned()
    } else {
        format!("\"{}\"", escaped(&text.replace('\\', "\\\\").replace('"', "\\\"")))
    }
}
