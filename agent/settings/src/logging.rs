//! The log, in Weave Net's format or as JSON.
//!
//! ```text
//! INFO: 2026/11/21 08:32:28.123456 [ipalloc] range split founders=3 range=10.32.0.0/12
//! ```
//!
//! A line has the level, the time in UTC, the module and the message, as `grep ipalloc` of Weave Net's users
//! expects. Fields of the event come next, then those of its spans, such as the connection. Values can come
//! from other machines, so line ends and other control characters are escaped.

mod recent;

use std::fmt::{self, Write as _};

use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::Tee;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

use crate::{LogFormat, LogLevel, LogSettings};

pub use recent::recent_lines;

/// Sets up logging to standard error and to [`recent_lines`]. A second call has no effect.
pub fn install(settings: LogSettings) {
    let subscriber = subscriber(settings, Tee::new(std::io::stderr, || recent::RecentLines));
    // Fails only if logging is set up already, as in tests.
    let _ = tracing::subscriber::set_global_default(subscriber);
}

fn subscriber<W>(settings: LogSettings, writer: W) -> impl Subscriber + Send + Sync
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let lines = LineLayer { format: settings.format, writer };
    tracing_subscriber::registry().with(lines.with_filter(filter(settings.level)))
}

/// Returns the filter: our modules at the chosen level, and only warnings of libraries.
fn filter(level: LogLevel) -> Targets {
    let own = match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    };
    // The module `kube` reports failed requests to the API server itself, if they matter.
    let kube = if own >= LevelFilter::DEBUG { LevelFilter::WARN } else { LevelFilter::OFF };

    Targets::new()
        .with_default(own.min(LevelFilter::WARN))
        // quinn warns of each packet that it cannot send. The link reports such a failure itself.
        .with_target("quinn_udp", own.min(LevelFilter::ERROR))
        .with_target("kube_client", kube)
        .with_target("kube_runtime", kube)
        // This module logs whole answers of the API server that it cannot parse. They can contain the cluster
        // secret.
        .with_target("kube_client::client", LevelFilter::OFF)
        .with_target("weave", own)
        .with_target("ipalloc", own)
}

/// The names in the log, by the start of a module's path. The first match counts, so `weave` gets all our
/// other modules.
const MODULE_NAMES: [(&str, &str); 15] = [
    ("weave_ipam", "ipalloc"),
    ("weave_topology", "mesh"),
    ("weave_paths", "overlay"),
    ("weave_router", "router"),
    ("weave_peer", "peer"),
    ("weave_node::net", "net"),
    ("weave_node::firewall", "firewall"),
    ("weave_node::policy", "policy"),
    ("weave_cni_server", "cni"),
    ("weave_store", "store"),
    ("weave_api::http", "http"),
    ("weave_api::control", "control"),
    ("weave_state_files::identity", "identity"),
    ("weave_kube", "kube"),
    ("weave", "agent"),
];

fn module_name(target: &str) -> &str {
    let belongs = |prefix: &str| {
        target
            .strip_prefix(prefix)
            .is_some_and(|rest| prefix == "weave" || rest.is_empty() || rest.starts_with("::"))
    };
    // A target that is no module path is already a name for the log: `target: "ipalloc"`.
    MODULE_NAMES.iter().find(|(prefix, _)| belongs(prefix)).map_or(target, |(_, module)| module)
}

/// Writes one line per event.
struct LineLayer<W> {
    format: LogFormat,
    writer: W,
}

struct SpanFields(Vec<(String, Value)>);

impl<S, W> Layer<S> for LineLayer<W>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    W: for<'a> MakeWriter<'a> + 'static,
{
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if let Some(span) = context.span(id) {
            let mut fields = Fields::default();
            attributes.record(&mut fields);
            span.extensions_mut().insert(SpanFields(fields.values));
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if let Some(span) = context.span(id) {
            let mut fields = Fields::default();
            values.record(&mut fields);
            if let Some(kept) = span.extensions_mut().get_mut::<SpanFields>() {
                kept.0.extend(fields.values);
            }
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(kept) = span.extensions().get::<SpanFields>() {
                fields.values.extend(kept.0.iter().cloned());
            }
        }

        let now = Timestamp::try_from(std::time::SystemTime::now()).unwrap_or_default();
        let metadata = event.metadata();
        let line = match self.format {
            LogFormat::Text => text_line(now, *metadata.level(), module_name(metadata.target()), &fields),
            LogFormat::Json => json_line(now, *metadata.level(), module_name(metadata.target()), fields),
        };
        // If the log cannot be written, there is no other place to report it.
        let _ = std::io::Write::write_all(&mut self.writer.make_writer(), line.as_bytes());
    }
}

/// The message of an event and its fields, in their order.
#[derive(Default)]
struct Fields {
    message: String,
    values: Vec<(String, Value)>,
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
            let _ = write!(text, ": {error}");
            cause = error.source();
        }
        self.keep(field, Value::String(text));
    }
}

fn text_line(now: Timestamp, level: Level, module: &str, fields: &Fields) -> String {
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
        let _ = write!(line, " {name}={text}");
    }
    line.push('\n');
    line
}

/// A line of the log as JSON. Its keys are in alphabetical order.
#[derive(Serialize)]
struct JsonLine<'a> {
    fields: Map<String, Value>,
    level: String,
    message: String,
    module: &'a str,
    /// The name of `module` in an earlier release.
    room: &'a str,
    time: String,
}

fn json_line(now: Timestamp, level: Level, module: &str, fields: Fields) -> String {
    // The event's own fields come first. Fields of spans do not replace them.
    let mut values = Map::new();
    for (name, value) in fields.values {
        values.entry(name).or_insert(value);
    }

    let line = JsonLine {
        fields: values,
        level: level.as_str().to_ascii_lowercase(),
        message: fields.message,
        module,
        room: module,
        time: format!("{now:.6}"),
    };
    // Texts and JSON values can always be serialised.
    serde_json::to_string(&line).unwrap_or_default() + "\n"
}

fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() {
            let _ = write!(out, "{}", letter.escape_default());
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

#[cfg(test)]
mod tests;
